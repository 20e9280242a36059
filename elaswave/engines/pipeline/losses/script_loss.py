"""The loss of a model that isn't built in, whose code may do whatever torch allows."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.base.device_copies import copy_to_device, fetch
from elaswave.base.user_code import is_of_product, name_of
from elaswave.communicator.group import Group
from elaswave.config import Config
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.modules import tensors_in
from elaswave.engines.pipeline.losses.backward_watch import BackwardWatch
from elaswave.engines.pipeline.losses.gradients import LossGradients
from elaswave.engines.pipeline.losses.loss import Loss, OwnGradients, TargetCount, is_summed
from elaswave.engines.pipeline.losses.tensors import LossTensors
from elaswave.engines.pipeline.losses.trials import RETURN_SUM, Kind, LossTrials
from elaswave.errors import ConfigError
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring
from elaswave.state.zero.schema import eagerly


class ScriptLoss(Loss):
    """A loss that may be a mean, may have tensors of its own, and may share its backward pass with foreign code."""

    is_built_in = False

    def __init__(
        self, layers: Layers, computing: Mapping[int, Sequence[tuple[nn.Parameter, int]]], dtype: torch.dtype
    ) -> None:
        """Wrap the model's loss. `computing` is a live map from each held layer to its (parameter, index) pairs."""
        super().__init__(layers.loss_sum, is_sum=is_summed(layers.given_loss), dtype=dtype)
        self._watch = BackwardWatch(layers)
        self._tensors = LossTensors(layers, computing)
        self._is_known = self._is_of_torch or is_of_product(getattr(layers.whole.loss_sum, "__module__", None))
        self._trials = LossTrials(name_of(self._loss_sum), self._call_for_trial)
        self._was_summed = is_summed(self._loss_sum)
        self._gives_count = False
        self._is_size_chosen = True

    @cached_property
    def _gradients(self) -> LossGradients:
        return LossGradients(self._tensors.own)

    def layer_for(self, optimizers: Iterable[torch.optim.Optimizer], batch: tuple[Any, Any] | None) -> nn.Module | None:
        trained = (x for optimizer in optimizers for group in optimizer.param_groups for x in group["params"])
        return self._tensors.layer_for(trained, batch)

    def set_device(self, device: torch.device) -> None:
        if is_summed(self._loss_sum) != self._was_summed:
            why = "its reduction has changed during the training; scale the learning rate instead"
            raise ConfigError("loss", name_of(self._loss_sum), why)
        super().set_device(device)

    def begin_step(self, step: int, config: Config) -> None:
        self._is_size_chosen = "micro_batch_size" in config.training.model_fields_set
        self._watch.begin_step(self.own_parameters())
        self._tensors.begin_step(may_be_cut=config.parallelism.stages > 1)
        self._gradients.begin(step)

    def watching(self, note_foreign_backward: Callable[[], None]) -> AbstractContextManager[object]:
        return self._watch.watching(note_foreign_backward)

    def own_parameters(self) -> list[torch.Tensor]:
        return [parameter for parameter in self._tensors.own if parameter.requires_grad]

    def reduce_gradients(self, group: Group, by_micro_batch: OwnGradients, addends: int, scale: float) -> None:
        self._gradients.reduce(group, by_micro_batch, addends, scale)

    def give_gradients(self, step: int) -> None:
        self._gradients.give(step)

    def state(self) -> list[Any]:
        return self._gradients.state()

    def load(self, state: Sequence[Any]) -> None:
        self._gradients.load(state)

    def _calling(self) -> AbstractContextManager[object]:
        return self._tensors.in_place(self._device, super()._calling(), may_have_new=self._is_of_torch)

    def part(self, output: Any, targets: Any, step_weight: float = 0.0) -> torch.Tensor:
        """Return `Loss.part`; once per step, check that the loss uses no parameter whose gradient would be lost."""
        first_node = torch.autograd._get_sequence_nr()
        part = super().part(output, targets, step_weight)
        self._tensors.check_graph(part, first_node)
        return part

    def sum_and_count(self, output: Any, targets: Any) -> tuple[torch.Tensor, TargetCount]:
        """Return the sum of the loss, also if the function gives a mean, and the targets that count in it."""
        total, count = super().sum_and_count(output, targets)
        if not self._is_known and self._trials.is_due():  # afterwards, as a loss may use up what layers have left
            self._run_trials(output, targets)
        if self._trials.kind is not Kind.MEAN:
            return total, count
        if count.weight:
            return total * count.weight, count
        nothing = (x.flatten()[:0].sum() for x in tensors_in(output))  # the mean of no targets is NaN
        return sum(nothing, torch.zeros_like(total)), count

    def _run_trials(self, output: Any, targets: Any) -> None:
        """Find out whether the loss is a sum or a mean, and raise ConfigError if it is a mix, or not what it claims.

        The trials run on the host, as a device may lack the room, unless the loss has tensors of its own.
        """
        batch = (output, copy_to_device(targets, self._device)) if self._tensors.reached else (fetch(output), targets)
        num_samples = self.samples_per_step // self.micro_batches_per_step
        is_whole = self.micro_batches_per_step == 1
        with eagerly():  # other shapes would use up the recompilations, and so change this worker's bits
            self._trials.run(batch, num_samples, is_whole=is_whole, is_size_chosen=self._is_size_chosen)
        promises_sum = self._gives_count or self.is_sum
        if self._trials.kind is Kind.MIXED and not promises_sum:
            why = f"adds a sum over the samples to a mean over them; make both means, or {RETURN_SUM}"
            raise ConfigError("loss", name_of(self._loss_sum), why)
        if self._trials.kind is Kind.MEAN and promises_sum:
            why = f"averages over the samples, but the job divides; {RETURN_SUM}"
            raise ConfigError("loss", name_of(self._loss_sum), why)

    def _call_for_trial(self, output: Any, targets: Any, uses_autocast: bool) -> float:
        """Call the loss for a trial and return its value; also record whether it returns (sum, count)."""
        device = self._device if self._tensors.reached else CPU
        autocast = torch.autocast(device.type, self._dtype) if uses_autocast and self._needs_autocast else nullcontext()
        # Each trial gets the same random numbers; the step's own pass refuses a loss that draws.
        with self._tensors.in_place(device, autocast, may_have_new=False), restoring(GLOBAL_GENERATORS):
            result = self._loss_sum(output, targets)
        self._gives_count = isinstance(result, tuple)
        return float(result[0] if self._gives_count else result)
