"""Elastic weight consolidation under the Trainer of transformers.

A measurement is a training of its own, by a second Trainer with the same arguments: so the model is sharded, cast and
fed as in the real one. The importances are part of the optimizer's state, because that is what a Trainer's snapshots
and checkpoints hold.
"""

import copy
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary, ref

import torch
from accelerate.optimizer import AcceleratedOptimizer
from torch import Tensor
from transformers import PrinterCallback, TrainerCallback

from elaswave.base.patches import Patch
from elaswave.continual.fisher import Penalty, backward_squared, count_samples, resting_optimizer
from elaswave.continual.shards import unsharded
from elaswave.errors import ConfigError
from elaswave.integrations.trainer.attributes import mark_attributes
from elaswave.integrations.transformers import Trainer
from elaswave.job import loop_of
from elaswave.state.placeholders import is_sharded
lazy from elaswave.engines.sharded.optimizers.local_steps import use_shards

EWC_TRAINER = Patch(
    name="ewc-trainer",
    reads=("transformers.trainer:Trainer.{_set_signature_columns_if_needed, _signature_columns, _prepare_inputs}",),
    reason="Importances are measured on batches with the columns and the device of the training's.",
    tested="transformers",
    switch="Only with the Trainer of `elaswave.continual`.",
)

KEY = "ewc"  # in the state of an optimizer
MEASURING_ARGUMENTS: Mapping[str, Any] = {
    "num_train_epochs": 1,
    "max_steps": -1,
    "dataloader_drop_last": False,
    "train_sampling_strategy": "sequential",
    "eval_strategy": "no",
    "eval_on_start": False,
    "batch_eval_metrics": False,
    "save_strategy": "no",
    "load_best_model_at_end": False,
    "push_to_hub": False,
    "logging_strategy": "no",
    "logging_first_step": False,
    "report_to": (),
    "lr_scheduler_type": "constant",
    "lr_scheduler_kwargs": None,
    "neftune_noise_alpha": None,
    "include_num_input_tokens_seen": "no",
}
"""Trainer arguments for one pass over all samples that leaves no trace. Batch sizes stay, as a DeepSpeed config may
prescribe them."""

_storing_optimizers = WeakKeyDictionary[Penalty, ref[torch.optim.Optimizer]]()


def _store_in_optimizer(optimizer: Any, ewc: Penalty) -> None:
    """Make the EWC importances part of this optimizer's state, so that snapshots and checkpoints include them.

    An optimizer that had them before stops saving them. The optimizer's methods are wrapped, because some optimizers
    load their state without calling torch's hooks.
    """
    while isinstance(optimizer, AcceleratedOptimizer):
        optimizer = optimizer.optimizer
    _storing_optimizers[ewc] = ref(optimizer)
    optimizer_class = type(optimizer)

    def state_dict() -> dict[str, Any]:
        """Return the optimizer's state with the importances, unless a later optimizer stores those by now."""
        state = optimizer_class.state_dict(optimizer)
        return {**state, KEY: ewc.state_dict()} if _storing_optimizers[ewc]() is optimizer else state

    def load_state_dict(state_dict: Mapping[str, Any]) -> None:
        optimizer_class.load_state_dict(optimizer, {key: value for key, value in state_dict.items() if key != KEY})
        if KEY in state_dict:
            ewc.load_state_dict(state_dict[KEY])

    optimizer.state_dict = state_dict
    optimizer.load_state_dict = load_state_dict


