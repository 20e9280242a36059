"""Tries an optimizer out on small parameters, to learn whether its state can be divided among workers."""

import copy
import inspect
import traceback
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch import nn

from elaswave.base.device import CPU
from elaswave.base.foreign_code import signature_of
from elaswave.state.state_copies import copy_state
from elaswave.state.states import is_immutable

ROWS = 64  # of the parameters with which optimizers are tried out
WIDTH = 7  # a row is shorter than a processor's vector
LOUD = 1e4  # factor of gradients that would show in the updates of other parameters
TRIAL_RATE = 0.1  # in place of a learning rate that a scheduler has made too small to show any difference


class _HiddenState(Exception):
    """A trial has observed a reason why the optimizer's state can't be divided."""


def why_not_alone(optimizer: torch.optim.Optimizer) -> str:
    """Return why a parameter's update may depend on more than its own gradient and state; empty if it doesn't.

    With such a reason, the optimizer's state isn't divided among the workers. This is tested on small parameters.
    """

    def run_trial(*, loud: bool) -> tuple[list[Any], str]:
        """Step a copy of the optimizer on small parameters; return the first one and the optimizer's shared values.

        With `loud`, all other parameters get huge gradients, which must not change the result.
        """
        random = torch.Generator().manual_seed(0)
        sizes = [
            [6] * max((parameter.dim() for parameter in group["params"]), default=1) for group in optimizer.param_groups
        ]
        groups = [[nn.Parameter(torch.randn(size, generator=random)) for _ in range(2)] for size in sizes]
        first, *others = [parameter.shape for group in groups for parameter in group]

        def gradients() -> list[torch.Tensor]:
            of_first = torch.randn(first, generator=random)
            return [of_first, *(torch.randn(shape, generator=random) * (LOUD if loud else 1) for shape in others)]

        trial = _trial_copy(optimizer, groups)
        real_parameters = [max(group["params"], key=torch.Tensor.dim, default=None) for group in optimizer.param_groups]
        _construct_state(trial, optimizer, dict(zip(real_parameters, groups, strict=True)))
        _run_steps(trial, gradients)
        return groups[0][0].tolist(), _shared_values(trial)

    try:
        is_independent = run_trial(loud=False) == run_trial(loud=True)
    except Exception as error:
        return _describe(error)
    return "" if is_independent else "in a trial, the gradients of some parameters changed the step of another"


def steps_by_row(optimizer: torch.optim.Optimizer, *, exactly: bool) -> bool:
    """Return whether the update of a parameter's row depends only on that row; bit for bit if `exactly`.

    If so, each worker can step its local shard by itself.

    This is tested on small parameters. Kernels may round the elements after their last full SIMD vector differently, in
    few of them. So many elements are stepped both within one tensor, and in rows that are shorter than a vector,
    beside a row with huge gradients.
    """
    examples = _examples(optimizer)
    real_parameters = [*chain(*examples)]
    shapes = [(ROWS, WIDTH, *[1] * (real.dim() - 2)) if real.dim() > 1 else (ROWS * WIDTH,) for real in real_parameters]
    shared_values = set[tuple[torch.dtype, str]]()

    def run_trial(parts: int, dtype: torch.dtype) -> list[torch.Tensor]:
        """Run a trial with each parameter split into so many parts, and return the rejoined weights."""
        random = torch.Generator().manual_seed(0)

        def random_parts() -> list[list[torch.Tensor]]:
            """Draw random values for each parameter, split into parts; a split one gets a further, huge part."""
            values = [torch.randn(shape, generator=random, device=CPU) for shape in shapes]
            placed = [unsplit.to(real.device, dtype) for unsplit, real in zip(values, real_parameters, strict=True)]
            split = [[part.clone() for part in unsplit.tensor_split(parts)] for unsplit in placed]
            return [[*rows, rows[0] * LOUD] if parts > 1 else rows for rows in split]

        parts_of = {
            real: [*map(nn.Parameter, values)] for real, values in zip(real_parameters, random_parts(), strict=True)
        }
        trial = _trial_copy_with_state(optimizer, examples, parts_of)
        _run_steps(trial, lambda: [*chain(*random_parts())])
        shared_values.add((dtype, _shared_values(trial)))
        return [torch.cat([*parameters[:parts]]).detach().cpu() for parameters in parts_of.values()]

    dtypes = {torch.float32, *(real.dtype for real in real_parameters if exactly)}  # narrow ones hide most differences
    same = torch.equal if exactly else partial(torch.allclose, atol=1e-6)
    try:
        have_same_weights = all(
            all(map(same, run_trial(1, dtype), run_trial(ROWS, dtype), strict=True)) for dtype in dtypes
        )
    except Exception:
        return False
    return have_same_weights and len(shared_values) == len(dtypes)


