"""Makes optimizers like a script's own, which see what that one knows its parameters by.

An optimizer may know a parameter by its entry in a list of the group, such as `param_names`, by an attribute, or by its
identity. Flat parts of a shard have none of these. So a trial with noise finds the groups in which that matters. Their
weights are stepped whole, each in the script's own `Parameter`, which has the job's values for that moment.
"""

import copy
import math
import weakref
from collections.abc import Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import islice
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer

from elaswave.base.device import is_lack_of_memory
from elaswave.base.foreign_code import signature_of
from elaswave.errors import ConfigError
from elaswave.state.zero.schema import (
    TRIAL_RATE,
    MakeOptimizer,
    Options,
    eagerly,
    options_of,
    refuse,
    trial_shape,
    with_options,
)

PLACE = "place_in_group"  # attribute of a parameter that is stepped as the script's one with this index in its group
ATTRIBUTES = "attributes of the optimizer"  # an option of the first group: those that the script has changed
TRIAL_STEPS = 2
TRIAL_LENGTH = 12  # of a small weight's last two dimensions
TRIAL_ELEMENTS = 1 << 22  # of the weights of a group that are also tried in their real shapes

Group = dict[str, Any]
Shapes = Mapping[int, Sequence[int]]  # by the index of a parameter in its group
OF_TORCH = frozenset({*vars(Optimizer([torch.zeros(1)], {})), "_opt_called", "step"})


def attributes_of(optimizer: Optimizer) -> dict[str, Any]:
    """Return an optimizer's own attributes, without those that torch or a scheduler has added."""
    return {name: value for name, value in vars(optimizer).items() if name not in OF_TORCH}


