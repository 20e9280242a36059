"""torchtitan builds its model, optimizers and the rest as ever; the steps are those of a job.

torch has no backward pass for flex attention on a CPU. So the tests put plain attention in its place, under context
parallelism within a subclass of torchtitan's `FlexAttention`. With `--compile.enable`, a tiny Llama has survived a kill
with the bits of a healthy run.

TensorBoard and wandb continue on the next main worker. `global_max_loss` is the largest loss of a batch. The routers'
biases are updated from the tokens of the whole step.
"""

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count
from operator import itemgetter
from typing import Any, cast
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.tensor import DTensor, Shard
from torch.utils.data import DataLoader
from torchtitan.components.loss import IGNORE_INDEX, ChunkedLossWrapper
from torchtitan.distributed import ParallelDims, fsdp
from torchtitan.distributed.utils import clip_grad_norm_
from torchtitan.models.common.moe import MoE
from torchtitan.observability import structured_logger
from torchtitan.tools import utils
from torchtitan.tools.logging import logger
from torchtitan.trainer import Trainer as PlainTrainer

from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.config import Numerics
from elaswave.integrations.interface import checkpointing, framework_loop
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.integrations.internals import TORCHTITAN_INTERNALS
from elaswave.integrations.torchtitan import recipe
from elaswave.integrations.torchtitan.checkpoints import Checkpoints
from elaswave.integrations.torchtitan.data import RankStream
from elaswave.integrations.torchtitan.flex_tiles import use_default_tiles
from elaswave.integrations.unedited.frameworks import replace_class
from elaswave.job import Job
from elaswave.launch.worker.arrival import initial_workers, starts_as_main
from elaswave.script.loop.steps.step import Step

TORCHTITAN_TRAINER = Patch(
    name="torchtitan-trainer",
    replaces=(
        "torchtitan.trainer:Trainer.Config._owner",
        "torchtitan.distributed.fsdp:fully_shard",
        "torchtitan.tools.utils:get_local_device",
    ),
    reason=(
        "A config of torchtitan builds the elastic subclass of its `Trainer`. Experts are sharded along their first "
        "dimension on any number of workers, and checkpoints get the loaders of all ranks. A worker takes the GPU "
        "that the job has chosen."
    ),
    tested="torchtitan",
    switch="`ELASWAVE_OWN_PROCESSES=1`: torchtitan keeps its processes, and all start again after a failure.",
)

check_releases(TORCHTITAN_INTERNALS)
TORCHTITAN_TRAINER.check()

COUNTS = "tokens_per_expert_E"  # a buffer of each router


class SummedDims(ParallelDims):
    """torchtitan's `ParallelDims` without a mesh to sum losses and the routers' counts over.

    A job sums them over the batches of a step.
    """

    def get_optional_mesh(self, dims: Any, **options: Any) -> Any:
        return None if dims == "loss" else super().get_optional_mesh(dims, **options)


