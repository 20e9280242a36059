"""How much each weight matters to what a model has learned: the diagonal of the Fisher information, measured by a job.

That is the mean over samples of the squared gradient. A measurement is a training loop in which each backward pass
leaves squares in place of gradients, and no optimizer steps. So the job shares out the samples, sums exactly, and
survives failures as in any loop. Each step adds its part to the importances, which are all the state that there is.
"""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Iterable, Mapping, Sized
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, IterableDataset

from elaswave.continual.shards import local, optimized, placed_like
from elaswave.engines.pipeline.layers.modules import evaluating
from elaswave.engines.selection import loop_of
from elaswave.errors import ConfigError
lazy from elaswave.job import Job  # a config's job doesn't load the handle of scripts


class Fisher:
    """The importances of a model's weights; further measurements add to them. Give it to `job.keep`.

    Args:
        model: the model to measure; it may be sharded, also later.
        names: the names of the parameters to measure, which may be frozen; by default those that are trained now.

    Attributes:
        importances: each parameter's importances by name, in float32 or better, and sharded like the parameter; empty
            before a measurement.
    """

    def __init__(self, model: nn.Module, names: Iterable[str] | None = None) -> None:
        """Choose the parameters whose Fisher information is measured: those in `names`, or else the trained ones."""
        parameters = dict(model.named_parameters())
        measured_names = [name for name in parameters if parameters[name].requires_grad] if names is None else [*names]
        if not measured_names:
            raise ConfigError(type(self).__name__, type(model).__name__, "has no trained parameters; give `names`")
        for name in measured_names:
            if name not in parameters or not parameters[name].is_floating_point():
                why = "is no floating-point parameter of the model; take the names from named_parameters()"
                raise ConfigError(type(self).__name__, name, why)
        self.model = model
        self.importances = dict[str, Tensor]()
        # Sharding replaces parameters and wrappers rename them, but their modules stay.
        self._owners = {name: model.get_submodule(name.rpartition(".")[0]) for name in measured_names}

    def parameters(self) -> dict[str, nn.Parameter]:
        """Return the measured parameters by name, as an optimizer has them.

        Don't call it within a forward or backward pass.
        """
        return {name: optimized(parameter) for name, parameter in self._of_model().items()}

    def _of_model(self) -> dict[str, nn.Parameter]:
        """Return the measured parameters by name, as their modules hold them at present; sharding replaces them."""
        return {name: getattr(owner, name.rpartition(".")[2]) for name, owner in self._owners.items()}

    # -- state -------------------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, dict[str, Tensor]]:
        """Return the importances without copying them. None of these tensors is ever changed in place."""
        return {"importances": dict(self.importances)}

    def load_state_dict(self, state: Mapping[str, Mapping[str, Tensor]]) -> None:
        """Load the importances. A worker keeps only its local shards of unsharded tensors."""
        self.importances = self._placed(state["importances"])

    def _placed(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return loaded tensors sharded like their parameters. Raises ConfigError if names or shapes don't match."""
        parameters = self.parameters()
        if tensors and (differing := sorted(tensors.keys() ^ parameters.keys())):
            why = "is measured either here or in the state that is loaded; use the same model and names"
            raise ConfigError(type(self).__name__, differing[0], why)
        placed = {name: placed_like(tensor, parameters[name]) for name, tensor in tensors.items()}
        for name, tensor in placed.items():
            if local(tensor).shape != local(parameters[name]).shape:
                raise ConfigError(type(self).__name__, name, "has another shape in the state that is loaded")
        return placed

    # -- a measurement in a loop of the script's own -----------------------------------------------------------

    def measure(
        self,
        job: Job,
        samples: Any,
        loss: Callable[[Any], Tensor],
        *,
        collate: Callable[[list[Any]], Any] | None = None,
        samples_per_step: int = 32,
    ) -> None:
        """Add the mean of the squared gradients of some samples to the importances. The model is in `eval()` for that.

        Call it on every worker, before or between the job's loops. Its steps count as steps of the job.

        Args:
            samples: a data set with a length.
            loss: a batch of one sample -> its negative log-likelihood.
            collate: makes a batch of samples, as `collate_fn` of a DataLoader does.
            samples_per_step: the number of samples in a step, which is the most that a failure costs; choose a multiple
                of the number of workers.

        Raises:
            ConfigError: the model is not kept, there are no samples, or a gradient is not finite.
        """
        num_samples = count_samples(samples)
        self._keep_in(job)
        loader = DataLoader(samples, batch_size=1, collate_fn=collate)
        for step in job.steps(loader, batches_per_step=samples_per_step):
            # Entered anew in each step, so that snapshots and checkpoints see frozen weights as frozen.
            with self.measuring():
                for batch in step:
                    sample_loss = loss(batch)
                    backward_squared(job, sample_loss)
                    step.log(loss=sample_loss)
                self.absorb(job, len(step.batches) / num_samples)

    def _keep_in(self, job: Job) -> None:
        """Register the importances as state of the job, and have it reduce the gradients of all measured parameters.

        A job sums only the gradients of its optimizers' parameters, so the others get an optimizer that never steps.
        """
        # First finish a step that the script has left by `break`: its state must not include what is kept below.
        loop_of(job).close_left_step()
        kept = loop_of(job).kept
        names = kept.names_by_id()
        parameters = self.parameters()
        if any(id(parameter) not in names for parameter in parameters.values()):
            why = "is measured, but not kept: call job.keep with it before"
            raise ConfigError("job.keep", type(self.model).__name__, why)
        job.keep(self)
        optimized_parameters = {*kept.parameters()}
        if others := [parameter for parameter in parameters.values() if parameter not in optimized_parameters]:
            job.keep(resting_optimizer(others))

    # -- the parts of a measurement, for the loops of frameworks -----------------------------------------------

    @contextmanager
    def measuring(self) -> Generator[None]:
        """Put the model in `eval()` and let all measured parameters get gradients, within this context."""
        frozen = [name for name, parameter in self._of_model().items() if not parameter.requires_grad]
        self._set_trained(frozen, True)
        try:
            with evaluating(self.model):
                yield
        finally:
            self._set_trained(frozen, False)

    def _set_trained(self, names: Iterable[str], is_trained: bool) -> None:
        parameters = self._of_model()
        for name in names:
            parameters[name].requires_grad_(is_trained)

    @torch.no_grad()
    def absorb(self, job: Job, factor: float) -> None:
        """Add a step's squared gradients, times `factor`, to the importances, and discard all gradients.

        Call it after the step's batches. No optimizer gets a gradient.
        """
        loop = loop_of(job)
        if (step := loop.status.present_step) is not None and not step.has_finite_gradients:
            why = "has a sample whose squared gradient is infinite or NaN, as that of a text without labels; drop it"
            raise ConfigError("the measurement of importances", f"step {step.number}", why)
        for name, parameter in self.parameters().items():
            dtype = torch.promote_types(parameter.dtype, torch.float32)
            if parameter.grad is None:
                added = torch.zeros_like(local(parameter), dtype=dtype)
            else:
                added = local(parameter.grad).to_dense().to(dtype) * factor
            self.add(name, parameter, added)
        loop.kept.discard_gradients()

    def add(self, name: str, parameter: nn.Parameter, added: Tensor) -> None:
        """Add to the importances of a parameter's local shard, or of all of an unsharded parameter."""
        total = local(self.importances[name]) + added if name in self.importances else added
        self.importances[name] = placed_like(total, parameter)


class Penalty(Fisher, ABC):
    """Importances that hold weights back during a training.

    Attributes:
        strength: the papers' lambda.
        anchors: by name, the values to which the weights are pulled.
    """

    def __init__(self, model: nn.Module, strength: float, names: Iterable[str] | None) -> None:
        """Check and store the penalty's strength. There are no importances or anchors before the first measurement."""
        if not 0 <= strength < math.inf:
            raise ConfigError(f"{type(self).__name__}.strength", strength, "must be a finite number, at least 0")
        super().__init__(model, names)
        self.strength = strength
        self.anchors = dict[str, Tensor]()

    def state_dict(self) -> dict[str, dict[str, Tensor]]:
        return super().state_dict() | {"anchors": dict(self.anchors)}

    @abstractmethod
    def pull(self) -> None:
        """Add the penalty's gradient to that of each trained parameter, after the loop over a step's batches."""


def count_samples(samples: Any) -> int:
    """Return the number of samples. Raises ConfigError unless they are a data set with at least one sample."""
    if isinstance(samples, DataLoader | IterableDataset) or not isinstance(samples, Sized) or not len(samples):
        why = "must be a list or data set with a length, and not empty; a DataLoader has its own in `.dataset`"
        raise ConfigError("samples", type(samples).__name__, why)
    return len(samples)


def resting_optimizer(parameters: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
    """Return a stateless optimizer that only makes the job sum these parameters' gradients. It never gets any."""
    return torch.optim.SGD([*parameters], lr=0.0)


def backward_squared(job: Job, loss: Tensor) -> None:
    """Run a backward pass that adds the squares of its gradients to `.grad`, before any sum over workers."""
    if loss.numel() != 1:
        raise ConfigError("loss", f"of shape {tuple(loss.shape)}", "must be one number for the sample")
    squared = set[int]()
    with ExitStack() as hooks:
        # Only the forward pass has told FSDP2's gathered parameters whether they are frozen.
        for index, parameter in enumerate(loop_of(job).engine.parameters_of_backward()):
            if parameter.requires_grad:
                hooks.enter_context(parameter.register_hook(partial(_square, squared, index)))
        loss.backward()


def _square(squared: set[int], index: int, gradient: Tensor) -> Tensor:
    """Return the square of parameter `index`'s gradient, and note that parameter in `squared`.

    Raises ConfigError for a float16 gradient, and for the parameter's second gradient in one backward pass.
    """
    shape = f"a parameter of shape {tuple(gradient.shape)}"
    if index in squared:
        why = "gets its gradient in parts, whose squares don't add up: use checkpoints with use_reentrant=False"
        raise ConfigError("the measurement of importances", shape, why)
    if gradient.dtype is torch.float16:
        why = "has float16 gradients, whose squares vanish: use bfloat16, or float32 weights with autocast"
        raise ConfigError("the measurement of importances", shape, why)
    squared.add(index)
    coalesced = gradient.coalesce() if gradient.is_sparse else gradient
    return coalesced * coalesced