def why_not_whole(optimizer: torch.optim.Optimizer) -> str:
    """Return why workers can't divide the optimizer's unsharded parameters among them; empty if they can.

    Each must be able to step some of the parameters, or none, with the results of one worker that steps all.
    """
    examples = _examples(optimizer)
    real_parameters = [*chain(*examples)]
    attributes = _constants(optimizer)

    def run_trial(seeds: Sequence[int]) -> tuple[list[list[torch.Tensor]], str]:
        """Run a trial with one parameter of each kind for each seed.

        Returns the weights by seed, and what the optimizer holds beside the state of the parameters.
        """
        randoms = [torch.Generator().manual_seed(seed) for seed in seeds]

        def random_like(real: torch.Tensor) -> list[torch.Tensor]:
            values = [torch.randn([WIDTH] * real.dim(), generator=random, device=CPU) for random in randoms]
            return [(value * LOUD**seed).to(real.device) for value, seed in zip(values, seeds, strict=True)]

        parameters = {real: [*map(nn.Parameter, random_like(real))] for real in real_parameters}
        trial = _trial_copy_with_state(optimizer, examples, parameters)
        vars(trial).update(attributes)
        _run_steps(trial, lambda: [*chain(*map(random_like, real_parameters))])
        if changed := [name for name, value in attributes.items() if vars(trial)[name] != value]:
            raise _HiddenState(f"its steps change the attribute {changed[0]!r}, which is not in its state_dict()")
        weights = [[of_kind[number].detach() for of_kind in parameters.values()] for number in range(len(seeds))]
        return weights, _shared_values(trial)

    try:
        together, settings = run_trial([0, 1])  # as one worker that has all parameters
        apart = [run_trial(seeds) for seeds in ([0], [1], [])]  # as two workers with half each, and one with none
    except Exception as error:
        return _describe(error)
    weights_apart = [weight for weights, _ in apart for weight in chain(*weights)]
    if not all(map(torch.equal, chain(*together), weights_apart, strict=True)):
        return "in a trial, parameters that were stepped apart got other weights than when they were stepped together"
    if any(settings != other for _, other in apart):
        return "in a trial, its groups or its shared state depended on which parameters it had stepped"
    return ""


def _describe(error: Exception) -> str:
    """Return the error of a failed trial as the reason why the optimizer's state can't be divided."""
    if isinstance(error, _HiddenState):
        return str(error)
    frame = traceback.extract_tb(error.__traceback__)[-1]
    return f"a trial on small parameters raised {type(error).__name__}: {error} ({frame.filename}:{frame.lineno})"


def step_apart(
    optimizer: torch.optim.Optimizer, group: Mapping[str, Any], parameter: nn.Parameter, state: dict[str, Any]
) -> dict[str, Any]:
    """Run one step of a copy of the optimizer on a foreign parameter, and return that parameter's new state.

    The step has the options of `group`, and begins with `state`. The optimizer isn't changed. This shows what state a
    parameter would get.
    """
    trial = _trial_copy(optimizer, [[parameter] if other is group else [] for other in optimizer.param_groups])
    vars(trial).update(_constants(optimizer))
    trial.state[parameter] = state
    # Bypass torch's wrapper, which would call the global step hooks.
    inspect.unwrap(type(trial).step, stop=lambda step: not getattr(step, "hooked", False))(trial)
    return trial.state[parameter]


def _shared_values(trial: torch.optim.Optimizer) -> str:
    """Return, as text, the optimizer's values that belong to no single parameter.

    A sum over all parameters shows here at once, but in the weights only much later.
    """
    groups = [{**group, "params": None} for group in trial.param_groups]
    state = {key: value for key, value in trial.state.items() if not isinstance(key, torch.Tensor)}
    numbers = {name: value for name, value in vars(trial).items() if isinstance(value, float | torch.Tensor)}
    return repr([groups, state, numbers])


def _examples(optimizer: torch.optim.Optimizer) -> list[list[nn.Parameter]]:
    """Return for each group one parameter of each kind that an optimizer may tell apart.

    Kinds differ in the number of dimensions, the dtype or the flags.
    """
    return [
        [
            *{
                (parameter.dim(), parameter.dtype, *_flags(optimizer, parameter).items()): parameter
                for parameter in group["params"]
            }.values()
        ]
        for group in optimizer.param_groups
    ]


