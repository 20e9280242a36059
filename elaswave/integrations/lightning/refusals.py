"""Refuses the options of Lightning's Trainer that an elastic job can't follow."""

from typing import Any

from torch.nn.modules.batchnorm import _BatchNorm

from elaswave.errors import NotElastic
from elaswave.integrations.lightning.package import callbacks, is_param_in_hook_signature

REFUSED_CALLBACKS: dict[type, str] = {  # not elastic, and what to do
    callbacks.GradientAccumulationScheduler: "use Trainer(accumulate_grad_batches=...)",
    callbacks.StochasticWeightAveraging: "keep torch.optim.swa_utils.AveragedModel in the module, and update it after "
    "a step",
    callbacks.BatchSizeFinder: "run it with another strategy before",
    callbacks.LearningRateFinder: "run it with another strategy before",
}


def refuse_inelastic_options(trainer: Any, module: Any) -> None:
    """Raise NotElastic for the first option of the Trainer or the module that an elastic job doesn't support."""
    for kind, remedy in REFUSED_CALLBACKS.items():
        if any(isinstance(callback, kind) for callback in trainer.callbacks):
            raise NotElastic("Trainer(callbacks=...)", kind.__name__, "is not elastic", remedy)
    if not module.automatic_optimization:
        reason = "a step is made by the Trainer"
        remedy = "for several optimizers write the loop yourself, see docs/loop.md"
        raise NotElastic("automatic_optimization", False, reason, remedy)
    if getattr(trainer, "_val_check_time_interval", None) is not None:
        raise NotElastic("Trainer(val_check_interval)", "a time", "workers have different clocks", "count batches")
    interval = trainer.val_check_interval
    if isinstance(interval, int) and trainer.limit_val_batches and interval % trainer.accumulate_grad_batches:
        remedy = f"use a multiple of accumulate_grad_batches, {trainer.accumulate_grad_batches}"
        raise NotElastic("Trainer(val_check_interval)", interval, "would validate within a step", remedy)
    if is_param_in_hook_signature(module.training_step, "dataloader_iter", explicit=True):
        raise NotElastic("training_step", "dataloader_iter", "takes batches that the job shares out", "take one batch")


def refuse_synchronized_statistics(trainer: Any, module: Any) -> None:
    """Raise NotElastic if `sync_batchnorm` is set and the module has batch normalization layers.

    Call this when `configure_model` has run. Without such layers the option changes nothing.
    """
    names = (name for name, layer in module.named_modules() if isinstance(layer, _BatchNorm))
    if trainer._accelerator_connector._layer_sync is not None and (name := next(names, None)) is not None:
        reason = f"would normalize {name} over all ranks"
        remedy = "leave it out, and it keeps the running statistics of rank 0"
        raise NotElastic("Trainer(sync_batchnorm)", True, reason, remedy)
