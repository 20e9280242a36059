"""Takes each step's options from the `param_groups` of a script's optimizer, and steps the scheduler of `schedule=`.

The groups and the scheduler are variables of the script, so they reach new workers and checkpoints like all others.
The *plan* is what a schedule gives if the script changes nothing; a copy of the scheduler finds it. It tells the rates
of later steps. It also sets the script's objects where variables can't: if a checkpoint or a new worker lacks them, or
if the run resumes with another schedule. A step's *body* is the script's code inside `with attempt:`.
"""

import copy
import os
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from operator import is_not
from types import SimpleNamespace
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler

from elaswave.core.identity import text_of
from elaswave.core.same_training import MACHINE_OPTIONS
from elaswave.engines.pipeline.handles.script_state import state_names
from elaswave.engines.pipeline.optimizer.scheduled_options import STEPS_KEPT, ScheduledOptions
from elaswave.engines.pipeline.optimizer.schedules import is_scheduler
from elaswave.errors import ConfigError
from elaswave.launch.command import Command, may_differ
from elaswave.state.zero.imitation import ATTRIBUTES, Imitator, attributes_of
from elaswave.state.zero.schema import Options, UpdateRule, options_of

JOB, SCRIPT = "job", "script"  # who steps a scheduler
STEPPED_TWICE = (
    "the script steps this scheduler in some steps only, but the job has stepped it in all others, as it was given as "
    "schedule=; leave out schedule=, and begin anew"
)
SCHEDULED = (
    "the script sets a rate that the schedule of job.shard or of the config replaces in each step; leave that schedule "
    "out, and step a scheduler of your own"
)
OTHER_GROUPS = "the script has added, removed or replaced a group or a parameter; give it all of them before job.shard"
SET_EARLIER = "make that change before job.shard, if need be with a tiny value in place of 0"


def scheduler_copier(scheduler: LRScheduler, optimizer: torch.optim.Optimizer) -> Callable[[Any], LRScheduler]:
    """Return a function that gives any optimizer a copy of the scheduler of `optimizer`."""
    if scheduler.optimizer is not optimizer:
        raise ConfigError("schedule", type(scheduler).__name__, "was made for another optimizer than the one given")
    placeholder = object()  # so that the copies don't include the model's parameters
    template = copy.deepcopy(scheduler, {id(optimizer): placeholder})
    return lambda optimizer: copy.deepcopy(template, {id(placeholder): optimizer})


