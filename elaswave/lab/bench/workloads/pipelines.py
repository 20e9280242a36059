"""The pipelines of torch and DeepSpeed as rivals, over gloo; each is set up to do well.

Both get the cut of ElasWave's planner, build only their stage's layers, and use torch's fused AdamW.

- torch.distributed.pipelining, 1F1B: shapes are given, and outputs are not collected. Replicas use DDP, with the
  gradients in its buckets.
- DeepSpeed's PipelineModule: ZeRO stage 1, with the settings of `trainers.deepspeed_settings`.
"""

import math
from collections.abc import Iterator, Sequence
from contextlib import redirect_stdout
from itertools import count
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn.utils import clip_grads_with_norm_, get_total_norm
lazy import deepspeed
lazy from deepspeed.pipe import LayerSpec, PipelineModule

from elaswave.base.device import CPU
from elaswave.config import Config
from elaswave.engines.pipeline.planner.pipeline_resharding import cut
from elaswave.lab.bench.harness.forked import connect
from elaswave.lab.bench.workloads.trainers import StepFigures, accumulating_ddp, deepspeed_settings, import_deepspeed
from elaswave.lab.bench.workloads.workload import Workload, build_layers


class StageLayers(nn.Module):
    """The layers of one stage. 1F1B computes micro-batches in order, so counting tells which one is computed."""

    def __init__(self, workload: Workload, stage: int) -> None:
        """Build the layers of this stage, with the initial weights that all contenders start from."""
        super().__init__()
        bounds = cut(workload.layers.profile().costs, [1] * workload.config.parallelism.stages)
        self.numbers = range(bounds[stage], bounds[stage + 1])
        self.stack = build_layers(workload.layers, self.numbers)
        workload.key_dropouts(self)
        self._workload = workload
        self._step = 0
        self._micro_batches: Iterator[int] = iter(())

    def begin_step(self, step: int, micro_batches: Sequence[int]) -> None:
        self._step = step
        self._micro_batches = iter(micro_batches)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        """Run this stage's layers on the next micro-batch, with the dropout that all contenders use for it."""
        self._workload.draw_for(self._step, next(self._micro_batches))
        for layer in self.stack:
            x = layer(x)
        return x


def torch_pipeline(config: Config, rank: int, world: int) -> Iterator[StepFigures]:
    """Train one stage of torch's 1F1B pipeline without end, and yield each step's loss; None before the last stage."""
    connect(rank, world)
    stages = config.parallelism.stages
    replicas = world // stages
    mesh = init_device_mesh("cpu", (replicas, stages), mesh_dim_names=("replicas", "stages"))
    replica, stage = divmod(rank, stages)
    is_first = stage == 0
    is_last = stage == stages - 1
    workload = Workload(config, builds_model=False)
    micro_batches = workload.share(replica, replicas)
    layers = StageLayers(workload, stage)
    parameters = list(layers.parameters())
    optimizers = _optimizers(workload, layers)
    module = accumulating_ddp(layers, mesh.get_group("replicas")) if replicas > 1 else layers
    schedule = Schedule1F1B(
        PipelineStage(module, stage, stages, CPU, group=mesh.get_group("stages"), **_examples(config, stage)),
        len(micro_batches),
        loss_fn=lambda logits, targets: workload.mean_loss(logits, targets) / len(micro_batches),
        scale_grads=False,
    )
    for step in count(1):
        layers.zero_grad(set_to_none=replicas == 1)
        layers.begin_step(step, micro_batches)
        batches = (workload.batch(step, number) for number in micro_batches)
        inputs, targets = map(torch.cat, zip(*batches, strict=True))
        losses = list[torch.Tensor]()
        options = {"target": targets if is_last else None, "losses": losses, "return_outputs": False}
        schedule.step(*(inputs,) if is_first else (), **options)
        if clip_norm := config.training.clip_norm:  # by the norm over all stages
            squares = get_total_norm([p.grad for p in parameters if p.grad is not None], foreach=True).square()
            dist.all_reduce(squares, group=mesh.get_group("stages"))
            clip_grads_with_norm_(parameters, clip_norm, squares.sqrt(), foreach=True)
        for optimizer in optimizers:
            optimizer.step()
        yield {"loss": math.fsum(loss.item() for loss in losses) if is_last else None}


def _optimizers(workload: Workload, layers: StageLayers) -> list[torch.optim.Optimizer]:
    """Return a stage's fused AdamW; if the config names Muon, also torch's for the matrices of the blocks."""
    if workload.config.optimizer.name != "muon":
        return [workload.optimizer(layers, fused=True)]
    blocks = [
        layer for n, layer in zip(layers.numbers, layers.stack, strict=True) if 0 < n < workload.layers.num_layers - 1
    ]
    matrices = [weight for block in blocks for weight in block.parameters() if weight.dim() == 2]
    settings = workload.adamw
    muon = torch.optim.Muon(
        [{"params": matrices}], settings["lr"], settings["weight_decay"], adjust_lr_fn="match_rms_adamw"
    )
    return [muon, torch.optim.AdamW([p for p in layers.parameters() if p not in {*matrices}], **settings, fused=True)]


def _examples(config: Config, stage: int) -> dict[str, Any]:
    """Return the options that give torch the shapes of a stage's input and output, so that it needs no trial pass."""
    model = config.model
    batch_size = config.training.micro_batch_size
    tokens = torch.empty(batch_size, model.sequence_length, dtype=torch.int64)
    activation = torch.empty(batch_size, model.sequence_length, model.width, requires_grad=True)
    logits = torch.empty(batch_size, model.sequence_length, model.vocabulary, requires_grad=True)
    is_last = stage == config.parallelism.stages - 1
    return {"input_args": activation if stage else tokens, "output_args": logits if is_last else activation}


class DeepSpeedPipeline:
    """One worker of DeepSpeed's own pipeline `engine`. Its process group must be initialized."""

    def __init__(self, workload: Workload) -> None:
        """Build this worker's stage and its engine."""
        stages = workload.config.parallelism.stages
        specs = [LayerSpec(StageLayers, workload, stage) for stage in range(stages)]
        with redirect_stdout(None):  # DeepSpeed prints its layers
            model = PipelineModule(specs, stages, loss_fn=workload.mean_loss, partition_method="uniform")
        (self._layers,) = model.forward_funcs
        self._workload = workload
        self._micro_batches = workload.share(model.mpu().get_data_parallel_id(), dist.get_world_size() // stages)
        settings = deepspeed_settings(workload.config, len(self._micro_batches))
        optimizer = workload.optimizer(model, fused=True)
        self.engine: Any = deepspeed.initialize(model=model, optimizer=optimizer, config=settings)[0]

    def train(self, step: int) -> torch.Tensor:
        """Compute a step, and return its mean loss over all replicas."""
        self._layers.begin_step(step, self._micro_batches)
        return self.engine.train_batch(self._workload.batch(step, number) for number in self._micro_batches)


def deepspeed_pipeline(config: Config, rank: int, world: int) -> Iterator[StepFigures]:
    """Train one stage of DeepSpeed's pipeline without end, and yield each step's loss."""
    import_deepspeed()
    connect(rank, world)
    deepspeed.init_distributed(dist_backend="gloo", verbose=False)
    pipeline = DeepSpeedPipeline(Workload(config, builds_model=False))
    for step in count(1):
        yield {"loss": pipeline.train(step)}
