"""Shows the sharded state in the `state` of a script's optimizers, and starts a job from the state that they have.

A parameter's state is gathered when the script reads it, and kept until the next step. The shards can't take what the
script writes there during the training, so that is refused.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, MutableMapping, Sequence
from itertools import zip_longest
from typing import Any, NoReturn

import torch
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from elaswave.base.grouping import grouped
from elaswave.base.ranges import Range, intersect
from elaswave.base.tensor_blocks import Scalars
from elaswave.communicator.reports import gather_json
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.errors import ConfigError
from elaswave.state.numerics.digests import digest_of_all
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import FRESH, MASTER, Options, UpdateRule, eagerly, group_marks, hash_of, tiny_optimizer
from elaswave.state.zero.skipping import lagging_scalars
from elaswave.state.zero.stepper import Stepper, runs_in_shard

State = dict[str, Any]  # of one parameter
WRITTEN = (
    "the script changes its optimizer's state during the training, which is spread over the workers then; load or set "
    "it before job.attempts(), or resume with checkpoint.resume"
)
OWN_STEP = (
    "the script steps it with gradients of its own, beside the job; add that term to the loss of job.pipeline, and "
    "call step() of the handle that job.shard returns"
)
HOOKED = "has hooks on its steps, but steps are made on parts of the weights here; use callbacks of the job"


def state_names(rule: UpdateRule, options: Options = ()) -> list[set[str]]:
    """Return the names in the state that each group of a rule's optimizer keeps for a parameter, with these options."""
    optimizer = tiny_optimizer(rule.make, rule.groups)
    for group, given in zip_longest(optimizer.param_groups, options, fillvalue={}):
        group.update(given)
        for dummy in group["params"]:
            dummy.grad = torch.zeros_like(dummy)
    with eagerly():
        optimizer.step()
    return [{name for each in group["params"] for name in optimizer.state[each]} for group in optimizer.param_groups]