def _flags(optimizer: torch.optim.Optimizer, parameter: nn.Parameter) -> dict[str, bool | str]:
    """Return the bools and strings in a parameter's state, such as `use_muon`, which say how to treat it."""
    return {name: value for name, value in optimizer.state.get(parameter, {}).items() if isinstance(value, bool | str)}


def _constants(optimizer: torch.optim.Optimizer) -> dict[str, Any]:
    """Return the optimizer's immutable attributes.

    A copy lacks them, and a trial can't change anything through them.
    """
    return {name: value for name, value in vars(optimizer).items() if is_immutable(value)}


def _trial_copy(optimizer: torch.optim.Optimizer, groups: Sequence[list[nn.Parameter]]) -> torch.optim.Optimizer:
    """Return a copy of the optimizer for a trial, without state or hooks, whose groups have these parameters."""
    trial = copy.copy(optimizer)
    trial.state = defaultdict(dict)
    trial._optimizer_step_pre_hooks = OrderedDict()
    trial._optimizer_step_post_hooks = OrderedDict()
    trial.param_groups = [
        {**{name: _cloned(value) for name, value in group.items()}, "params": parameters}
        for group, parameters in zip(optimizer.param_groups, groups, strict=True)
    ]
    return trial


def _cloned(value: Any) -> Any:
    return value.clone() if isinstance(value, torch.Tensor) else value


def _trial_copy_with_state(
    optimizer: torch.optim.Optimizer,
    examples: Sequence[Sequence[nn.Parameter]],
    parameters: Mapping[nn.Parameter, Sequence[nn.Parameter]],
) -> torch.optim.Optimizer:
    """Return a copy of the optimizer for a trial, with initial state and with small parameters.

    Args:
        examples: for each group, some of the real parameters; see `_examples`.
        parameters: for each example, the small parameters that take its place.
    """
    trial = _trial_copy(optimizer, [[small for real in group for small in parameters[real]] for group in examples])
    _construct_state(trial, optimizer, parameters)
    for real, small_parameters in parameters.items():
        for small in small_parameters:
            trial.state[small].update(_flags(optimizer, real))
    return trial


def _construct_state(
    trial: torch.optim.Optimizer, optimizer: torch.optim.Optimizer, parameters: Mapping[Any, Sequence[nn.Parameter]]
) -> None:
    """Give the `trial` copy of an optimizer the state that its class creates before the first step.

    If the class can't be constructed again, the state is modelled on the real optimizer's. `parameters` has, for each
    real parameter, the trial's parameters that take its place.
    """
    if not optimizer.state:
        return
    stored = vars(optimizer) | optimizer.defaults
    names = [*signature_of(type(optimizer)).parameters][1:]  # the first argument is the parameters
    groups = [{**group, "params": [*group["params"]]} for group in trial.param_groups]
    try:
        with torch.random.fork_rng(devices=[]):
            constructed = type(optimizer)(groups, **{name: stored[name] for name in names if name in stored})
    except Exception:  # it needs arguments that it doesn't store, or takes no groups
        shared = {key: value for key, value in optimizer.state.items() if not isinstance(key, torch.Tensor)}
        trial.state.update(copy.deepcopy(shared))
        for real, small_parameters in parameters.items():
            for small in small_parameters:
                trial.state[small] = copy_state(optimizer.state.get(real, {}), partial(_resized, real, small))
    else:
        trial.state.update(constructed.state)


def _resized(real: nn.Parameter, parameter: nn.Parameter, tensor: torch.Tensor) -> torch.Tensor:
    """Return a tensor of ones that stands for `tensor`, a state entry of the real parameter `real`, in a trial.

    Each size that `tensor` shares with `real` becomes the matching size of the trial's `parameter`.
    """
    sizes = {real.numel(): parameter.numel(), **dict(zip(real.shape, parameter.shape, strict=False)), 1: 1}
    shape = parameter.shape if tensor.shape == real.shape else [sizes.get(size, size) for size in tensor.shape]
    return torch.ones(shape, dtype=tensor.dtype, device=parameter.device if tensor.ndim else tensor.device)


def _run_steps(trial: torch.optim.Optimizer, gradients: Callable[[], list[torch.Tensor]]) -> None:
    """Step a trial optimizer three times at `TRIAL_RATE`; `gradients` returns new ones for all its parameters."""
    parameters = [parameter for group in trial.param_groups for parameter in group["params"]]
    for group in trial.param_groups:
        if isinstance(group.get("lr"), float):
            group["lr"] = TRIAL_RATE
    for _ in range(3):
        for parameter, gradient in zip(parameters, gradients(), strict=True):
            parameter.grad = gradient
        type(trial).step(trial)
