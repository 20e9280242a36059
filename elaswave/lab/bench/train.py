"""What the processes of the compared jobs run: `python -m elaswave.lab.bench.train WORD ARGUMENTS...`.

This module imports little, as `tied` is part of the time that a job takes to start.
"""

import json
import os
import runpy
import shutil
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from unittest.mock import patch
from urllib.parse import urlsplit

from elaswave.base.files import write_file
from elaswave.launch import bootstrap

if TYPE_CHECKING:
    from elaswave.config import Config

FOR_DEEPSPEED = {"DS_ACCELERATOR": "cpu"}  # looked at when DeepSpeed is imported
OPTIONS_VARIABLE = "ELASWAVE_BENCH_TOLD"  # environment variable by which workers learn what to do, as JSON
CHECKPOINTS = "checkpoints"  # folder of checkpoints that several workers write, in that of the logs
MANAGER_TIMEOUT_S = 30
LOOPBACK = "127.0.0.1"


def program(name: str, config: Config, folder: Path, **worker_options: Any) -> tuple[tuple[str, ...], dict[str, str]]:
    """Return the module, arguments and environment variables of workers that run the program `name`.

    That is one of this module's programs, or "layers" to train the config with `elaswave.train`.

    `worker_options`: further options of a `Worker`.
    """
    if name != "layers":
        options = {"config": config.model_dump(mode="json"), "folder": str(folder), **worker_options}
        return (__name__, name), {OPTIONS_VARIABLE: json.dumps(options)}
    from elaswave.reports.history import config_toml

    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "layers.toml"
    path.write_text(config_toml(config.model_dump(mode="json")))
    return ("elaswave.train", "--config", str(path), "--checkpoint.save_last=false"), {}


class Worker:
    """One worker of a compared job, with its share of every step. It logs steps as ElasWave's jobs do.

    `options`: the `config`, the `folder` of logs, `rank` and `world` if these are not torchrun's, `timeout_ms` of
    the process group, `every_steps` between checkpoints, a `pretrained` model in place of the config's,
    `builds_model` as for a `Workload`, and what only one of the programs looks at.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        """Build the workload, find this worker's rank and micro-batches, and open its file of events."""
        from elaswave.config import from_mapping
        from elaswave.lab.bench.workloads.fine_tuning import FineTuning
        from elaswave.lab.bench.workloads.workload import Workload
        from elaswave.run.event_files import JsonlSink

        self.options = options
        config = from_mapping(options["config"])
        if "pretrained" in options:
            self.workload: Workload = FineTuning(config, options["pretrained"])
        else:
            self.workload = Workload(config, builds_model=options.get("builds_model", True))
        self.folder = Path(options["folder"])
        self.rank = int(options.get("rank", os.environ.get("RANK", "0")))
        world = int(options.get("world", os.environ.get("WORLD_SIZE", "1")))
        self.micro_batches = self.workload.share(self.rank % world, world)  # one that joins gets as many as the others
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
    from elaswave.lab.bench.workloads.trainers import deepspeed_engine, import_deepspeed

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
    from elaswave.lab.bench.workloads.pipelines import DeepSpeedPipeline
    from elaswave.lab.bench.workloads.trainers import import_deepspeed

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
    from elaswave.integrations.deepspeed import elastic
    from elaswave.lab.bench.workloads.trainers import deepspeed_settings, import_deepspeed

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
    import torch
    from torch.utils.data import DataLoader, TensorDataset

    import elaswave as ew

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
    from elaswave.core.joining import wait_for_local_rank
    from elaswave.engines.sharded.recovery.single_worker_recheck import SingleWorkerRecheck
    from elaswave.engines.sharded.recovery.standby_swap import StandbySwap

    wait_for_local_rank()  # a standby has no GPU until then, and so can't shard its model
    with (
        patch.object(StandbySwap, "suits_job", False),
        patch.object(SingleWorkerRecheck, "_is_possible", lambda _: False),
    ):
        loop(worker, sharded=True)


def trainer(worker: Worker) -> None:
    """Fine-tune all weights of a pretrained model with the Trainer of transformers, in an ElasWave job."""
    from transformers import AutoModelForCausalLM, TrainingArguments

    import elaswave as ew
    from elaswave.integrations.transformers import Trainer
    from elaswave.lab.bench.fault_injection.deviation_pretrained import REPOSITORY, english_batches

    config = worker.workload.config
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
    import torch
    import torch.distributed as dist
    from torch.nn.parallel import DistributedDataParallel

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
    import torch.distributed as dist
    from torch.distributed import checkpoint
    from torch.distributed.checkpoint.state_dict import StateDictOptions, get_state_dict, set_state_dict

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


