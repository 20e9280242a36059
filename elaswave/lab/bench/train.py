"""What the processes of the compared jobs run: `python -m elaswave.lab.bench.train WORD ARGUMENTS...`.

Most imports are lazy, as `tied` is part of the time that a job takes to start.
"""

import json
import os
import runpy
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
lazy from unittest.mock import patch

lazy import torch
lazy import torch.distributed as dist
lazy from torch.distributed import checkpoint
lazy from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict
lazy from torch.nn.parallel import DistributedDataParallel
lazy from torch.utils.data import DataLoader, TensorDataset
lazy from transformers import AutoModelForCausalLM, TrainingArguments

from elaswave.base.files import write_file
from elaswave.launch import bootstrap
lazy import elaswave as ew
lazy from elaswave.config import Config, from_mapping
lazy from elaswave.config.readers import note_as_read
lazy from elaswave.core.joining import wait_for_local_rank
lazy from elaswave.engines.sharded.recovery.single_worker_recheck import SingleWorkerRecheck
lazy from elaswave.engines.sharded.recovery.standby_swap import StandbySwap
lazy from elaswave.integrations.deepspeed import elastic
lazy from elaswave.integrations.transformers import Trainer
lazy from elaswave.lab.bench.fault_injection.deviation_pretrained import REPOSITORY, english_batches
lazy from elaswave.lab.bench.workloads import handover
lazy from elaswave.lab.bench.workloads.fine_tuning import FineTuning
lazy from elaswave.lab.bench.workloads.pipelines import DeepSpeedPipeline
lazy from elaswave.lab.bench.workloads.trainers import deepspeed_engine, deepspeed_settings, import_deepspeed
lazy from elaswave.lab.bench.workloads.workload import Workload
lazy from elaswave.reports.history import config_toml
lazy from elaswave.run.event_files import JsonlSink

FOR_DEEPSPEED = {"DS_ACCELERATOR": "cpu"}  # looked at when DeepSpeed is imported
OPTIONS_VARIABLE = "ELASWAVE_BENCH_TOLD"  # environment variable by which workers learn what to do, as JSON
CHECKPOINTS = "checkpoints"  # folder of checkpoints that several workers write, in that of the logs
PYTHON_VARIABLE = "ELASWAVE_BENCH_PYTHON"  # the Python of a rival's environment, for `tied`


def program(name: str, config: Config, folder: Path, **worker_options: Any) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the module, arguments and environment variables of workers that run the program `name`.

    That is one of this module's programs, or "layers" to train the config with `elaswave.train`.

    `worker_options`: further options of a `Worker`.
    """
    if name != "layers":
        options = {"config": config.model_dump(mode="json"), "folder": str(folder), **worker_options}
        return (__name__, name), {OPTIONS_VARIABLE: json.dumps(options)}
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "layers.toml"
    path.write_text(config_toml(config.model_dump(mode="json")))
    return ("elaswave.train", "--config", str(path), "--checkpoint.save_last=false"), {}


class Worker:
    """One worker of a compared job, with its share of every step. It logs steps as ElasWave's jobs do.

    `options`: the `config`, the `folder` of logs, `timeout_ms` of the process group, `every_steps` between checkpoints,
    a `pretrained` model in place of the config's, `builds_model` as for a `Workload`, and what only one of the programs
    looks at.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        """Build the workload, find this worker's rank and micro-batches, and open its file of events."""
        self.options = options
        config = from_mapping(options["config"])
        note_as_read(config)  # all programs get the same one, and each takes what it has a use for
        if "pretrained" in options:
            self.workload: Workload = FineTuning(config, options["pretrained"])
        else:
            self.workload = Workload(config, builds_model=options.get("builds_model", True))
        self.folder = Path(options["folder"])
        self.rank = int(os.environ.get("RANK", "0"))
        self.micro_batches = self.workload.share(self.rank, int(os.environ.get("WORLD_SIZE", "1")))
        self.timeout = timedelta(milliseconds=options.get("timeout_ms", 0))
        self.every_steps = options.get("every_steps", 1)
        self._sink = JsonlSink(self.folder, node_id=f"slot-{self.rank}")

    def log(self, step: int, begun: float) -> None:
        """Write the event that a step is committed. `begun` is the wall seconds at which the step began."""
        t = time.time()
        event = {"t": t, "kind": "step_committed", "rank": self.rank, "pid": os.getpid(), "step": step}
        self._sink.emit({**event, "step_s": t - begun})

    def steps(self, last_step: int, save: Callable[[int], object]) -> Iterator[int]:
        """Yield the steps that remain after `last_step`, log each, and save a checkpoint every `every_steps` steps."""
        for step in range(last_step + 1, self.workload.config.training.steps + 1):
            begun = time.time()
            yield step
            self.log(step, begun)
            if step % self.every_steps == 0:
                save(step)

    def train(self, model: Any, optimizer: Any, last_step: int, save: Callable[[int], object]) -> None:
        """Train a model under DDP or FSDP2 in the `steps` that remain after `last_step`."""
        for step in self.steps(last_step, save):
            optimizer.zero_grad()
            self.workload.backward(model, step, self.micro_batches)
            optimizer.step()