class _HookCallback(TrainerCallback):
    def __init__(self, before_optimizer: Callable[[], None], at_end: Callable[[], None]) -> None:
        self._before_optimizer = before_optimizer
        self._at_end = at_end

    def on_pre_optimizer_step(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._before_optimizer()

    def on_train_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
        self._at_end()


class _TrainerWithImportances(Trainer):
    """A Trainer that carries importances through a training, and from one training to the next."""

    model: Any
    optimizer: Any
    job: Any

    def __init__(self, *args: Any, ewc: Penalty, **kwargs: Any) -> None:
        """Set up the Trainer with `ewc`, and hook into the optimizer's step and the end of the training."""
        super().__init__(*args, **kwargs)
        self.ewc = ewc
        self._given_job = kwargs.get("job")
        self._unsharded_state: dict[str, dict[str, Tensor]] | None = None
        self.add_callback(_HookCallback(self._before_optimizer, self._gather_if_unsharded_next))

    def _before_optimizer(self) -> None:
        """Act on a step's gradients just before the optimizer steps: add the penalty's, or measure importances."""
        raise NotImplementedError

    def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        """Create the optimizer as transformers does, and make the importances part of its state.

        The model is sharded by this point.
        """
        if not any(module is self.ewc.model for module in self.model.modules()):
            why = "holds the weights of another model than the Trainer's; make it for that one, without model_init"
            raise ConfigError("ewc", type(self.ewc).__name__, why)
        optimizer = super().create_optimizer(*args, **kwargs)
        self.ewc.load_state_dict(self.ewc.state_dict())  # reloading shards the importances like their parameters
        _store_in_optimizer(self.optimizer, self.ewc)
        return optimizer

    def _gather_if_unsharded_next(self) -> None:
        """Gather the unsharded EWC importances at the end of a training, if their shards won't outlive it.

        With ZeRO-1 and 2, a job of the Trainer's own ends with the training, and its shards with it.
        """
        if self._given_job is None and not any(map(is_sharded, self.model.parameters())):
            self._unsharded_state = {
                kind: {name: unsharded(tensor) for name, tensor in tensors.items()}
                for kind, tensors in self.ewc.state_dict().items()
            }

    def train(self, *args: Any, **kwargs: Any) -> Any:
        """Train as transformers does, then load the unsharded importances if they were gathered at the end."""
        output = super().train(*args, **kwargs)
        if self._unsharded_state is not None:
            self.ewc.load_state_dict(self._unsharded_state)
            self._unsharded_state = None
        return output


class EWCTrainer(_TrainerWithImportances):
    """An elastic `Trainer` whose steps add a penalty's gradient, after clipping. Its checkpoints have the importances.

    For a subclass of transformers' Trainer, such as TRL's, write `class Mine(EWCTrainer, SFTTrainer)`.

    Args:
        ewc: an `ElasticWeights` of the model. Later Trainers may get the same one.
    """

    def _before_optimizer(self) -> None:
        self.ewc.pull()

    def measure(self, samples: Any) -> None:
        """Add the importances for a data set, by this Trainer's collator and `compute_loss` of each single sample.

        Call it on every worker, before or between trainings. It saves and logs nothing.
        """
        count_samples(samples)
        with self._updating_optimizer_if_sharded(), self.ewc.measuring():
            _FisherTrainer(self, samples).train()

    @contextmanager
    def _updating_optimizer_if_sharded(self) -> Generator[None]:
        """Switch the optimizer to the sharded parameters if the model is sharded within this context.

        A measurement may shard the model after the script has made its optimizer.
        """
        optimizer: Any = self.optimizer
        before = {} if optimizer is None else dict(self.model.named_parameters())
        yield
        parameters = dict(self.model.named_parameters())
        if replaced := {old: parameters[name] for name, old in before.items() if parameters[name] is not old}:
            use_shards(optimizer, replaced)


class _FisherTrainer(_TrainerWithImportances):
    """A Trainer that measures importances. A batch is a list of single samples, each with its own backward pass."""

    def __init__(self, trainer: EWCTrainer, samples: Any) -> None:
        """Set up one pass over `samples` with the model, arguments and collator of `trainer`, without logs or saves."""
        arguments = copy.copy(trainer.args)
        vars(arguments).update(MEASURING_ARGUMENTS)
        collate = partial(_collate_singly, trainer.data_collator)
        EWC_TRAINER.check()
        super().__init__(trainer.model, arguments, collate, samples, job=trainer._given_job, ewc=trainer.ewc)
        self._trainer = trainer
        self._num_samples = len(samples)
        self.accelerator.scaler = None  # a loss scale would be squared along with the gradients
        self.remove_callback(PrinterCallback)

    def _set_signature_columns_if_needed(self) -> None:
        """Keep the same columns of the data set as the script's Trainer, whose `compute_loss` gets the samples."""
        self._trainer._set_signature_columns_if_needed()
        self._signature_columns = self._trainer._signature_columns

    def create_optimizer(self, *args: Any, **kwargs: Any) -> Any:
        """Create an optimizer that changes no weight, and only makes the job sum the measured parameters' gradients."""
        if not isinstance(self.optimizer, AcceleratedOptimizer):
            self.optimizer = resting_optimizer(self.ewc.parameters().values())
        return super().create_optimizer(*args, **kwargs)

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Tensor:
        """Accumulate the squared gradient of each sample of a batch, and return the batch's part of the mean loss.

        All workers of a sharded model must run equally many passes, so a short batch repeats samples with a loss of
        zero.
        """
        model.eval()
        samples = inputs["samples"]
        loss_sum = torch.zeros((), device=self.args.device)
        # `compute_loss` may count tokens or collect metrics, as TRL's does.
        restore_attributes = mark_attributes(self._trainer)
        for index in range(self.args.per_device_train_batch_size):
            with self.compute_loss_context_manager():
                loss: Any = self._trainer.compute_loss(model, self._prepare_inputs(samples[index % len(samples)]))
            loss = loss * (index < len(samples))
            backward_squared(self.job, loss)
            loss_sum += loss.detach()
        restore_attributes()
        return loss_sum / len(samples) / self.current_gradient_accumulation_steps

    def _clip_grad_norm(self, model: Any) -> None:
        """Do nothing, as squared gradients are never clipped."""

    def _get_grad_norm(self, model: Any, grad_norm: Any = None) -> None:
        """Do nothing, as the norm of squared gradients is of no use."""

    def log(self, logs: dict[str, Any], *args: Any, **kwargs: Any) -> None:
        """Log nothing, as a measurement's summary would look like that of the script's training."""

    def _before_optimizer(self) -> None:
        """Add the step's squared gradients to the importances, rescaled to a mean over all samples.

        The Trainer has taken the mean over the step's batches, times the number of batches of one process.
        """
        step = loop_of(self.job).status.present_step
        assert step is not None
        self.ewc.absorb(self.job, len(step.batches) / self.current_gradient_accumulation_steps / self._num_samples)


def _collate_singly(collate: Callable[[list[Any]], Any], samples: list[Any]) -> dict[str, list[Any]]:
    return {"samples": [collate([sample]) for sample in samples]}