class Imitator:
    """Is called with parameter groups that have all options, and returns an optimizer like the script's.

    Args:
        trained: for each group of the script's optimizer, the indices of the parameters that the job trains.
    """

    def __init__(self, optimizer: Optimizer, trained: Sequence[Sequence[int]]) -> None:
        """Note how the optimizer was made, and find the groups in which it can only step parameters that it knows."""
        self._kind = type(optimizer)
        self.__name__ = self._kind.__name__
        self._optimizer = optimizer
        self._trained = trained
        self._originals = [[*group["params"]] for group in optimizer.param_groups]
        self._defaults = copy.deepcopy(optimizer.defaults)
        self._attributes = attributes_of(optimizer)
        stored = {**self._attributes, **self._defaults}
        self._arguments = {name: stored[name] for name in [*signature_of(self._kind).parameters][1:] if name in stored}
        self._lists = [_lists_in(group, self._defaults) for group in optimizer.param_groups]
        self._lenders = [self._find_lender(number) for number in range(len(trained))]

    def __call__(self, groups: list[Group]) -> Optimizer:
        imitation = self._make(groups, has_originals=False)
        vars(imitation)["step"] = partial(self._step, weakref.ref(imitation))  # a cycle would keep a block's memory
        return imitation

    def _make(self, groups: list[Group], *, has_originals: bool) -> Optimizer:
        """Make an optimizer of the script's class, with the attributes of the script's as far as they suit `groups`."""
        try:
            optimizer = self._kind(groups, **self._arguments)
        except Exception:  # it needs an argument that it doesn't store, or refuses these groups
            optimizer = self._kind.__new__(self._kind)
            Optimizer.__init__(optimizer, groups, self._defaults)
        made_for_groups = Optimizer if has_originals else (Optimizer, nn.Parameter)
        for name, value in (self._attributes | groups[0].get(ATTRIBUTES, {})).items():
            if not (hasattr(optimizer, name) and _holds(value, made_for_groups)):
                if _holds(value, Optimizer):
                    why = f"it keeps another optimizer in its attribute {name!r}"
                    raise refuse(self._optimizer, why, "hand over a function that makes both: `lambda groups: ...`")
                setattr(optimizer, name, copy.copy(value))
        return optimizer

    def changed_attributes(self) -> dict[str, Any]:
        """Return the attributes that the script has set on its optimizer since this was made."""
        present = attributes_of(self._optimizer)
        return {name: value for name, value in present.items() if value is not self._attributes.get(name, self)}

    # -- a step of the job -------------------------------------------------------------------------------------

    def _step(self, reference: weakref.ref[Optimizer]) -> None:
        """Step an imitation's parameters: those that stand for one of the script's each alone, the others together."""
        imitation = reference()
        assert imitation is not None
        groups = imitation.param_groups
        vars(imitation).update(groups[0].get(ATTRIBUTES, {}))
        before = [dict(group) for group in groups]
        results = dict[int, Group]()
        for number, group in enumerate(groups):
            places = [(each, vars(each).get(PLACE, self._lenders[number])) for each in group["params"]]
            for parameter, place in places:
                if place is not None:
                    results[number] = self._step_as(number, place, parameter, imitation.state[parameter], before)
            unknown = [parameter for parameter, place in places if place is None]
            group.update(self._with(number, group, unknown, [0] * len(unknown)))
        if any(group["params"] for group in groups):
            self._kind.step(imitation)
        for number, group in enumerate(groups):
            group.update(results.get(number, {}))
            group.update((name, before[number][name]) for name in ("params", *self._lists[number]))

    def _step_as(
        self, number: int, place: int, parameter: nn.Parameter, state: dict[str, Any], groups: Sequence[Group]
    ) -> Group:
        """Step a parameter and its state as the script's one at a place in a group; return that group afterwards."""
        original = self._originals[number][place]
        with _borrowed([original], [parameter.data]):
            own = self._make(self._only(number, groups, [original], [place]), has_originals=True)
            own.state[original].update(state)
            original.grad = parameter.grad
            own.step()
            parameter.data = original.data
        state.update(own.state[original])
        return own.param_groups[number]

    def _with(self, number: int, group: Mapping[str, Any], parameters: Sequence[Any], places: Sequence[int]) -> Group:
        """Return a copy of a group with other parameters, and with the entries of these places in its lists."""
        lists = {name: [group[name][place] for place in places] for name in self._lists[number]}
        return {**group, **lists, "params": [*parameters]}

    def _only(
        self, number: int, groups: Iterable[Any], parameters: Sequence[Any], places: Sequence[int]
    ) -> list[Group]:
        """Return copies of the groups, of which only one has parameters."""
        return [
            self._with(each, group, *((parameters, places) if each == number else ((), ())))
            for each, group in enumerate(groups)
        ]

    # -- trials with noise -------------------------------------------------------------------------------------

    def whole_groups(self) -> set[int]:
        return {number for number in range(len(self._trained)) if not self._is_flat(number)}

    def check_unsharded_steps(self, whole: Iterable[int]) -> None:
        """Raise ConfigError if the weights of these groups, each stepped alone, don't get the optimizer's own step."""
        for number in whole:
            shapes = self._small_shapes(number)
            own = self._own_result(number, shapes) if shapes else None
            ours = None if own is None else self._our_result(number, shapes, is_flat=False)
            if own is not None and (ours is None or not torch.allclose(ours, own, 1e-5, 1e-5, equal_nan=True)):
                raise refuse(self._optimizer, "the step of a weight depends on other weights, or on random numbers")

    def _is_flat(self, number: int) -> bool:
        """Return whether flat parts get the step of a group's parameters, which are tried small and in real shapes."""
        if self._lenders[number] is not None or self._lists[number] - {"param_names"}:
            return False  # the entries of a list may begin alike, and differ later
        kinds = {tuple(self._originals[number][place].shape): place for place in self._trained[number]}
        real = dict[int, Sequence[int]]()
        for shape in sorted(kinds, key=math.prod):
            if sum(map(math.prod, (shape, *real.values()))) <= TRIAL_ELEMENTS:
                real[kinds[shape]] = shape
        return self.agrees_with_flat(number) and self.agrees_with_flat(number, real)

    def agrees_with_flat(self, number: int, real: Shapes = frozendict()) -> bool:
        """Return whether a group's parameters, small but for the `real` shapes, get the steps of flat parts."""
        if not (shapes := {**self._small_shapes(number), **real}):
            return True
        ours = self._our_result(number, shapes, is_flat=True)
        own = None if ours is None else self._own_result(number, shapes)
        return own is not None and ours is not None and torch.allclose(ours, own, 0, 0, equal_nan=True)

    def _small_shapes(self, number: int) -> Shapes:
        return {place: _small_shape(self._originals[number][place].dim()) for place in self._trained[number]}

    def _own_result(self, number: int, shapes: Shapes) -> torch.Tensor | None:
        """Return the weights after the optimizer's own steps with noise, on the script's parameters of a group."""
        originals = self._originals[number]
        values, *gradients = _noise(shapes.values())
        by_place = dict(zip(shapes, values, strict=True))
        with _borrowed(originals, [by_place.get(place, torch.zeros(1)) for place in range(len(originals))]):
            groups = self._only(number, self._trial_options(), (), ())
            groups[number] = {**self._trial_options()[number], "params": originals}
            make = partial(self._make, groups, has_originals=True)
            return _result(make, [originals[place] for place in shapes], gradients)

    def _our_result(self, number: int, shapes: Shapes, *, is_flat: bool) -> torch.Tensor | None:
        """Return the weights after the job's steps with the same noise: in flat parts, or as the script's weights."""
        noise = _noise(shapes.values())
        values, *gradients = [[each.flatten() for each in row] for row in noise] if is_flat else noise
        parameters = [*map(nn.Parameter, values)]
        for parameter, place in () if is_flat else zip(parameters, shapes, strict=True):
            vars(parameter)[PLACE] = place
        return _result(partial(self, self._groups_for(number, parameters)), parameters, gradients)

    def _find_lender(self, number: int) -> int | None:
        """Return the place of a parameter as which a group's dummies can be stepped; None if they need none."""
        all_dims = {max(1, self._originals[number][place].dim()) for place in self._trained[number]}
        shapes = [shape for dims in all_dims for shape in ((1,) * dims, tuple(n + 1 for n in trial_shape(dims)))]
        for place in (None, *self._trained[number]):
            self._lenders = [place] * len(self._trained)
            values, gradients, *_ = _noise(shapes)
            dummies = [*map(nn.Parameter, values)]
            if (
                not dummies
                or _result(partial(self, self._groups_for(number, dummies)), dummies, [gradients]) is not None
            ):
                return place
        return None

    def _groups_for(self, number: int, parameters: list[nn.Parameter]) -> list[Group]:
        return [{**group, "params": parameters * (each == number)} for each, group in enumerate(self._trial_options())]

    def _trial_options(self) -> Options:
        """Return the script's present options, with rates at which updates show, and without fused kernels."""
        groups = [dict(group) for group in options_of(self._optimizer)]
        for group in groups:
            group.update({} if group.get("lr") is None else {"lr": max(group["lr"], TRIAL_RATE)})
            group.update({"fused": False} if group.get("fused") else {})
        groups[0][ATTRIBUTES] = self.changed_attributes()
        return tuple(groups)