def deepspeed(worker: Worker) -> None:
    """Train with DeepSpeed under torchrun: ZeRO stage 1 over gloo, and its own checkpoints every `every_steps`."""
    import_deepspeed().init_distributed(dist_backend="gloo", timeout=worker.timeout, verbose=False)
    engine = deepspeed_engine(
        worker.workload, len(worker.micro_batches), universal=worker.options.get("universal", False)
    )
    for step in _deepspeed_steps(worker, engine):
        for micro_batch in worker.micro_batches:
            engine.backward(worker.workload.loss(engine, step, micro_batch))
            engine.step()


def deepspeed_pipeline(worker: Worker) -> None:
    """Train with DeepSpeed's own pipeline engine under torchrun, with its own checkpoints every `every_steps`."""
    import_deepspeed().init_distributed(dist_backend="gloo", timeout=worker.timeout, verbose=False)
    pipeline = DeepSpeedPipeline(worker.workload)
    for step in _deepspeed_steps(worker, pipeline.engine):
        pipeline.train(step)


def _deepspeed_steps(worker: Worker, engine: Any) -> Iterator[int]:
    """Load DeepSpeed's latest checkpoint, if there is one, and return the steps that remain, which save new ones."""
    folder = worker.folder / CHECKPOINTS
    if (folder / "latest").exists():
        engine.load_checkpoint(str(folder))

    def save(step: int) -> None:
        tag = f"turn-{step // worker.every_steps % 2}"  # two tags in turns bound the disk space
        # DeepSpeed would name it the latest before all ranks have written it, so that a kill could leave a torn one.
        engine.save_checkpoint(str(folder), tag=tag, save_latest=False)
        if worker.rank == 0:
            write_file(folder / "latest", tag)

    return worker.steps(engine.global_steps, save)


def engine(worker: Worker) -> None:
    """Train with a stock DeepSpeed engine inside an ElasWave job."""
    workload = worker.workload
    config = worker.workload.config

    def build(ds_config: dict[str, Any]) -> Any:
        model = workload.new_model()
        optimizer = workload.optimizer(model, fused=True)
        return import_deepspeed().initialize(model=model, optimizer=optimizer, config=ds_config)[0]

    deepspeed_config = deepspeed_settings(config, 1)
    del deepspeed_config["gradient_accumulation_steps"]
    with elastic.join(deepspeed_config, build, steps=config.training.steps, config=config) as job:
        for attempt in job.attempts():
            with attempt:
                for micro_batch in attempt.micro_batches:
                    job.engine.backward(workload.loss(job.engine, attempt.step, micro_batch))
                    job.engine.step()


def loop(worker: Worker, *, sharded: bool = False) -> None:
    """Train with a custom loop in an ElasWave job. With `sharded`, FSDP2 shards the model."""
    workload = worker.workload
    config = worker.workload.config
    numbers = DataLoader(TensorDataset(torch.arange(config.micro_batches)))  # of the micro-batches of a step

    with ew.join(config) as job:
        model = workload.shard() if sharded else workload.model
        # fused kernels round by an element's place in memory, which depends on the number of shards
        optimizer = workload.optimizer(model, fused=not sharded)
        job.keep(model, optimizer)
        for step in job.steps(numbers, batches_per_step=config.micro_batches, epochs=config.training.steps):
            for (number,) in step:
                workload.loss(model, step.number, int(number)).backward()
            optimizer.step()


def sharded_as_on_gpus(worker: Worker) -> None:
    """Train a sharded model without the shortcuts in a recovery that only CPUs have."""
    with (
        patch.object(StandbySwap, "suits_job", False),
        patch.object(SingleWorkerRecheck, "_is_possible", lambda _: False),
    ):
        wait_for_local_rank()  # a standby has no GPU until then, and so can't shard its model
        loop(worker, sharded=True)


