"""An unedited script with tensor or context parallelism: `groups_script.py JSON`. It writes `out/results.json`.

The options name the `loop` (trainer, sft or accelerate), the `model`'s folder and the degrees; `arguments` are the
Trainer's. With `launched`, only the variables of `accelerate launch` ask for FSDP and the degrees.
DIE=place:rank:step,... kills each of these ranks once.
"""

import json
import os
import signal
import sys
from pathlib import Path

import torch
from accelerate import Accelerator, FullyShardedDataParallelPlugin, ParallelismConfig
from accelerate.utils import TorchContextParallelConfig
from torch.utils.data import DataLoader
from transformers import AutoModelForCausalLM, Trainer, TrainerCallback, TrainingArguments
from transformers.distributed import DistributedConfig

sys.path.insert(0, str(Path(__file__).parents[2]))
from support.frameworks import cpu_ring

OPTIONS = json.loads(sys.argv[1])
TP, CP, SHARDS, REPLICAS = (OPTIONS.get(name, 1) for name in ("tp", "cp", "shards", "replicas"))
RANK = int(os.environ["RANK"])
LENGTH = 8


def die(place, step):
    order = f"{place}:{RANK}:{step}"
    if order in os.environ.get("DIE", "").split(",") and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def samples(count, seed):
    """Their numbers of labels differ."""
    rows = torch.randint(1, 32, (count, LENGTH), generator=torch.Generator().manual_seed(seed))
    return [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(LENGTH) < number % 4, -100)}
        for number, row in enumerate(rows)
    ]


def load_model():
    divided = DistributedConfig(tp_size=TP, fsdp_size=SHARDS, dp_replicate_size=REPLICAS) if TP > 1 else None
    return AutoModelForCausalLM.from_pretrained(OPTIONS["model"], distributed_config=divided)


def parallelism():
    handler = TorchContextParallelConfig(OPTIONS.get("rotation", "allgather")) if CP > 1 else None
    return ParallelismConfig(REPLICAS, SHARDS, TP, CP, cp_handler=handler)


def write(results):
    Path("out").mkdir(exist_ok=True)
    Path("out/results.json").write_text(json.dumps(results))


