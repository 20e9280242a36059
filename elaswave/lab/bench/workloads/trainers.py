"""Workers for benches that take turns: those of ElasWave, training loops as people write them, and rivals."""

import logging
import tempfile
import warnings
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from datetime import timedelta
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import FSDPModule, fully_shard
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.functional import cross_entropy, relu
from torch.nn.parallel import DistributedDataParallel
from torch.nn.utils import clip_grad_norm_
from torch.utils.data import DataLoader, TensorDataset
lazy import deepspeed

from elaswave.base.log import worker_log
from elaswave.config import Config, Numerics
from elaswave.config.readers import note_as_read
from elaswave.control.detector import Timeouts
from elaswave.engines.pipeline.data.dataset import build_dataset
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.engines.selection import pipeline_of
from elaswave.job import join
from elaswave.lab.bench.harness.forked import connect
from elaswave.lab.bench.harness.local_job import local_node
from elaswave.lab.bench.harness.step_profiler import BACKWARD, FORWARD, OPTIMIZER, PROFILER, REDUCE, REST, SUMS
from elaswave.lab.bench.workloads import fine_tuning
from elaswave.lab.bench.workloads.pipeline_loop import pipeline_steps
from elaswave.lab.bench.workloads.workload import Workload
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE
from elaswave.run.telling import FOLLOWED_VARIABLE
from elaswave.script.replay.inspection import AROUND_NEXT
from elaswave.state.numerics.threads import pin_threads

# An ElasWave job as a contender in turns: workers as `elaswave launch` starts them, with a node's service beside.


@contextmanager
def node_service(name: str, config: Config, workers: int) -> Generator[Mapping[str, str]]:
    """Run a job's node with a folder for its events, and yield the workers' environment.

    Call it before this process has threads.
    """
    run_id = "bench-" + "".join(letter if letter.isalnum() else "-" for letter in name)
    # Its workers come only when all earlier contenders have started, for which the bench has its own deadline.
    timeouts = replace(Timeouts.from_settings(config.elasticity), wait_for_workers_s=timedelta(days=1).total_seconds())
    with (
        tempfile.TemporaryDirectory(prefix="elaswave-bench-") as folder,
        local_node(run_id, workers, timeouts) as environment,
    ):
        yield {**environment, RUN_FOLDER_VARIABLE: folder, FOLLOWED_VARIABLE: "1"}


class PipelineTrainer:
    """One worker of a job that trains the config's layers. It stays in the job, as a node ends workers that hang up."""

    def __init__(self, config: Config) -> None:
        """Join the job, and build this worker's pipeline stage and its shard of the optimizer."""
        self.job = join(config)
        model = self.job.pipeline(build_model(config.model, config.training.seed), build_dataset(config))
        optimizer = self.job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        self._attempts = pipeline_steps(self.job, model, optimizer)
        PROFILER.attach(self.job.member)

    def steps(self, count: int) -> None:
        goal = self.job.step + count
        while self.job.step < goal:
            next(self._attempts)

    def figures(self) -> dict[str, float | None]:
        """Return the last loss, and the MiB that this worker holds for snapshots."""
        snapshots = pipeline_of(self.job).shards.snapshots.copies.values()
        snapshot_bytes = sum(snapshot.state(snapshot.versions[0]).raw.nbytes for snapshot in snapshots)
        return {"loss": self.job.loss, "snapshots_mib": snapshot_bytes / 2**20}


# Training loops as people write them, once with torch and once elastic; both get the same samples in order.


