"""Lets the job follow the optimizers of a script, which it never steps themselves. A config's job doesn't load this.

Read next:
- `script_options` takes each step's options from them, and steps their schedulers.
- `script_state` shows the sharded state in them.
- `state.zero.imitation` makes the optimizers that the job steps in their place.
"""

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import torch
from torch.optim import Optimizer

from elaswave.base.grouping import grouped
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles.attempt import Attempt
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.engines.pipeline.handles.script_options import ScriptOptions, scheduler_copier
from elaswave.engines.pipeline.handles.script_state import ScriptState
from elaswave.engines.pipeline.optimizer.scheduled_options import ScheduledOptions
from elaswave.engines.pipeline.optimizer.schedules import is_scheduler
from elaswave.errors import ConfigError
from elaswave.state.zero.combined import combined
from elaswave.state.zero.imitation import PLACE, Imitator, check_function
from elaswave.state.zero.schema import (
    Groups,
    MakeOptimizer,
    UpdateRule,
    hash_of,
    make_groups,
    options_of,
    tiny_optimizer,
)

FindRule = Callable[[MakeOptimizer, Groups, Any, set[int] | None], UpdateRule]


class ScriptOptimizers:
    """The optimizers that a script has given to `job.shard`, or the one that its function makes."""

    state: ScriptState

    def __init__(
        self, engine: PipelineEngine, model: ModelHandle, find_rule: FindRule, schedules: Sequence[ScheduledOptions]
    ) -> None:
        """`find_rule` tries an optimizer out, and adds its schedule to `schedules` if it has one."""
        self._engine = engine
        self._model = model
        self._find_rule = find_rule
        self._schedules = schedules
        self._options = list[ScriptOptions]()
        self._recovery = engine.member.last_recovery  # the last one before the script's present attempt

    # -- at `job.shard` ----------------------------------------------------------------------------------------

    def adopt(self, given: Sequence[tuple[Optimizer, Any]]) -> UpdateRule:
        """Return the rule that steps as these optimizers do, each of which comes with its schedule."""
        names = [self._names_in(optimizer) for optimizer, _ in given]
        rules = [self._rule_of(*each, its, len(given) > 1) for each, its in zip(given, names, strict=True)]
        rule = combined(rules, self._engine.parts.layers.parameter_table.parameters) if len(rules) > 1 else rules[0]
        all_names = {parameter: name for its in names for parameter, name in its.items()}
        self.state = ScriptState(self._engine, rule, [optimizer for optimizer, _ in given], all_names)
        return rule

    def _names_in(self, optimizer: Optimizer) -> dict[Any, str]:
        """Map an optimizer's parameters to their weights' names; raise ConfigError for one that the model lacks."""
        layers = self._engine.parts.layers.whole
        table = layers.parameter_table
        index_of = {id(parameter): index for parameter, index in self._engine.parts.held.script_parameters.indexed()}
        parameters = [
            (number, parameter) for number, group in enumerate(optimizer.param_groups) for parameter in group["params"]
        ]
        originals = [module for modules in layers.script_modules.originals.values() for module in modules]
        # Parameters of the script's modules that the job doesn't train are left out.
        constants = {id(parameter) for module in originals for parameter in module.parameters()} - index_of.keys()
        parameters = [(number, parameter) for number, parameter in parameters if id(parameter) not in constants]
        # the optimizer may be of the handle's parameters
        if any(id(parameter) not in index_of for _, parameter in parameters):
            index_of |= {id(each): index for index, each in enumerate(self._model.parameters())}
        for number, parameter in parameters:
            if id(parameter) not in index_of:
                problem = f"group {number} has a parameter of shape {tuple(parameter.shape)} that the model lacks"
                remedy = (
                    "make the optimizer of parameters of the modules given to job.pipeline, or of what that returned"
                )
                raise ConfigError("optimizer", type(optimizer).__name__, f"{problem}; {remedy}")
        return {each: table.parameters[index_of[id(each)]].name for _, each in parameters}

    def _rule_of(
        self, optimizer: Optimizer, schedule: Any, names: dict[Any, str], is_one_of_several: bool
    ) -> UpdateRule:
        """Derive the update rule that imitates one optimizer; `names` has the weight's name for each parameter."""
        places = [
            {names[each]: place for place, each in enumerate(group["params"]) if each in names}
            for group in optimizer.param_groups
        ]
        numbers = {name: number for number, of_group in enumerate(places) for name in of_group}
        stored = self._engine.parts.layers.parameter_table.parameters  # with groups of workers, these are weight shards
        # A frozen weight is in its group, as it may be unfrozen; it is not among those that identify the group.
        trained = {name: numbers[name] for each, name in names.items() if each.requires_grad} or numbers
        groups = replace(
            make_groups(stored, [numbers.get(weight.name) for weight in stored], options_of(optimizer)),
            whole_spans=make_groups(stored, [trained.get(x.name) for x in stored], options_of(optimizer)).whole_spans,
            attributes={name: {PLACE: places[number][name]} for name, number in numbers.items()},
        )
        imitator = Imitator(optimizer, [[*of_group.values()] for of_group in places])
        whole = imitator.whole_groups()
        scheduler = schedule if is_scheduler(schedule) else None
        schedule = schedule if scheduler is None else scheduler_copier(scheduler, optimizer)
        num_schedules = len(self._schedules)
        rule = self._find_rule(imitator, groups, schedule, whole if whole or is_one_of_several else None)
        imitator.check_unsharded_steps(rule.groups.whole)
        planned = self._schedules[-1] if len(self._schedules) > num_schedules else None
        self._options.append(ScriptOptions(optimizer, rule, planned, scheduler, imitator))
        return replace(rule, options=self._options[-1].at)

    def adopt_made(self, rule: UpdateRule) -> UpdateRule:
        """Adopt the rule of a script's optimizer factory; a dummy optimizer shows the script its groups and state."""
        layers = self._engine.parts.layers
        wholes = layers.whole.parameter_table.parameters
        stored = layers.parameter_table.parameters
        numbers = {weight.name: rule.groups.number_of((weight.start, weight.stop)) for weight in stored}
        by_group = grouped(
            (numbers[wholes[index].name], each) for each, index in self._engine.parts.held.script_parameters.indexed()
        )
        check_function(rule.make, rule.groups.options, [by_group.get(n, ()) for n in range(len(rule.groups.options))])
        optimizer = tiny_optimizer(rule.make, rule.groups)
        trained = (weight for weight in wholes if numbers[weight.name] in rule.optimizer_groups)
        names = {torch.empty(weight.shape, device="meta"): weight.name for weight in trained}
        optimizer.state.clear()
        for index, group in enumerate(optimizer.param_groups):
            group["params"] = [weight for weight in names if rule.optimizer_groups[numbers[names[weight]]] == index]
        self._options.append(ScriptOptions(optimizer, rule, next(iter(self._schedules), None), None, None))
        rule = replace(rule, options=self._options[-1].at)
        self.state = ScriptState(self._engine, rule, [optimizer], names)
        return rule

    # -- in the training ---------------------------------------------------------------------------------------

    def variables(self) -> list[object]:
        """Return the objects that count as variables of the script: each optimizer, its scheduler, and a record."""
        return [part for each in self._options for part in (each.optimizer, each.scheduler, each.record) if part]

    def preparing(self, make_attempt: Callable[[], Attempt]) -> Callable[[], Attempt]:
        """Wrap `make_attempt`, so that it also brings the options and the schedulers to each attempt's step."""
        self.state.begin()

        def make_prepared() -> Attempt:
            attempt = make_attempt()
            member = self._engine.member
            # If the script's state isn't kept, a recovery doesn't repeat the code that a failure has cut short.
            was_cut = member.config.elasticity.script_state.is_off and member.last_recovery is not self._recovery
            self._recovery = member.last_recovery
            are_stale = [options.prepare(attempt.step, was_cut=was_cut) for options in self._options]
            if was_cut or any(are_stale):
                self.state.show_counters()
            return attempt

        return make_prepared

    def take_options(self) -> int:
        """Fix the options of the present attempt's step, and return a digest of them."""
        member = self._engine.member
        step = member.step + (not member.body.is_repeating)
        self.state.check()
        return hash_of([options.take(step) for options in self._options]) % (1 << 32)  # the vote sums it

    def finish(self) -> None:
        """Leave the optimizers and the schedulers as torch would after the last step."""
        self.state.finish()
        for options in self._options:
            options.finish(self._engine.member.step)

    @property
    def param_groups(self) -> list[dict[str, Any]]:
        return [group for options in self._options for group in options.optimizer.param_groups]

    def state_dict(self) -> dict[str, Any]:
        """Return the `state_dict()` of one optimizer that has the groups of all."""
        state, groups = dict[int, Any](), list[dict[str, Any]]()
        for own in (options.optimizer.state_dict() for options in self._options):
            first = sum(len(group["params"]) for group in groups)
            state |= {first + number: values for number, values in own["state"].items()}
            groups += [{**group, "params": [first + n for n in group["params"]]} for group in own["param_groups"]]
        return {"state": state, "param_groups": groups}