class ScriptOptions:
    """The options of one optimizer of a script, step by step.

    Attributes:
        record: how far the optimizer and the scheduler have come; a variable, as they are.
    """

    def __init__(
        self,
        optimizer: torch.optim.Optimizer,
        rule: UpdateRule,
        schedule: ScheduledOptions | None,
        scheduler: LRScheduler | None,
        imitator: Imitator | None,
    ) -> None:
        """`rule` has the plan, which `schedule` finds; `scheduler` is the script's object of that schedule, if any.

        There is no `imitator` if the job has made the optimizer, by the script's function.
        """
        self._imitator = imitator
        self.optimizer = optimizer
        self._rule = rule
        self._schedule = schedule
        self.scheduler = scheduler
        self._first = options_of(optimizer)
        self._sizes = [len(group["params"]) for group in optimizer.param_groups]
        self._groups = list[dict[str, Any]]()  # with which the training has begun
        self._tried_kinds = {self._kinds()}
        self._made_with = tuple(frozendict({name: text_of(group[name]) for name in group}) for group in self._first)
        self._machine_options = [
            {name: plan[name] for name in plan.keys() & MACHINE_OPTIONS} for plan in rule.options(1)
        ]
        self._taken = dict[int, Options]()  # by step
        self._undone = list[tuple[int, str, Any]]()  # options that a resume has changed and its checkpoint set back
        self._counters = list[str]()  # names of the numbers that change when the scheduler is stepped
        if schedule is not None and scheduler is not None:
            before, after = (_numbers_of(schedule.scheduler_at(step)) for step in (1, min(2, schedule.steps)))
            self._counters = [name for name in after if after[name] != before.get(name)]
        self.record = SimpleNamespace(
            step=0,  # for which the groups were last prepared
            position=None,  # of the scheduler then
            plan=None,  # the identity of the schedule and its rates then; None if the script has set other rates
            made_with=None,
            stepped_by=None,
            last_step=0,  # the last one that has taken its options
            last_rates=(),
            has_left_plan=False,
        )
        vars(optimizer)["_opt_called"] = True  # or schedulers would warn that it is never stepped

    # -- before a step's body ----------------------------------------------------------------------------------

    def prepare(self, step: int, *, was_cut: bool = False) -> bool:
        """Bring the groups and the scheduler to `step`; return whether they had missed the step before it.

        With `was_cut`, a failure may have ended the last body early, and that isn't repeated.
        """
        record = self.record
        if record.step == step:
            return False
        self._taken.pop(step, None)  # a recovery has gone back
        self._check_groups()
        is_stale = record.step != step - 1
        if self._schedule is not None:
            has_other_plan = not is_stale and record.plan and record.plan != self._plan_of(record.step)
            if self.scheduler is None:
                self._check_scheduled_rates()
            if is_stale or has_other_plan or self.scheduler is None:
                self._follow_plan(step)
                record.made_with = None
            elif record.step:
                self._step_scheduler(was_cut=was_cut)
            record.position = self._position()
            plan = self._plan_of(step)
            record.plan = plan if _rates(self.optimizer.param_groups) == plan[1] else None
        if record.made_with not in (None, self._made_with):
            self._undone = [*self._undone_changes(record.made_with)]
        record.step, record.made_with = step, self._made_with
        return is_stale

    def finish(self, step: int) -> None:
        """Step the scheduler after the training's last step, too, unless its schedule ends there."""
        if self.scheduler is not None and self.record.step == step > 0:
            self.record.step += 1
            self._step_scheduler(is_last=True)

    def _plan_of(self, step: int) -> tuple[str, tuple[float, ...]]:
        """Return the schedule's identity and its rates in a step, by which a changed schedule is recognised."""
        assert self._schedule is not None
        return self._schedule.beginning, _rates(self._rule.options(step))

    def _position(self) -> tuple[float | None, ...]:
        """Return numbers that change when the scheduler is stepped: its counters, or else the learning rates."""
        numbers = _numbers_of(self.scheduler)
        return tuple(map(numbers.get, self._counters)) or _rates(self.optimizer.param_groups)

    def _step_scheduler(self, *, was_cut: bool = False, is_last: bool = False) -> None:
        """Step the script's scheduler, unless the script does so itself, as its first step shows."""
        record = self.record
        assert self.scheduler is not None
        has_moved = self._position() != record.position
        if record.stepped_by is None and (has_moved or not was_cut):
            record.stepped_by = SCRIPT if has_moved else JOB
        if has_moved and record.stepped_by == JOB:
            raise ConfigError("schedule", type(self.scheduler).__name__, STEPPED_TWICE)
        if not has_moved and (record.stepped_by == JOB or was_cut):
            with suppress(*[Exception] * is_last):  # a schedule may end with the last step
                self.scheduler.step()

    def _check_scheduled_rates(self) -> None:
        """Raise ConfigError if the script has changed a rate that the plan is about to replace."""
        rates = _rates(self.optimizer.param_groups)
        if self.record.plan and rates != self.record.plan[1] and "lr" not in self._rule.schema.group_scalars:
            raise ConfigError("param_groups", f"lr = {rates}", SCHEDULED)

    def _follow_plan(self, step: int) -> None:
        """Set the script's scheduler, and the options that it changes, to what the schedule has for `step`."""
        plans = self._rule.options(step)
        earlier = self._rule.options(self.record.step) if self.record.step == step - 1 > 0 else plans
        for group, first, plan, before in zip(self.optimizer.param_groups, self._first, plans, earlier, strict=False):
            changed = {"lr", *_changed(first, plan), *_changed(before, plan)}.difference(MACHINE_OPTIONS)
            group.update((name, copy.deepcopy(plan[name])) for name in plan if name in changed)
        if self._schedule is not None and self.scheduler is not None:
            self._schedule.set_scheduler(self.scheduler, step)

    def _undone_changes(self, made_with: tuple[Mapping[str, str], ...]) -> Iterator[tuple[int, str, Any]]:
        """Yield (group, name, value) for each option that a resumed script has changed and the checkpoint set back."""
        for number, (group, earlier) in enumerate(zip(self.optimizer.param_groups, made_with, strict=False)):
            for name in _changed(self._first[number], group):
                if earlier.get(name) != self._made_with[number].get(name):
                    yield number, name, copy.deepcopy(group[name])

    # -- at the step -------------------------------------------------------------------------------------------

    def take(self, step: int) -> str:
        """Record the present options as those of `step`; return their changes as text, for workers to compare.

        Raises ConfigError if the job can't follow them.
        """
        self._check_groups()
        self._check_undone()
        options = self._present()
        if (kinds := self._kinds()) not in self._tried_kinds:
            self._try_out(options)
            self._tried_kinds.add(kinds)
        self._taken[step] = options
        self._taken.pop(step - STEPS_KEPT, None)
        changes = [
            {name: group[name] for name in _changed(first, group) if name in first and name not in MACHINE_OPTIONS}
            for first, group in zip(self._first, options, strict=True)
        ]
        self.record.last_step = step
        if (rates := _rates(options)) != self.record.last_rates:  # a new object would cost each scan of the variables
            self.record.last_rates = rates
        self.record.has_left_plan |= rates != _rates(self._rule.options(step))
        return text_of(changes)

    def _check_undone(self) -> None:
        """Raise ConfigError if an option that a resume has changed still has the checkpoint's value."""
        undone, self._undone = self._undone, []
        for number, name, value in undone:
            if not (
                _changed(self.optimizer.param_groups[number], {name: value}) or may_differ("optimizer", os.environ)
            ):
                why = (
                    f"the checkpoint has {text_of(value)} here, which would undo that change. Make it in the loop, in "
                    f"optimizer.param_groups. To go on all the same: {Command.of_this_job().allowing('optimizer')}"
                )
                raise ConfigError(f"param_groups.{number}.{name}", self._first[number].get(name), why)

    def _check_groups(self) -> None:
        """Raise ConfigError if a group or a parameter was added or removed, or a group replaced in the training."""
        groups = self.optimizer.param_groups
        self._groups = self._groups or [*groups]  # loading a state before the training replaces them
        if [len(group["params"]) for group in groups] != self._sizes or any(
            map(is_not, groups, self._groups, strict=True)
        ):
            raise ConfigError("param_groups", len(groups), OTHER_GROUPS)

    def _kinds(self) -> tuple[object, ...]:
        """Return the `_kind_of` each option and attribute; a new combination may make the optimizer step otherwise."""
        attributes = attributes_of(self.optimizer) if self._imitator else {}
        groups = zip(self.optimizer.param_groups, self._first, strict=False)
        return *map(_kind_of, attributes.values()), *(
            _kind_of(own.get(name)) for own, first in groups for name in first
        )

    def _try_out(self, options: Options) -> None:
        """Raise ConfigError if these options make the optimizer keep new state, or cease to be elementwise."""
        rule = self._rule
        for number, (names, first) in enumerate(zip(state_names(rule, options), state_names(rule), strict=True)):
            if new := sorted(names - first):
                why = f"the optimizer keeps {new[0]!r} only since the script has changed it; {SET_EARLIER}"
                raise ConfigError("param_groups", number, why)
            if self._imitator and number not in rule.groups.whole and not self._imitator.agrees_with_flat(number):
                why = (
                    f"the optimizer tells this group's parameters apart since the script has changed it; {SET_EARLIER}"
                )
                raise ConfigError("param_groups", number, why)

    def _present(self) -> Options:
        """Return a copy of the options that the script's optimizer has now."""
        present = zip(options_of(self.optimizer), self._machine_options, strict=False)
        first, *others = ({**group, **kept} for group, kept in present)
        if self._imitator and (attributes := self._imitator.changed_attributes()):
            first[ATTRIBUTES] = attributes
        return first, *others

    def at(self, step: int) -> Options:
        """Return a step's options: as `take` recorded them, or else the script's present ones, or the schedule's."""
        record = self.record
        last_step, last_rates = record.last_step, record.last_rates
        if step in self._taken:
            return self._taken[step]
        if step == last_step > 0:  # another process has made it
            return tuple({**group, "lr": rate} for group, rate in zip(self._present(), last_rates, strict=True))
        if step < last_step and record.has_left_plan:
            why = f"the script has set the rates itself, and only those of the last {STEPS_KEPT} steps here are kept"
            raise ConfigError("lr", f"step {step}", why)
        is_present = step == record.step or (step > last_step and self._schedule is None)
        return self._present() if is_present and record.step else self._rule.options(step)