class ResidualBlock(nn.Module):
    def __init__(self, channels_in: int, channels: int, stride: int) -> None:
        """Create a ResNet basic block, whose shortcut is a 1 x 1 convolution if the block changes the shape."""
        super().__init__()
        self.first = nn.Conv2d(channels_in, channels, 3, stride, 1, bias=False)
        self.second = nn.Conv2d(channels, channels, 3, 1, 1, bias=False)
        self.norms = nn.ModuleList([nn.BatchNorm2d(channels), nn.BatchNorm2d(channels)])
        keeps_shape = stride == 1 and channels_in == channels
        projection = [nn.Conv2d(channels_in, channels, 1, stride, bias=False), nn.BatchNorm2d(channels)]
        self.shortcut = nn.Identity() if keeps_shape else nn.Sequential(*projection)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        inner = self.norms[1](self.second(relu(self.norms[0](self.first(x)))))
        return relu(inner + self.shortcut(x))


class SmallLanguageModel(nn.Module):
    def __init__(self, vocabulary: int, width: int, layers: int, length: int) -> None:
        super().__init__()
        self.words = nn.Embedding(vocabulary, width)
        self.positions = nn.Parameter(torch.zeros(length, width))
        options = {"activation": "gelu", "batch_first": True, "norm_first": True}
        layer = nn.TransformerEncoderLayer(width, width // 64, 4 * width, 0.0, **options)
        self.layers = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, vocabulary)
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(length), persistent=False)

    def forward(self, ids: torch.Tensor) -> torch.Tensor:
        hidden = self.layers(self.words(ids) + self.positions, mask=self.mask, is_causal=True)
        return self.head(hidden).transpose(1, 2)


def _resnet() -> tuple[nn.Module, TensorDataset, int]:
    """Return a ResNet-18 for images of 32 x 32 with half as many channels, random data, and the batch size."""
    parts = [nn.Conv2d(3, 32, 3, 1, 1, bias=False), nn.BatchNorm2d(32), nn.ReLU()]
    channels = 32
    for wanted, stride in ((32, 1), (64, 2), (128, 2), (256, 2)):
        parts += [ResidualBlock(channels, wanted, stride), ResidualBlock(wanted, wanted, 1)]
        channels = wanted
    model = nn.Sequential(*parts, nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(channels, 10))
    return model, TensorDataset(torch.randn(512, 3, 32, 32), torch.randint(0, 10, (512,))), 16


def _transformer() -> tuple[nn.Module, TensorDataset, int]:
    """Return a small language model, random tokens with their successors as targets, and the batch size."""
    model = SmallLanguageModel(512, 256, 6, 128)
    texts = torch.randint(0, 512, (256, 129))
    return model, TensorDataset(texts[:, :-1], texts[:, 1:]), 4


def _sharded() -> tuple[nn.Module, TensorDataset, int]:
    """Return the small language model sharded by FSDP2, its data set, and the batch size."""
    warnings.filterwarnings("ignore", message="FSDP2-wrapped module .* returned a view")  # nothing changes it in place
    model, data, batch_size = _transformer()
    for module in (*model.get_submodule("layers.layers").children(), model):
        fully_shard(module)
    return model, data, batch_size


WORKLOADS = {"ResNet": _resnet, "transformer": _transformer, "sharded transformer": _sharded}
WORKLOADS |= {name: partial(fine_tuning.sharded, name) for name in fine_tuning.MODELS}
"""By workload, the function that makes a model, its inputs and targets, and the number of samples in a batch."""
SHARDED_MODELS = ("sharded transformer", *fine_tuning.MODELS)


# One worker's figures of a step; its loss is None if another worker reports that.
StepFigures = dict[str, Any]


class GeneratorTrainer:
    """An adapter that lets `take_turns` take steps from an endless generator of training steps."""

    def __init__(self, steps: Iterator[StepFigures]) -> None:
        self._steps = steps
        self._last = StepFigures()

    def steps(self, count: int) -> None:
        for _ in range(count):
            self._last = next(self._steps)

    def figures(self) -> Mapping[str, float | None]:
        return {name: None if value is None else float(value) for name, value in self._last.items()}


