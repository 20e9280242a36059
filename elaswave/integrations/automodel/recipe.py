"""NeMo Automodel builds its model, data and optimizer as ever; the steps are those of a job.

The recipe sees one data-parallel rank, whose batches the job shares out.

A batch has consecutive samples here, while plain Automodel deals them out to its ranks in turn.
"""

import copy
import logging
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from itertools import groupby
from statistics import fmean
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from nemo_automodel.components.checkpoint import checkpointing
from nemo_automodel.components.checkpoint._backports.filesystem import _StorageInfo, _StoragePrefix
from nemo_automodel.components.checkpoint.checkpointing import _init_peft_adapters
from nemo_automodel.components.loggers.log_utils import RankFilter
from nemo_automodel.components.loggers.metric_logger import MetricsSample
from nemo_automodel.components.training.rng import init_all_rng
from nemo_automodel.recipes.llm import train_ft
from nemo_automodel.recipes.llm.train_ft import TrainFinetuneRecipeForNextTokenPrediction as PlainRecipe
from torch import nn
from torch.distributed.tensor import DTensor
from torch.nn.utils import clip_grads_with_norm_, get_total_norm
from torch.utils.data import DataLoader, IterableDataset

from elaswave.base.clock import SYSTEM
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.config import Training
from elaswave.errors import NotElastic
from elaswave.integrations.automodel import experts, settings
from elaswave.integrations.automodel.checkpoints import Checkpoints
from elaswave.integrations.automodel.expert_parallelism import ExpertParallelism
from elaswave.integrations.interface.checkpointing import own_folder
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.interface.runtime import ShardedRuntime
from elaswave.integrations.internals import AUTOMODEL_INTERNALS
from elaswave.launch.worker.arrival import starts_as_main
from elaswave.script.loop.steps.step import Step

AUTOMODEL_RECIPE = Patch(
    name="automodel-recipe",
    replaces=(
        "nemo_automodel.recipes.llm.train_ft:TrainFinetuneRecipeForNextTokenPrediction.__new__",
        "nemo_automodel.recipes.llm.train_ft:build_model",
        "nemo_automodel.components.loggers.log_utils:RankFilter.filter",
        "nemo_automodel.components.checkpoint.checkpointing:_new_gloo_process_group",
        "nemo_automodel.components.checkpoint.checkpointing:_init_peft_adapters",
        "nemo_automodel.components.checkpoint.stateful_wrappers:ModelState.state_dict",
        "nemo_automodel.components.checkpoint.stateful_wrappers:{set_model_state_dict, _set_peft_state_dict}",
        "nemo_automodel.components.training.rng:init_all_rng",
        "nemo_automodel.components.distributed.fsdp2:fsdp2_sharding_enabled",
        "nemo_automodel._transformers.auto_model:get_world_size_safe",
        "nemo_automodel._transformers.infrastructure:_should_load_before_shard",
        "nemo_automodel._transformers.infrastructure:broadcast_tp_replicas",
    ),
    reason=(
        "NeMo Automodel's recipe for language models becomes its elastic subclass. Each worker builds the same model "
        "by itself, on any number of workers, and whichever is the main one logs. With expert parallelism, the experts "
        "are sharded once they are loaded."
    ),
    tested="nemo-automodel",
    switch="`ELASWAVE_OWN_PROCESSES=1`: Automodel keeps its processes, and all start again after a failure.",
)

OTHER_BALANCE = (
    "a batch has consecutive samples, where plain Automodel deals them out to its ranks, so the auxiliary loss "
    "balances the experts over other samples of the same step; ELASWAVE_OWN_PROCESSES=1 gives plain Automodel's"
)

check_releases(AUTOMODEL_INTERNALS)
AUTOMODEL_RECIPE.check()
torch.serialization.add_safe_globals([_StorageInfo, _StoragePrefix])  # its writers of checkpoints send each other these


def _init_adapters_reseeded(model: nn.Module, method: str) -> None:
    """Initialize the adapters from a freshly seeded generator.

    Some models have drawn for their shards before, so the generator's state depends on the workers.
    """
    torch.manual_seed(torch.initial_seed())
    _init_peft_adapters(model, method)


SAME_MODEL_EVERYWHERE = {
    "components.checkpoint.checkpointing._init_peft_adapters": _init_adapters_reseeded,
    "components.training.rng.init_all_rng": lambda seed, ranked=False: init_all_rng(seed),
    "_transformers.infrastructure.broadcast_tp_replicas": lambda *_: 0,
    # A single worker would draw other random numbers, and not shard.
    "components.distributed.fsdp2.fsdp2_sharding_enabled": lambda mesh: True,
    "_transformers.auto_model.get_world_size_safe": lambda: max(2, dist.get_world_size()),
    "_transformers.infrastructure._should_load_before_shard": lambda **_: False,
}