def _kind_of(value: Any) -> object:
    """Reduce a value to what may select a code path in an optimizer: a text, a length, zero or not, or its type."""
    if isinstance(value, str | list | tuple | set | dict):
        return value if isinstance(value, str) else len(value)
    return bool(value) if isinstance(value, int | float) else type(value)


def _rates(groups: Options | list[dict[str, Any]]) -> tuple[float, ...]:
    return tuple(float(group.get("lr") or 0.0) for group in groups)


def _changed(before: Mapping[str, Any], now: Mapping[str, Any]) -> list[str]:
    """Return the names of a group's options that have other values than `before`, to the last bit."""

    def exact(value: Any) -> str:
        return repr(value.tolist() if hasattr(value, "tolist") else value)

    others = (name for name in now if name != "params" and now[name] is not before.get(name))
    return [name for name in others if exact(now[name]) != exact(before.get(name))]


def _numbers_of(scheduler: object) -> dict[str, float]:
    """Return the numbers among the attributes of a scheduler, and of the schedulers in it, by path."""
    numbers = dict[str, float]()
    for name, value in getattr(scheduler, "__dict__", {}).items():
        if isinstance(value, int | float):
            numbers[name] = value
        elif is_scheduler(inner := value[0] if value.__class__ in (list, tuple) and value else value):
            numbers |= {f"{name}.{path}": number for path, number in _numbers_of(inner).items()}
    return numbers
