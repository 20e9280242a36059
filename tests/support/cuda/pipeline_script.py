"""A small model in a pipeline: `pipeline_script.py pipeline STAGES [llama [varlen]|groups|chunks] [early]`."""

import sys
from importlib import import_module

from support.cuda import course, varlen
from support.scripts.pretrained_script import make_model, make_samples

import elaswave as ew
from elaswave.config import from_mapping
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker

if "early" in sys.argv:
    import_module("support.early_reduction")
if "varlen" in sys.argv:
    varlen.install()
precision = "bf16" if {"varlen", "chunks"} & {*sys.argv} else "fp32"
degree = 2 if "groups" in sys.argv else 1
name = "elaswave.lab.bench.workloads.mixture:qwen" if degree > 1 else "gpt"
sizes = {"vocabulary": 20_000, "sequence_length": 128} if "chunks" in sys.argv else {"sequence_length": 8}
model = {"name": name, "layers": 2, "width": 16, "heads": 2, "dropout": 0.1, **sizes}
config = from_mapping(
    {
        "model": {} if "llama" in sys.argv else model,
        "training": {"steps": course.STEPS, "train_batch_size": 4, "micro_batch_size": 2, "precision": precision},
        "optimizer": {"warmup_steps": 1},
        "parallelism": {"stages": int(sys.argv[2]), "tensor": degree, "expert": degree},
        "elasticity": {"min_workers": 1},
    }
)
with ew.join(config) as job:
    if "llama" in sys.argv:
        llama = make_model("llama", num_hidden_layers=2, attention_dropout=0.1)
        model = job.pipeline(llama, make_samples(40, packed=True))
    else:
        model = job.pipeline(build_model(config.model, 0), build_dataset(config))
    optimizer = job.shard(optimizer_maker(config.optimizer), model)
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
        course.after_attempt(job)