class Recipe(PlainRecipe):
    """Automodel's recipe for fine-tuning language models, changed to survive the failure of workers."""

    def setup(self) -> None:
        """Join the job, and run Automodel's setup, patched so that every worker builds the same model by itself."""
        self._runtime = ShardedRuntime.join("Automodel", training=Training(seed=self.cfg.get("seed", 42)))
        self._job = self._runtime.job
        self._grid = settings.present_grid(self.cfg)
        self._parallelism = ExpertParallelism(self._grid, self._job.device) if self._grid.experts > 1 else None
        self._checkpoints = Checkpoints(self, self._job, self._parallelism)
        self._has_trackers = starts_as_main()
        if starts_as_main():
            log.info("; ".join(["NeMo Automodel trains elastically", *settings.changes(self.cfg)]))
        checkpointing._new_gloo_process_group = lambda *_, **__: None  # the job's group takes its place
        RankFilter.filter = _is_shown
        logging.disable(logging.NOTSET)  # Automodel's command has turned logging off according to the initial rank
        experts.dispatch_by_torch(self.cfg)
        self.cfg.checkpoint.is_async = False
        self.cfg.step_scheduler.preemption_signal = None  # the job stops all workers after the same step
        with ExitStack() as patches:
            for target, replacement in SAME_MODEL_EVERYWHERE.items():
                patches.enter_context(patch(f"nemo_automodel.{target}", replacement))
            patches.enter_context(patch.object(train_ft, "build_model", partial(self._build, train_ft.build_model)))
            super().setup()
        self.mesh_context.process_group = None  # means the default group, which changes after each failure
        self._routers = experts.Routers(self.model_parts[0])
        self._runtime.scale_injected_gradients(experts.scale_auxiliary_losses)
        if starts_as_main() and (notice := self._checkpoints.notice()):
            log.info(notice)
        if starts_as_main() and self._routers.have_losses and settings.deals_out_samples(self.cfg):
            log.warning(OTHER_BALANCE)

    def _build(self, build_model: Callable[..., nn.Module], *arguments: Any, **options: Any) -> nn.Module:
        """Build the model by Automodel's `build_model`, and with expert parallelism also shard its experts."""
        model = build_model(*arguments, **options)
        if self._parallelism:
            self._parallelism.shard(model, self.distributed_setup)
        return model

    def _create_distributed_setup(self) -> Any:
        """Return Automodel's distributed setup with the job's device, and a mesh of the current workers."""
        self.dist_env.device = self._job.device
        self.dist_env.is_main = starts_as_main()
        moe_mesh = self._parallelism.group_mesh if self._parallelism else None
        return settings.distributed_setup(self.cfg, self._grid, self._job.device, moe_mesh)

    def _get_dp_group(self, include_cp: bool = False) -> None:
        return None

    def _get_dp_group_size(self, include_cp: bool = False) -> int:
        return 1

    def _get_dp_rank(self, include_cp: bool = False) -> int:
        return 0

    def load_checkpoint(self, restore_from: str | None = None) -> None:
        self.untrack_state("dataloader", "rng")  # both follow from the job's position
        self._checkpoints.load(partial(super().load_checkpoint, restore_from))

    def _load_checkpoint_tracked_state(self, ckpt_dir: str) -> Any:
        self._checkpoints.read_position(ckpt_dir)
        return super()._load_checkpoint_tracked_state(ckpt_dir)

    # -- the loop --------------------------------------------------------------------------------------------------

    def run_train_validation_loop(self) -> None:
        """Run the job's steps from the loaded checkpoint on, with Automodel's logs, validations and checkpoints."""
        schedule = self.step_scheduler
        loader = _for_job(self.dataloader)
        validation_loaders = {name: _for_job(given) for name, given in self.val_dataloaders.items()}
        (model,) = self.model_parts
        model.train()
        self.timestamp = SYSTEM.monotonic()
        with self._job as job:
            job.keep(model, *self.optimizer, *(self.lr_scheduler or ()))
            if self.cfg.checkpoint.enabled:
                own_folder(self._job, self.cfg.checkpoint.checkpoint_dir)
                self._runtime.on_stop(self._checkpoints.save_at_stop)
            steps = min(schedule.max_steps, schedule.num_epochs * schedule.epoch_len)
            after = self._checkpoints.position or schedule.step
            for step in job.steps(loader, batches_per_step=schedule.grad_acc_steps, steps=steps, after=after):
                schedule.step = step.number - 1
                schedule.set_epoch(step.epoch)
                self._take_step(step)
                if self._runtime.step_is_logged:
                    self._end_step(step, validation_loaders)
        for logger in self._file_loggers:
            logger.close()

    def _take_step(self, step: Step) -> None:
        """Compute this worker's batches of a step, clip the gradients, and update weights, schedules and routers."""
        counts = self._runtime.count_first(step, self._count_labels) if self._routers.have_losses else {}
        for batch in step:
            self._compute(batch, step, is_train=True, mean_labels=fmean(counts.values()) if counts else None)
            self._routers.end_batch(step)
        self._norm = self._clip_gradients()
        for optimizer in self.optimizer:
            optimizer.step()
            optimizer.zero_grad()
        for scheduler in self.lr_scheduler or ():
            scheduler.step(1)
        if not self._runtime.step_is_abandoned:
            self._routers.update(step)

    def _clip_gradients(self) -> torch.Tensor:
        """Clip the gradients, and return their norm. Automodel's own norm would depend on the shards."""
        try:
            train_ft.synchronize_tp_replica_gradients(self.model_parts, self.device_mesh)
        except RuntimeError:  # it checks what its collectives return, which is worthless after a failure
            if not self._runtime.step_is_abandoned:
                raise
        trained = [parameter for parameter in self.model_parts[0].parameters() if parameter.grad is not None]
        norm = get_total_norm([parameter.grad for parameter in trained])
        norm = norm.to_local() if isinstance(norm, DTensor) else norm
        for _, of_one_mesh in groupby(trained, lambda parameter: getattr(parameter, "device_mesh", None)):
            clip_grads_with_norm_([*of_one_mesh], self.max_grad_norm, norm)
        return norm

    def _count_labels(self, batch: dict[str, Any]) -> int:
        return train_ft._count_label_tokens(batch["labels"], train_ft._get_loss_ignore_index(self.loss_fn))

    def _compute(self, batch: dict[str, Any], shared: Any, *, is_train: bool, mean_labels: float | None = None) -> None:
        """Compute a batch's loss, and in training its gradients, for the step or evaluation `shared`.

        The batch's mean loss is weighed by its labels, which gives Automodel's sum over all batches, divided by all
        labels. An auxiliary loss must count alike in all batches. With one, all batches weigh the same, and divide by
        `mean_labels`, the step's mean number of labels in a batch.
        """
        labels = batch["labels"]
        count = self._count_labels(batch)
        weight, divisor = (count, count) if mean_labels is None else (1, mean_labels)
        flops = self.mfu_calculator and self.mfu_calculator.get_flops(batch["input_ids"])
        shared.weigh(weight)
        shared.log(labels=count, tokens=labels.numel() - train_ft.count_tail_padding(labels), flops=flops or 0)
        losses = list[torch.Tensor]()
        self._forward_backward_step(
            0, batch, loss_buffer=losses, num_label_tokens=divisor or 1, num_batches=1, is_train=is_train
        )
        shared.log(loss=losses[0])

    def _end_step(self, step: Step, validation_loaders: dict[str, DataLoader[Any]]) -> None:
        """Log a step's metrics, then validate and save a checkpoint if these are due."""
        schedule = self.step_scheduler
        self._follow_main_worker()
        self.log_train_metrics(self._sample(loss=_loss_of(step), grad_norm=float(self._norm), **self._speed(step)))
        validation_losses = dict[str, float]()
        for name, loader in validation_loaders.items() if schedule.is_val_step else ():
            evaluation = self._validate(loader)
            if self._runtime.step_is_abandoned:
                return
            loss = validation_losses[name] = _loss_of(evaluation)
            sample = self._sample(val_loss=loss, num_label_tokens=round(evaluation.total("labels")))
            self.log_val_metrics(name, sample, self.metric_logger_valid[name])
        self._checkpoints.training_loss = _loss_of(step)
        if schedule.is_ckpt_step and self.cfg.checkpoint.enabled:
            self._checkpoints.save(validation_losses)
        self._maybe_collect_garbage()

    @torch.no_grad()
    def _validate(self, loader: DataLoader[Any]) -> Any:
        """Compute a validation's batches, shared among the workers, and return the evaluation that has their totals."""
        (model,) = self.model_parts
        model.eval()
        evaluation = self._job.share(loader)
        for batch in evaluation:
            self._compute(batch, evaluation, is_train=False)
        model.train()
        return evaluation

    # -- metrics ---------------------------------------------------------------------------------------------------

    @property
    def _file_loggers(self) -> list[Any]:
        return [self.metric_logger_train, *self.metric_logger_valid.values()]

    def _sample(self, **metrics: Any) -> MetricsSample:
        """Return Automodel's log record for these metrics, with the learning rate and the peak GPU memory in GiB."""
        metrics |= {"lr": self.optimizer[0].param_groups[0]["lr"], "mem": torch.cuda.max_memory_allocated() / 2**30}
        return MetricsSample(step=self.step_scheduler.step, epoch=self.step_scheduler.epoch, metrics=metrics)

    def _speed(self, step: Step) -> dict[str, Any]:
        """Return the throughput metrics of a step; those per device count the present workers."""
        began_s, self.timestamp = self.timestamp, SYSTEM.monotonic()
        seconds = self.timestamp - began_s
        workers = dist.get_world_size()
        tokens = round(step.total("tokens"))
        teraflops = step.total("flops") / 1e12
        mfu = teraflops and train_ft.calculate_mfu(teraflops, workers, seconds, self.mfu_calculator.reference_mfu)
        return {
            "tps": tokens / seconds,
            "tps_per_gpu": tokens / seconds / workers,
            "mfu": mfu or None,
            "num_tokens_per_step": tokens,
            "num_label_tokens": round(step.total("labels")),
        }

    def _follow_main_worker(self) -> None:
        """Let the present main worker write the logs, and open the trackers there.

        Any worker may become the main one, which is torch's rank 0.
        """
        config = self.cfg
        is_main = self.dist_env.is_main = dist.get_rank() == 0
        for logger in self._file_loggers:
            logger.rank = dist.get_rank()
            logger.buffer_size = 1  # a buffer would be gone with its worker
            logger._fp.reconfigure(line_buffering=True)
        if self._has_trackers or not is_main:
            return
        self._has_trackers = True
        name = train_ft._get_model_name(config.model)
        if config.wandb is not None:
            config.wandb.build(run_config=config.to_dict(), model_name=name)
        if config.mlflow is not None:
            run_config = config.to_yaml_dict(use_orig_values=True)
            config.mlflow.build(checkpoint_dir=config.get("checkpoint.checkpoint_dir"), run_config=run_config)
        if config.comet is not None:
            self.comet_logger = config.comet.build(model_name=name)