def check_function(make: MakeOptimizer, options: Options, originals: Sequence[Sequence[nn.Parameter]]) -> None:
    """Raise ConfigError if a function's optimizer would step the script's parameters otherwise than the job's own.

    `originals` has the script's parameters of each group, and `options` its options.
    """
    listed = [parameter for group in originals for parameter in group]

    def result_on(parameters: Sequence[nn.Parameter]) -> torch.Tensor | None:
        values, *gradients = _noise([_small_shape(parameter.dim()) for parameter in listed])
        remaining = iter(parameters)
        groups = with_options([[*islice(remaining, len(group))] for group in originals], options)
        with _borrowed(parameters, values):
            return _result(partial(make, groups), parameters, gradients)

    ours = result_on([nn.Parameter(torch.zeros(1)) for _ in listed]) if listed else None
    if ours is not None and ((own := result_on(listed)) is None or not torch.allclose(ours, own, 0, 0, equal_nan=True)):
        why = "makes an optimizer that knows the script's parameters, but gets others; hand over the optimizer itself"
        raise ConfigError("job.shard", "a function", why)


def _small_shape(dims: int) -> tuple[int, ...]:
    return *[2] * (dims - 2), *[TRIAL_LENGTH] * min(dims, 2)


def _lists_in(group: Mapping[str, Any], defaults: Mapping[str, Any]) -> set[str]:
    """Return the names of a group's lists with an entry for each parameter; `betas` is none, as its default shows."""
    lists = {
        name for name in group if isinstance(group[name], list | tuple) and len(group[name]) == len(group["params"])
    }
    return {name for name in lists - {"params"} if not isinstance(defaults.get(name), list | tuple)}


def _holds(value: object, kinds: type | tuple[type, ...]) -> bool:
    """Return whether a value is of some kinds, or is a container that has such a one at any depth."""
    if isinstance(value, Mapping):
        return _holds([*value.keys(), *value.values()], kinds)
    return isinstance(value, kinds) or (isinstance(value, list | tuple | set) and any(_holds(x, kinds) for x in value))


@contextmanager
def _borrowed(parameters: Sequence[nn.Parameter], values: Sequence[torch.Tensor]) -> Generator[None]:
    """Give parameters of the script other values, on any device, and no gradients within this context.

    Only the Python objects are borrowed: their own tensors, with versions and gradients, are set aside.
    """
    pairs = {
        id(each): (each, nn.Parameter(data, each.requires_grad)) for each, data in zip(parameters, values, strict=True)
    }
    for pair in pairs.values():
        torch._C._swap_tensor_impl(*pair)
    try:
        yield
    finally:
        for pair in pairs.values():
            torch._C._swap_tensor_impl(*pair)


def _noise(shapes: Iterable[Sequence[int]]) -> list[list[torch.Tensor]]:
    """Return values of these shapes, and then their gradients in each step of a trial; always the same ones."""
    draw = partial(torch.randn, dtype=torch.float32, device="cpu", generator=torch.Generator().manual_seed(0))
    return [[draw(shape) for shape in shapes] for _ in range(1 + TRIAL_STEPS)]


def _result(
    make: partial[Optimizer], parameters: Sequence[nn.Parameter], gradients: Iterable[Sequence[torch.Tensor]]
) -> torch.Tensor | None:
    """Return all values of the parameters after a step with each set of gradients; None if the optimizer fails."""
    try:
        with eagerly():
            optimizer = make()
            for of_step in gradients:
                for parameter, gradient in zip(parameters, of_step, strict=True):
                    parameter.grad = gradient
                optimizer.step()
    except Exception as error:
        if is_lack_of_memory(error):
            raise
        return None
    return torch.cat([parameter.detach().flatten() for parameter in parameters])