class Trainer(PlainTrainer):
    """torchtitan's trainer, changed to survive the failure of workers.

    With a config that can't be elastic, it says so, and acts as torchtitan's own trainer.
    """

    _job: Job | None = None

    def __init__(self, config: Any) -> None:
        """Join the job, and let torchtitan build its parts from a config that is adapted to the present workers."""
        if refused := ", ".join(recipe.refusals(config, type(self), Trainer)):
            if starts_as_main():
                log.warning(f"not elastic: {refused}; see docs/fsdp.md#torchtitan")
            super().__init__(config)
            return
        self._runtime = ShardedRuntime.join("torchtitan")
        job = self._job = self._runtime.job
        logger.addFilter(_is_shown)
        workers = job.mesh().size()
        self._given_config = config
        self._batches_per_step = recipe.batches_per_step(config, initial_workers())
        self._has_metric_logger = False
        training = framework_loop.config(job).training
        adapted, changes = recipe.adapted(config, workers, initial_workers(), training.seed)
        if training.numerics is not Numerics.FAST:
            changes += use_default_tiles(config)
        if starts_as_main():
            log.info("; ".join(["torchtitan trains elastically", *changes]))
        parallelize = partial(self._parallelize, config.model_spec.parallelize_fn)
        adapted.model_spec = replace(config.model_spec, parallelize_fn=parallelize)
        with patch.object(utils, "get_local_device", lambda: job.device):  # GPUs may have other indices by now
            super().__init__(adapted)
        self.config.training.global_batch_size = self._batches_per_step * config.training.local_batch_size
        self.optimizers.param_groups[0]["params"] = []  # this container only calls its hooks and the optimizers in it

    def init_distributed(self) -> ParallelDims:
        if self._job is None:
            return super().init_distributed()
        return SummedDims.from_config(self.config.parallelism, dist.get_world_size())

    def _parallelize(self, parallelize: Callable[..., nn.Module], model: nn.Module, **options: Any) -> nn.Module:
        """Shard the model by its own `parallelize` function, but with experts that fit any number of workers."""
        with patch.object(fsdp, "fully_shard", partial(_shard_by_rows, fsdp.fully_shard)):
            model = parallelize(model, **options)
        # The hooks of fused layers gather. Before the first step, torchtitan needs only the shapes, to load into.
        model.state_dict = self._runtime.for_shapes(model.state_dict)
        return model

    # -- the loop --------------------------------------------------------------------------------------------------

    def train(self) -> None:
        """Load the checkpoint, and run the job's steps with torchtitan's checkpoints, validation and profiler."""
        if (job := self._job) is None:
            return super().train()
        config = self.config
        stream = self._stream_of(config.dataloader)
        checkpoints = Checkpoints(self.checkpointer, job, stream, self.parallel_dims)
        with job:
            checkpoints.load(config.checkpoint.load_step)
            self._keep(job)
            if config.checkpoint.enable and not config.checkpoint.load_only:
                checkpointing.own_folder(self._job, self.checkpointer.folder)
                self._runtime.on_stop(lambda: checkpoints.save_at_stop(self.step))
            steps = job.steps(
                DataLoader(stream, batch_size=None),
                batches_per_step=self._batches_per_step,
                steps=config.training.steps,
                after=checkpoints.start(self.step, self._batches_per_step),
            )
            logger.info(f"Training starts at step {self.step + 1}")
            with config.profiler.build(global_step=self.step, base_folder=config.dump_folder) as profiler:
                for step in steps:
                    if not self._take_step(step, stream):
                        logger.warning("Ran out of data; last step was canceled.")
                        break
                    if not self._runtime.step_is_abandoned:
                        checkpoints.save(step.number, is_last=step.number == config.training.steps)
                    if config.validator.enable and self.validator.should_validate(step.number):
                        self._validate(job)
                    profiler.step()
        logger.info("Training completed")
        return None

    def _stream_of(self, loader_config: Any) -> RankStream:
        """Return the loaders of all data-parallel ranks as one stream, for a training or validation loader's config."""
        training = self.config.training
        options = {"tokenizer": self.tokenizer, "seq_len": training.seq_len}

        def build(rank: int, ranks: int) -> Any:
            size = training.local_batch_size
            return loader_config.build(dp_rank=rank, dp_world_size=ranks, local_batch_size=size, **options)

        return RankStream(build, self._batches_per_step)

    def _keep(self, job: Job) -> None:
        """Register the model, optimizers, schedulers and this trainer with the job, as the state for a new worker."""
        (model,) = self.model_parts
        _keep_buffers_plain(model)
        has_experts = any(isinstance(module, MoE) for module in model.modules())
        counts = {f"*.{COUNTS}": "sum"} if has_experts else None
        job.keep(model, *self.optimizers, *self.lr_schedulers, self, buffers=counts)
        if isinstance(self.loss_fn, ChunkedLossWrapper):
            head: Any = self.loss_fn.lm_head
            self._runtime.allow_syncs_within_batch(head)
            head.set_reshard_after_forward(True)  # the first loss would set this, and all workers must gather alike

    def _take_step(self, step: Step, stream: RankStream) -> bool:
        """Compute this worker's batches of a step, update the weights and log; return False if the data has ended."""
        dims = self.parallel_dims
        self.step = step.number
        structured_logger.set_step(step.number)
        self.gc_handler.run(step.number)
        rates = self.lr_schedulers.get_metrics()
        is_logged = self.metrics_processor.should_log(step.number)
        tokens_before = self.ntokens_seen
        for batch in step:
            inputs, labels, tokens = self._prepare(batch, stream, step)
            divisor = torch.full((), tokens or 1, device=self.device)
            loss = self.forward_backward_step(input_dict=inputs, labels=labels, global_valid_tokens=divisor)
            if dims.ep_enabled and dims.tp_enabled:
                self._sum_routed_tokens()
            loss = _plain(loss)
            step.log(loss=loss)
            if is_logged:
                step.collect(loss)
        if not self._runtime.step_is_abandoned and step.total("missing"):
            self.optimizers.zero_grad()
            return False
        parameters = [parameter for model in self.model_parts for parameter in model.parameters()]
        norm = clip_grad_norm_(parameters, self.config.training.max_norm, foreach=True, ep_enabled=dims.ep_enabled)
        self.optimizers.step()
        self.lr_schedulers.step()
        self.optimizers.zero_grad()
        ranks = stream.num_loaders * dims.cp  # torchtitan's checkpoints count the tokens of one rank
        if not self._runtime.step_is_abandoned:
            self.ntokens_seen = tokens_before + round(step.total("tokens")) // ranks
        if self._runtime.step_is_logged:
            self._count(step, stream)
            if is_logged:
                self._log(step, norm, {"n_tokens_seen": self.ntokens_seen * ranks, **rates})
        return True

    def _sum_routed_tokens(self) -> None:
        """Sum the routers' token counts over the tensor-parallel workers.

        Each of them has routed a part of the batch, and only the first one's counts are kept. torchtitan sums them once
        more, which changes no bias: these follow from signs.
        """
        counts = [module._buffers[COUNTS] for module in self.model_parts[0].modules() if isinstance(module, MoE)]
        if counts:
            summed = torch.stack(cast(Any, counts))
            dist.all_reduce(summed, group=self.parallel_dims.get_mesh("tp").get_group())
            torch._foreach_copy_(cast(Any, counts), [*summed])

    def _prepare(self, batch: Any, stream: RankStream, shared: Any) -> tuple[dict[str, Any], torch.Tensor, float]:
        """Return a batch's inputs and labels on the device, and its number of valid tokens, by which it is weighed.

        `shared` is the step or evaluation that gets the weight and the counts. A `batch` of None, after the end of the
        data, is replaced by one without weight. Each context-parallel worker has an equal share of the tokens, and the
        sum of the losses of its own piece.
        """
        inputs, labels = batch or stream.any_batch()
        cp_size = self.parallel_dims.cp
        tokens = int((labels != IGNORE_INDEX).sum()) if batch else 0
        share = tokens / cp_size if cp_size > 1 else tokens
        shared.weigh(share)
        shared.log(tokens=labels.numel() / cp_size if batch else 0, valid_tokens=share, missing=not batch)
        moved = {name: value.to(self.device) if torch.is_tensor(value) else value for name, value in inputs.items()}
        return moved, labels.to(self.device), share

    # -- metrics ---------------------------------------------------------------------------------------------------

    def _count(self, shared: Any, stream: RankStream) -> None:
        """Add the tokens and the loading time of a step or an evaluation to torchtitan's metrics.

        Throughput is per device, and counts the present workers.
        """
        metrics = self.metrics_processor
        model_parallel_size = self.parallel_dims.non_data_parallel_size
        metrics.ntokens_since_last_log += shared.total("tokens") * model_parallel_size / dist.get_world_size()
        metrics.data_loading_times.append(stream.loading_s)
        stream.loading_s = 0.0

    def _log(self, step: Step, norm: torch.Tensor, extra_metrics: dict[str, Any]) -> None:
        """Log a step's mean and largest loss and its gradient `norm`; raise RuntimeError if the loss isn't finite."""
        loss = step["loss"]
        if not math.isfinite(loss):
            raise RuntimeError(f"Loss is not finite (global_avg_loss={loss}) at step {step.number}. Stopping training.")
        self._open_metric_logger()
        largest = max(map(float, step.collected))
        self.metrics_processor.log(step.number, loss, largest, float(norm), extra_metrics=extra_metrics)

    def _open_metric_logger(self) -> None:
        """Open the metric logger once this worker is the main one, or if all ranks save metrics.

        Any worker may become the main one, which is torch's rank 0.
        """
        settings = self._given_config.metrics
        if self._has_metric_logger or not (dist.get_rank() == 0 or settings.save_for_all_ranks):
            return
        self._has_metric_logger = True
        options = {"dump_folder": self.config.dump_folder, "config_dict": self._given_config.to_dict()}
        self.metrics_processor.logger = settings.build(parallel_dims=self.parallel_dims, **options).logger

    @torch.no_grad()
    def _validate(self, job: Job) -> None:
        """Validate as torchtitan's validator does: each of its steps takes one batch of each loader."""
        validator: Any = self.validator
        (model,) = self.model_parts
        stream = self._stream_of(validator.dl_config)
        num_pieces = stream.num_loaders * self.parallel_dims.cp
        loss_sum = valid_tokens = 0.0
        model.eval()
        for number in count() if validator.config.steps == -1 else range(validator.config.steps):
            numbers: Any = range(number * stream.num_loaders, (number + 1) * stream.num_loaders)
            stream.begin_step((0, numbers[0]))
            evaluation = job.share(DataLoader(numbers, collate_fn=itemgetter(0)))
            for batch_number in evaluation:
                inputs, labels, tokens = self._prepare(stream.get((0, batch_number)), stream, evaluation)
                inputs, labels, options = validator.post_dataloading_process(inputs, labels, self.model_parts)
                with validator.validation_context():
                    loss, _ = validator.loss_fn(model(inputs, **options), labels)
                evaluation.log(loss=_plain(loss) if tokens else 0.0)
            if self._runtime.step_is_abandoned or evaluation.total("missing") == num_pieces:
                break
            loss_sum += evaluation.total("loss")
            valid_tokens += evaluation.total("valid_tokens")
            self._count(evaluation, stream)
        model.train()
        if not self._runtime.step_is_abandoned:
            self._open_metric_logger()
            self.metrics_processor.log_validation(loss=loss_sum / max(1, valid_tokens), step=self.step)