def torchft(worker: Worker) -> None:
    """Train as a torchft replica group of one worker, as `train_ddp.py` in https://github.com/meta-pytorch/torchft.

    Unlike there, gradients of several micro-batches are reduced once per step, as in the other contenders.
    """
    from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

    parts: dict[str, Any] = {}

    def load(values: Mapping[str, Any]) -> None:
        for name, part in parts.items():
            part.load_state_dict(values[name])

    manager = Manager(
        pg=_on_loopback(ProcessGroupGloo(timeout=worker.timeout)),
        min_replica_size=1,
        load_state_dict=load,
        state_dict=lambda: {name: part.state_dict() for name, part in parts.items()},
        replica_id=f"replica_{worker.rank}",
        timeout=timedelta(seconds=MANAGER_TIMEOUT_S),
        heartbeat_interval=timedelta(milliseconds=worker.options["heartbeat_ms"]),
        hostname=LOOPBACK,
    )
    model = DistributedDataParallel(manager, worker.workload.model)
    optimizer = Optimizer(manager, worker.workload.optimizer(model))
    parts |= {"model": model, "optimizer": optimizer}
    while (before := manager.current_step()) < worker.workload.config.training.steps:
        begun = time.time()
        optimizer.zero_grad()
        worker.workload.backward(model, before + 1, worker.micro_batches)
        optimizer.step()
        if manager.current_step() > before and manager.is_participating():
            worker.log(manager.current_step(), begun)


def _on_loopback(group: Any) -> Any:
    """Make the store of torchft's process group listen on loopback only, and so the servers of later managers.

    None of them asks for a password, or has an option for its address. These names are those of the release that the
    extra `bench` pins, and `patch` raises an error if another one lacks them. Returns the group.
    """
    from http.server import ThreadingHTTPServer

    from torch.distributed import TCPStore
    from torchft.coordination import ManagerServer

    listener = socket.create_server((LOOPBACK, 0))
    store = TCPStore(
        *listener.getsockname(), is_master=True, wait_for_workers=False, master_listen_fd=listener.detach()
    )
    patch.object(group, "_rendezvous_store", store).start()
    stand_ins = {
        "manager.ManagerServer": lambda **options: ManagerServer(**options | {"bind": f"{LOOPBACK}:0"}),
        "checkpointing.http_transport._IPv6HTTPServer": lambda _, handler: ThreadingHTTPServer((LOOPBACK, 0), handler),
        # Both tell others to find them by the host's name.
        "checkpointing.http_transport.socket": SimpleNamespace(gethostname=lambda: LOOPBACK),
        "process_group.socket": SimpleNamespace(gethostname=lambda: LOOPBACK),
    }
    for name, stand_in in stand_ins.items():
        patch(f"torchft.{name}", stand_in).start()
    return group


def lighthouse() -> None:
    """Run torchft's coordinator, the lighthouse, until killed, and write its address atomically to a file.

    The command line has that file's path, and the lighthouse's settings as JSON.
    """
    from torchft.coordination import LighthouseServer

    path, settings = sys.argv[2:]
    server = LighthouseServer(bind=f"{LOOPBACK}:0", min_replicas=1, **json.loads(settings))
    # The address that the server tells has the host's name, at which it doesn't listen.
    write_file(Path(path), f"http://{LOOPBACK}:{urlsplit(server.address()).port}")
    signal.pause()


def tied() -> None:
    """Run `MODULE ARGUMENTS...` so that it ends with the process that started it, and its own children with it.

    The children call `bootstrap.die_with_parent`, which learns here who their parent is, so that none is left behind.
    """
    bootstrap.die_with_parent()
    os.environ[bootstrap.PARENT_PID] = str(os.getpid())
    sys.argv = sys.argv[2:]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


WORKERS: Mapping[str, Callable[[Worker], None]] = {
    "deepspeed": deepspeed,
    "deepspeed-pipeline": deepspeed_pipeline,
    "engine": engine,
    "fsdp": fsdp,
    "loop": loop,
    "restart": restart,
    "sharded": partial(loop, sharded=True),
    "sharded-as-on-gpus": sharded_as_on_gpus,
    "torchft": torchft,
    "trainer": trainer,
}


def main() -> None:
    """Run the program that the first argument names: a worker's training loop, or a helper process."""
    name = sys.argv[1]
    if name in WORKERS:
        bootstrap.die_with_parent()
        WORKERS[name](Worker(json.loads(os.environ[OPTIONS_VARIABLE])))
    else:
        {"lighthouse": lighthouse, "tied": tied}[name]()


if __name__ == "__main__":
    main()