def _build_loop(name: str, *, fused: bool = True) -> tuple[Any, DataLoader, torch.optim.Optimizer]:
    """Return the model, loader and optimizer of the workload `name`, seeded alike for all contenders."""
    torch.manual_seed(0)
    model, data, batch_size = WORKLOADS[name]()
    # The tiny learning rate keeps the weights nearly constant, as their values can change the step time on a CPU.
    return model, DataLoader(data, batch_size), torch.optim.AdamW(model.parameters(), lr=1e-5, fused=fused)


def plain_loop(name: str, config: Config, rank: int, world: int) -> Iterator[StepFigures]:
    """Train the workload `name` with plain DDP or FSDP2 without end, and yield each step's loss."""
    pin_threads(config.training.threads)
    connect(rank, world)
    model, loader, optimizer = _build_loop(name)
    is_sharded = isinstance(model, FSDPModule)
    parallel: Any = model if is_sharded else DistributedDataParallel(model, gradient_as_bucket_view=True)
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    for x, y in (batch for _ in count() for n, batch in enumerate(loader) if n % world == rank):
        optimizer.zero_grad()
        PROFILER.enter(FORWARD)
        loss = cross_entropy(parallel(x), y)
        PROFILER.enter(BACKWARD)
        loss.backward()
        PROFILER.enter(OPTIMIZER)
        optimizer.step()
        PROFILER.enter(REST)
        yield {"loss": loss.detach(), "parameters": num_parameters}


def elastic_loop(name: str, config: Config, workers: int) -> Iterator[StepFigures]:
    """Train the workload `name` in an ElasWave job, and yield each step's loss and the MiB of snapshots or sums."""
    note_as_read(config)  # all contenders get the same one
    job = join(config)
    exact = config.training.numerics is Numerics.EXACT
    # on a CPU, fused kernels round by an element's place in memory, and so by the number of shards
    model, loader, optimizer = _build_loop(name, fused=not (exact and name in SHARDED_MODELS))
    job.keep(model, optimizer)
    num_parameters = sum(parameter.numel() for parameter in model.parameters())
    num_trained = sum(parameter.numel() for parameter in model.parameters() if parameter.requires_grad)
    # A sharded worker keeps two versions of its own shard and of each neighbour's, at 12 bytes per parameter (weight
    # and two moments). Otherwise exact gradient sums take 8 bytes per parameter.
    if isinstance(model, FSDPModule):
        num_shard_copies = 2 * (1 + min(config.snapshot.copies, workers - 1)) / workers
        memory_mib = {"snapshots_mib": num_shard_copies * 12 * num_trained / 2**20}
    else:
        memory_mib = {"sums_mib": 8 * num_trained / 2**20 if exact else 0.0}
    PROFILER.attach(job.member)
    worker_log.addFilter(lambda record: AROUND_NEXT not in record.getMessage())  # nothing here is replayed
    for step in job.steps(loader, batches_per_step=workers, steps=1_000_000):
        for x, y in step:
            PROFILER.enter(FORWARD)
            loss = cross_entropy(model(x), y)
            PROFILER.enter(BACKWARD)
            loss.backward()
            PROFILER.enter(SUMS)
            step.log(loss=loss)
        PROFILER.enter(OPTIMIZER)
        optimizer.step()
        PROFILER.enter(REST)
        yield {"loss": step["loss"], "parameters": num_parameters, **memory_mib}


# Healthy steps of trainers that survive nothing, over gloo; each is set up to do well.
#
# - DistributedDataParallel: gradients live in the buckets and are reduced once per step, and AdamW is fused.
# - DeepSpeed with ZeRO stage 1: torch's fused AdamW, since DeepSpeed's own is no faster on CPU. Nothing is compiled.

DEEPSPEED_BUCKET = 1 << 22
"""Elements of DeepSpeed's buckets. Its default, 5e8, would hold a small model's gradients twice."""


def accumulating_ddp(module: nn.Module, group: Any = None) -> DistributedDataParallel:
    """Wrap a module in DDP so that micro-batches add up in its buckets. Keep that by `zero_grad(set_to_none=False)`.

    A gradient that is None under `no_sync` would get memory of its own, beside its bucket.
    """
    for parameter in module.parameters():
        parameter.grad = torch.zeros_like(parameter) if parameter.requires_grad else None
    return DistributedDataParallel(module, process_group=group, gradient_as_bucket_view=True)