class ScriptState:
    """The state of all optimizers of a script.

    Args:
        names: the name of the weight that each of their parameters is, if it is trained.
    """

    def __init__(
        self, engine: PipelineEngine, rule: UpdateRule, optimizers: Sequence[Optimizer], names: Mapping[Any, str]
    ) -> None:
        self._engine = engine
        self._rule = rule
        self._optimizers = optimizers
        self._names = names
        layers = engine.parts.layers
        self._indices = {weight.name: index for index, weight in enumerate(layers.whole.parameter_table.parameters)}
        self._weight_shards = grouped((weight.name, weight) for weight in layers.parameter_table.parameters)
        self._kept = state_names(rule)
        self._views = list[StateView]()
        self._given = dict[Any, State]()  # what the optimizers had when the loop began, until a step is committed
        self._hooks = list[RemovableHandle]()
        self._real_groups = list[dict[str, Any]]()
        self._read = dict[Any, tuple[State, object]]()  # by parameter: its state after `_step`, and a digest of that
        self._step = -1
        self.check()

    def _place_of(self, name: str) -> tuple[Range, int, Mapping[str, str]]:
        """Return a weight's first flat range, its parameter group, and for each state the shard's tensor's name."""
        span = self._weight_shards[name][0].start, self._weight_shards[name][0].stop
        rule = self._rule
        number = rule.groups.number_of(span)
        kinds = (
            rule.group_schemas[number].stored_as if rule.group_schemas else {kind: kind for kind in rule.schema.kinds}
        )
        return span, rule.optimizer_groups.get(number, -1), {name: kinds[name] for name in kinds if name != MASTER}

    # -- before the training -----------------------------------------------------------------------------------

    def put_into(self, shard: ShardedOptimizer) -> None:
        """Give a new job's shard the state that the optimizers have, if any. Collective."""
        states = {name: self._given[key] for key, name in self._names.items() if self._given.get(key)}
        digests = gather_json(self._engine.member.world(), hash_of([*map(_digest, states.values())]))
        if len(set(digests)) > 1:
            raise ConfigError("optimizer", "state", "differs between the workers; load the same one on each of them")
        if not states:
            return
        slot = shard.state(0)
        scalars = {FRESH: False, **group_marks(self._rule.groups)}
        lagging = dict[Range, Scalars]()  # weights without state, or whose counters differ from their group's
        for name in self._names.values():
            _, group, kinds = self._place_of(name)
            state = states.get(name, {})
            counts = self._rule.schemas_by_index.get(group, self._rule.schema).scalars
            own = {key: _number(state[key], dtype) for key, dtype in counts.items() if key in state}
            if unknown := [key for key in state.keys() - kinds - counts.keys() if state[key] is not None]:
                raise ConfigError("optimizer", f"state {unknown[0]!r} of {name}", "its steps keep no such state")
            of_group = {key: scalars.setdefault(f"{group}.{key}", own.get(key, 0)) for key in counts}
            for weight in self._weight_shards[name]:
                if not state or own != of_group:
                    lagging[weight.start, weight.stop] = {FRESH: not state, **own}
                for key in [key for key in kinds if state.get(key) is not None]:
                    values = (state[key] if weight.part is None else weight.part.view_in(state[key])).flatten()
                    for first, last in intersect(shard.ranges, [(weight.start, weight.stop)]):
                        (run,) = runs_in_shard(shard.ranges, [(first, last)])
                        slot.tensors[kinds[key]][slice(*run)] = values[first - weight.start : last - weight.start]
        shard.adopt(0, {**scalars, **lagging_scalars(dict(sorted(lagging.items())))})

    # -- during the training -----------------------------------------------------------------------------------

    def begin(self) -> None:
        """Replace each optimizer's `state` by a `StateView`, and hook its step and loading, when the loop begins."""
        for optimizer in () if self._views else self._optimizers:
            self._given |= optimizer.state.items()
            keys = [key for group in optimizer.param_groups for key in group["params"] if key in self._names]
            self._views.append(StateView(self, keys))
            vars(optimizer)["state"] = self._views[-1]
            self._hooks += [
                optimizer.register_step_pre_hook(self._before_own_step),
                optimizer.register_step_post_hook(self._after_own_step),
                optimizer.register_load_state_dict_pre_hook(refuse_write),
            ]

    def finish(self) -> None:
        """Let the script use its optimizers as plain ones; their state is still gathered only if it is read."""
        self._given = {}
        while self._hooks:
            self._hooks.pop().remove()

    @property
    def is_training(self) -> bool:
        return bool(self._hooks)

    def check(self) -> None:
        """Raise ConfigError if the script has changed the state, or added a hook, before a step; drop what it read."""
        for optimizer in self._optimizers:
            hooks = {*optimizer._optimizer_step_pre_hooks, *optimizer._optimizer_step_post_hooks}
            if hooks - {handle.id for handle in self._hooks}:
                raise ConfigError("optimizer", type(optimizer).__name__, HOOKED)
        is_replaced = any(own.state is not view for own, view in zip(self._optimizers, self._views, strict=False))
        if is_replaced or any(_digest(state) != digest for state, digest in self._read.values()):
            refuse_write()
        self._read = {}
        if self._engine.member.has_committed_step:
            self._given = {}

    def _before_own_step(self, optimizer: Optimizer, *_: object) -> None:
        """Make the script's own `optimizer.step()` a no-op by hiding the parameters; refuse real gradients."""
        gradients = (each.grad for group in optimizer.param_groups for each in group["params"])
        if any(type(gradient) is torch.Tensor and gradient.any() for gradient in gradients):
            raise ConfigError("optimizer", type(optimizer).__name__, OWN_STEP)
        self._real_groups = optimizer.param_groups
        optimizer.param_groups = [{**group, "params": []} for group in self._real_groups]

    def _after_own_step(self, optimizer: Optimizer, *_: object) -> None:
        optimizer.param_groups = self._real_groups

    def show_counters(self) -> None:
        """Copy the counters that an optimizer keeps in its `param_groups` from the shard into the script's groups."""
        if self._rule.schema.group_scalars:
            self._engine.migration.await_shard()  # a recovery moves parts of the state in the background
            scalars = self._engine.shards.optimizer.host_slot()[0].scalars
            for index, group in enumerate(group for optimizer in self._optimizers for group in optimizer.param_groups):
                keys = {name: f"{index}.group.{name}" for name in self._rule.schema.group_scalars}
                group.update((name, scalars[key]) for name, key in keys.items() if key in scalars)

    def read(self, keys: Sequence[Any]) -> dict[Any, State]:
        """Return the state of these parameters after the last step; it is empty for one that was never stepped."""
        member = self._engine.member
        if not self._engine.state.has_layout and member.step == 0:
            return {key: self._given.setdefault(key, {}) for key in keys}
        if self._step != member.step:
            self._read, self._step = {}, member.step
        if lacking := [key for key in keys if key not in self._read]:
            # After the loop, the others may leave once they have answered.
            self._gather(lacking if len(lacking) == 1 and self.is_training else [*self._names])
        return {key: self._read[key][0] for key in keys}

    def _gather(self, keys: Sequence[Any]) -> None:
        """Fetch the state of one parameter, or of all, from the shards."""
        member = self._engine.member
        rule = self._rule
        only = self._indices[self._names[keys[0]]] if len(keys) == 1 else None
        kinds = [kind for kind in rule.schema.kinds if kind != MASTER]
        tensors = member.body.gather(kinds, only) if kinds else {}
        self._engine.migration.await_shard()
        cohorts, _ = Stepper(rule, ()).cohorts(self._engine.shards.optimizer.state(member.step).scalars, ())
        for key in (key for key in keys if key not in self._read):
            span, group, stored_as = self._place_of(self._names[key])
            scalars = next((cohort.scalars for cohort in cohorts if intersect(cohort.ranges, [span])), {FRESH: True})
            state = State()
            if not scalars[FRESH]:
                for name, dtype in rule.schemas_by_index.get(group, rule.schema).scalars.items():
                    if (stored := f"{group}.{name}") in scalars:
                        state[name] = scalars[stored] if dtype is None else torch.tensor(scalars[stored], dtype=dtype)
                index = 0 if only is not None else self._indices[self._names[key]]
                state |= {name: tensors[kind][index] for name, kind in stored_as.items() if name in self._kept[group]}
            self._read[key] = state, _digest(state)