def _loss_of(shared: Any) -> float:
    """Return the mean loss of a step or an evaluation; 0 without any labels, as in Automodel."""
    return shared["loss"] if shared.total("labels") else 0.0


def _for_job(loader: Any) -> DataLoader[Any]:
    """Return a plain `DataLoader` with the same batches; raise NotElastic for an iterable data set.

    A job refuses a `DistributedSampler` that it sees, though this loader's is for a single rank.
    """
    if isinstance(loader.dataset, IterableDataset):
        reason = "is iterable, which is not elastic with NeMo Automodel"
        raise NotElastic("dataset", type(loader.dataset).__name__, reason, "set ELASWAVE_OWN_PROCESSES=1")
    names = ("batch_sampler", "num_workers", "pin_memory", "persistent_workers", "prefetch_factor")
    options = {name: getattr(loader, name) for name in names}
    return DataLoader(loader.dataset, collate_fn=partial(_collate_copies, loader.collate_fn), **options)


def _collate_copies(collate: Callable[[list[Any]], Any], samples: list[Any]) -> Any:
    """Collate shallow copies of the samples.

    Automodel's collator changes samples that data sets cache, so it would matter who has read them before.
    """
    return collate([copy.copy(sample) for sample in samples])


def _is_shown(_: RankFilter, record: logging.LogRecord) -> bool:
    """Return whether a log record is shown: always if it is elaswave's, and otherwise only on the present rank 0.

    This replaces Automodel's filter, which turns all logging off for good, also on a worker that becomes the main one.
    That filter sits on elaswave's loggers, too, which choose themselves who speaks.
    """
    return record.name.startswith(log.name) or not dist.is_initialized() or dist.get_rank() == 0


def _new_recipe(kind: type, *arguments: Any, **options: Any) -> Any:
    """Create the elastic recipe if it can do all that the config asks for; otherwise warn, and create Automodel's."""
    config = next(iter((*arguments, *options.values())), None)
    refused = ", ".join(settings.refusals(config)) if kind is PlainRecipe else f"the recipe {kind.__name__}"
    if refused and starts_as_main():
        log.warning(f"not elastic: {refused}; see docs/fsdp.md#nemo-automodel")
    return object.__new__(kind if refused else Recipe)


def install() -> None:
    """Make the construction of Automodel's recipe create the elastic one, where its config allows that."""
    PlainRecipe.__new__ = staticmethod(_new_recipe)