def trainer(worker: Worker) -> None:
    """Fine-tune all weights of a pretrained model with the Trainer of transformers, in an ElasWave job."""
    config = worker.workload.config
    _ = AutoModelForCausalLM, Trainer, english_batches  # a standby imports these before it waits, as a script would
    with ew.join(config) as job:
        model = AutoModelForCausalLM.from_pretrained(REPOSITORY)
        data = [{"input_ids": ids, "labels": ids} for batch in english_batches() for ids in batch]
        quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
        arguments = TrainingArguments("out", per_device_train_batch_size=2, max_steps=config.training.steps, **quiet)
        Trainer(model, arguments, train_dataset=data, job=job).train()


def restart(worker: Worker) -> None:
    """Train with DistributedDataParallel under plain torchrun.

    A checkpoint is saved every `every_steps` steps, from which all workers resume after a failure.
    """
    dist.init_process_group("gloo", timeout=worker.timeout)
    model = DistributedDataParallel(worker.workload.model)
    optimizer = worker.workload.optimizer(model)
    last_step = 0
    path = worker.folder / "checkpoint.pt"
    if path.exists():
        last_step, weights, moments = torch.load(path, weights_only=True)
        model.module.load_state_dict(weights)
        optimizer.load_state_dict(moments)

    def save(step: int) -> None:
        if worker.rank == 0:  # not forced to the disk, which only helps this contender
            state = step, model.module.state_dict(), optimizer.state_dict()
            write_file(path, lambda hidden: torch.save(state, hidden))

    worker.train(model, optimizer, last_step, save)


def fsdp(worker: Worker) -> None:
    """Train with FSDP2 under plain torchrun.

    A distributed checkpoint is saved every `every_steps` steps, from which all workers resume after a failure.
    """
    dist.init_process_group("gloo", timeout=worker.timeout)
    model = worker.workload.shard()
    optimizer = worker.workload.optimizer(model, fused=True)
    folder = worker.folder / CHECKPOINTS
    # The newest complete checkpoint: torch writes `.metadata` last.
    last_step = max((int(path.parent.name) for path in folder.glob("*/.metadata")), default=0)
    trained_only = StateDictOptions(ignore_frozen_params=True, strict=False)
    if last_step:
        weights, moments = get_state_dict(model, optimizer, options=trained_only)
        checkpoint.load({"model": weights, "optimizer": moments}, checkpoint_id=folder / str(last_step))
        set_state_dict(model, optimizer, model_state_dict=weights, optim_state_dict=moments, options=trained_only)

    def save(step: int) -> None:
        weights, moments = get_state_dict(model, optimizer, options=trained_only)
        checkpoint.save({"model": weights, "optimizer": moments}, checkpoint_id=folder / str(step))
        if worker.rank == 0:
            shutil.rmtree(folder / str(step - worker.every_steps), ignore_errors=True)

    worker.train(model, optimizer, last_step, save)


def hand_over(worker: Worker) -> None:
    """Write the workload to the folder, for a rival in an environment of its own."""
    handover.hand_over(worker.workload, worker.folder)


def tied() -> None:
    """Run `MODULE ARGUMENTS...` so that it ends with the process that started it, and its own children with it.

    The children call `bootstrap.die_with_parent`, which learns here who their parent is, so that none is left behind.
    With `PYTHON_VARIABLE`, that Python takes over this process, and finds only its own packages.
    """
    bootstrap.die_with_parent()
    os.environ[bootstrap.PARENT_PID] = str(os.getpid())
    sys.argv = sys.argv[2:]
    if python := os.environ.pop(PYTHON_VARIABLE, ""):
        os.environ.pop("PYTHONPATH", None)
        os.execv(python, [python, "-m", *sys.argv])
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


WORKERS: Mapping[str, Callable[[Worker], None]] = {
    "deepspeed": deepspeed,
    "deepspeed-pipeline": deepspeed_pipeline,
    "engine": engine,
    "fsdp": fsdp,
    "hand-over": hand_over,
    "loop": loop,
    "restart": restart,
    "sharded": partial(loop, sharded=True),
    "sharded-as-on-gpus": sharded_as_on_gpus,
    "trainer": trainer,
}


def main() -> None:
    """Run the program that the first argument names: one of the `WORKERS`, or `tied`."""
    if sys.argv[1] == "tied":
        tied()
    else:
        bootstrap.die_with_parent()
        WORKERS[sys.argv[1]](Worker(json.loads(os.environ[OPTIONS_VARIABLE])))


if __name__ == "__main__":
    main()