def _plain(loss: torch.Tensor) -> torch.Tensor:
    return loss.full_tensor().detach().clone() if isinstance(loss, DTensor) else loss.detach()


def _is_shown(record: logging.LogRecord) -> bool:
    """Return whether a log record is shown: above INFO always, and otherwise only on the present rank 0.

    torchrun's filter by local rank would go on hiding a worker that has become the main one.
    """
    return record.levelno > logging.INFO or not dist.is_initialized() or dist.get_rank() == 0


def _shard_by_rows(fully_shard: Callable[..., Any], module: Any, shard_placement_fn: Any = None, **options: Any) -> Any:
    """Call `fully_shard`, with experts always sharded along their first dimension.

    With more workers than experts, torchtitan would shard them along a dimension that only some numbers divide.
    """

    def by_rows(parameter: nn.Parameter) -> Any:
        wanted = shard_placement_fn(parameter)
        # Only the placements of experts have `mesh_info`; None means FSDP's default.
        return replace(wanted, placement=Shard(0)) if hasattr(wanted, "mesh_info") else None

    return fully_shard(module, shard_placement_fn=shard_placement_fn and by_rows, **options)


def _keep_buffers_plain(model: nn.Module) -> None:
    """Register plain tensors for the buffers that are replicated DTensors, as with tensor parallelism.

    The state gets their memory, and `forward` still finds the DTensors.
    """
    for module in model.modules():
        for name, buffer in module._buffers.items():
            if isinstance(buffer, DTensor):
                module._buffers[name] = buffer.to_local()
                vars(module)[name] = buffer


def install() -> None:
    """Make torchtitan's configs, and the modules that have imported its `Trainer`, use the elastic one."""
    PlainTrainer.Config._owner = Trainer
    replace_class(PlainTrainer, Trainer)