def ddp(config: Config, rank: int, world: int, *, sharded: bool = False) -> Iterator[StepFigures]:
    """Train with DDP without end, and yield each step's loss. `sharded` shards the optimizer's state over the ranks."""
    connect(rank, world)
    workload = Workload(config)
    model = accumulating_ddp(workload.model)
    parameters = list(model.parameters())
    micro_batches = workload.share(rank, world)
    zero = partial(ZeroRedundancyOptimizer, optimizer_class=torch.optim.AdamW, parameters_as_bucket_view=True)
    optimizer_class: Callable[..., torch.optim.Optimizer] = zero if sharded else torch.optim.AdamW
    optimizer = optimizer_class(parameters, **workload.adamw, fused=True)
    for step in count(1):
        optimizer.zero_grad(set_to_none=False)
        loss = workload.backward(model, step, micro_batches, PROFILER.enter)
        PROFILER.enter(REDUCE)
        if clip_norm := config.training.clip_norm:
            clip_grad_norm_(parameters, clip_norm, foreach=True)
        PROFILER.enter(OPTIMIZER)
        optimizer.step()
        PROFILER.enter(REST)
        yield {"loss": loss}


def deepspeed_zero(config: Config, rank: int, world: int) -> Iterator[StepFigures]:
    """Train with DeepSpeed's ZeRO stage 1 without end, and yield each step's loss."""
    import_deepspeed()
    connect(rank, world)
    deepspeed.init_distributed(dist_backend="gloo", verbose=False)
    workload = Workload(config)
    micro_batches = workload.share(rank, world)
    engine = deepspeed_engine(workload, len(micro_batches))
    for step in count(1):
        total = torch.zeros(())
        for micro_batch in micro_batches:
            loss = workload.loss(engine, step, micro_batch)
            engine.backward(loss)
            engine.step()
            total += loss.detach() / len(micro_batches)
        yield {"loss": total}


def import_deepspeed() -> Any:
    """Import and return DeepSpeed, set to log only errors and to compile nothing."""
    warnings.filterwarnings("ignore", category=FutureWarning)  # of names that DeepSpeed uses, and torch has renamed
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
    logging.getLogger("DeepSpeed").setLevel(logging.ERROR)  # after the import, which sets another level
    # The first engine would import this, and torch's compiler with it: 40 MB that must not count as a model's memory.
    import_module("deepspeed.runtime.zero.muon.muon_optimizer")
    return deepspeed


def deepspeed_engine(workload: Workload, accumulation: int, *, universal: bool = False) -> Any:
    """Return a DeepSpeed engine for the workload's model, with `accumulation` micro-batches per rank and step.

    With `universal` it loads universal checkpoints, which any number of workers can resume from.
    """
    config = {**deepspeed_settings(workload.config, accumulation), "checkpoint": {"load_universal": universal}}
    optimizer = workload.optimizer(workload.model, fused=True)
    return deepspeed.initialize(model=workload.model, optimizer=optimizer, config=config)[0]


def deepspeed_settings(config: Config, accumulation: int) -> dict[str, Any]:
    """Return DeepSpeed's config for the same training, with `accumulation` micro-batches per rank and step."""
    train = config.training
    return {
        "train_batch_size": train.train_batch_size,
        "train_micro_batch_size_per_gpu": train.micro_batch_size,
        "gradient_accumulation_steps": accumulation,
        "gradient_clipping": train.clip_norm,
        "zero_optimization": {
            "stage": 1,
            "reduce_bucket_size": DEEPSPEED_BUCKET,
            "allgather_bucket_size": DEEPSPEED_BUCKET,
        },
        "zero_allow_untested_optimizer": True,
        "steps_per_print": 1_000_000_000,
    }