class StateView(MutableMapping[Any, State]):
    """The `state` of a script's optimizer, by parameter. A copy of it is the `defaultdict` that torch has there."""

    def __init__(self, source: ScriptState, keys: Sequence[Any]) -> None:
        self._source = source
        self._keys = dict.fromkeys(keys)  # of the parameters whose state is in the shards
        self._own = defaultdict[Any, State](dict)  # of all others

    def _all(self) -> dict[Any, State]:
        return {key: state for key, state in (self._source.read([*self._keys]) | self._own).items() if state}

    def __getitem__(self, key: Any) -> State:
        return self._source.read([key])[key] if key in self._keys else self._own[key]

    def __contains__(self, key: object) -> bool:
        return bool(self[key])

    def get(self, key: Any, default: Any = None) -> Any:  # type: ignore[override]
        return self[key] or default

    def __iter__(self) -> Iterator[Any]:
        return iter(self._all())

    def __len__(self) -> int:
        return len(self._all())

    def __setitem__(self, key: Any, state: State) -> None:
        if key in self._keys and self._source.is_training:
            refuse_write()
        self._keys.pop(key, None)
        self._own[key] = state

    def __delitem__(self, key: Any) -> None:
        self[key] = {}

    def clear(self) -> None:
        for key in (*self._keys, *self._own):
            del self[key]

    def __reduce__(self) -> str | tuple[Any, ...]:
        return defaultdict(dict, self._all()).__reduce__()

    def __repr__(self) -> str:
        return f"StateView(of {len(self._keys)} parameters)"


def refuse_write(*_: object) -> NoReturn:
    raise ConfigError("optimizer", "state", WRITTEN)


def _number(value: Any, dtype: torch.dtype | None) -> Any:
    """Return a scalar of a state as the shards keep it."""
    return value if dtype is None else torch.as_tensor(value, dtype=dtype).item()


def _digest(state: State) -> object:
    """Return a value that changes whenever a parameter's state does."""
    tensors = {name: value.detach().cpu().flatten() for name, value in state.items() if isinstance(value, torch.Tensor)}
    return digest_of_all(tensors), sorted((name, repr(state[name])) for name in state.keys() - tensors.keys())