class Kills(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        die("end", state.global_step)


class Counting:
    """Each rank keeps a sum of its own."""

    own_sum = 0.0

    def compute_loss(self, model, inputs, *args, **options):
        result = super().compute_loss(model, inputs, *args, **options)
        die("batch" if model.training else "evaluation", self.state.global_step + model.training)
        if model.training:
            self.own_sum += float(inputs["input_ids"].sum())
        return result


def with_trainer():
    model = load_model()
    arguments = {
        "output_dir": "out",
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "max_steps": 4,
        "learning_rate": 0.1,
        "optim": "sgd",
        "max_grad_norm": 0.5,
        "logging_steps": 1,
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_steps": 2,
        "save_only_model": TP > 1,  # transformers demands it
        "include_num_input_tokens_seen": "all",
        "dataloader_pin_memory": False,
        "disable_tqdm": True,
        "bf16": False,
    }
    if CP > 1 and not OPTIONS.get("launched"):
        arguments |= {"parallelism_config": parallelism(), "fsdp": True, "fsdp_config": {"version": 2}}
    arguments |= OPTIONS.get("arguments", {})
    data = {"train_dataset": samples(32, 0), "eval_dataset": samples(7, 1), "callbacks": [Kills()]}
    if OPTIONS["loop"] == "sft":
        trainer = sft_trainer(model, arguments, data)
    else:
        kind = type("CountingTrainer", (Counting, Trainer), {"__module__": __name__})
        trainer = kind(model, TrainingArguments(**arguments), compute_metrics=describe_predictions, **data)
    trainer.train(OPTIONS.get("resume"))
    final = trainer.evaluate()
    own_sums = trainer.accelerator.gather(torch.tensor([trainer.own_sum])).tolist()
    trainer.save_model("out/model")
    if trainer.is_world_process_zero():
        logs = [*trainer.state.log_history, final]
        timeless = [{name: value for name, value in log.items() if not is_of_time(name)} for log in logs]
        write({"logs": timeless, "own_sums": own_sums})


def sft_trainer(model, arguments, data):
    from datasets import Dataset
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast
    from trl import SFTConfig, SFTTrainer

    words = Tokenizer(models.WordLevel({f"w{number}": number for number in range(32)}, "w0"))
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w0", pad_token="w0")
    for name in ("train_dataset", "eval_dataset"):
        data[name] = Dataset.from_list([{"input_ids": row["input_ids"].tolist()} for row in data[name]])
    kind = type("CountingTrainer", (Counting, SFTTrainer), {"__module__": __name__})
    return kind(model, SFTConfig(**arguments), processing_class=tokenizer, **data)


def is_of_time(name):
    return "runtime" in name or "per_second" in name or "preparation" in name


def describe_predictions(given):
    by_row = given.predictions.reshape(len(given.predictions), -1).mean(1)
    return {"rows": len(by_row), "ordered_sum": float(sum(number * value for number, value in enumerate(by_row, 1)))}


def loss_of(accelerator, model, batch):
    batch["shift_labels"] = torch.nn.functional.pad(batch["labels"], (0, 1), value=-100)[:, 1:].contiguous()
    batch["position_ids"] = torch.arange(LENGTH).repeat(len(batch["labels"]), 1)
    buffers = [*batch.values()]
    with accelerator.maybe_context_parallel(buffers, [1] * len(buffers), set(buffers)):
        loss = model(**batch, use_cache=False).loss
        if model.training:
            accelerator.backward(loss)
    return loss.detach()


def with_accelerate():
    plugins = {} if OPTIONS.get("launched") else {"parallelism_config": parallelism()}
    if CP > 1 and plugins:
        plugins["fsdp_plugin"] = FullyShardedDataParallelPlugin(2, auto_wrap_policy="transformer_based_wrap")
    accelerator = Accelerator(gradient_accumulation_steps=2, **plugins)
    model = load_model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9, foreach=False)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.98)
    loaders = DataLoader(samples(8 * SHARDS * REPLICAS, 0), 2), DataLoader(samples(7, 1), 2)
    model, optimizer, scheduler, loader, evaluated = accelerator.prepare(model, optimizer, scheduler, *loaders)
    if resume := OPTIONS.get("resume"):
        accelerator.load_state(resume)
    results = {"length": len(loader), "epochs": []}
    step = 2 if resume else 0
    for epoch in range(1 if resume else 0, 2):
        model.train()
        total = torch.zeros(1)
        norms = []
        means = []
        for batch in loader:
            with accelerator.accumulate(model):
                die("batch", step + 1)
                loss = loss_of(accelerator, model, batch)
                total += loss
                if accelerator.sync_gradients:
                    norm = accelerator.clip_grad_norm_(model.parameters(), 0.5)
                    norms.append(float(getattr(norm, "full_tensor", norm.detach)()))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            means.append(accelerator.gather(loss[None]).tolist())
            if accelerator.sync_gradients:
                step += 1
                die("end", step)
        model.eval()
        losses = []
        for batch in evaluated:
            with torch.no_grad():
                losses += accelerator.gather_for_metrics(loss_of(accelerator, model, batch).repeat(2)).tolist()
        totals = accelerator.gather(total).tolist()
        results["epochs"].append({"totals": totals, "norms": norms, "means": means, "evaluated": losses})
        if epoch == 0 and OPTIONS.get("saves"):
            accelerator.save_state("out/state")
    results["rate"] = scheduler.get_last_lr()
    state = {"state_dict": accelerator.get_state_dict(model)} if CP > 1 else {}
    accelerator.unwrap_model(model).save_pretrained("out/model", is_main_process=accelerator.is_main_process, **state)
    if OPTIONS.get("saves"):
        model.save_pretrained("out/parts", distributed_checkpoint=True)
    if accelerator.is_main_process:
        write(results)
    accelerator.end_training()


cpu_ring.install()
with_accelerate() if OPTIONS["loop"] == "accelerate" else with_trainer()
