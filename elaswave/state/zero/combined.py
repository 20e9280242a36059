"""Makes one update rule of several optimizers, and lets groups with different state share the shards' memory."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial, reduce
from itertools import accumulate, islice
from typing import TYPE_CHECKING, Any

import torch
from torch.optim import Optimizer

from elaswave.base.ranges import intersect
from elaswave.errors import ConfigError
from elaswave.state.zero.schema import Groups, Schema, UpdateRule, hash_of

if TYPE_CHECKING:
    from elaswave.state.zero.parameter_table import Parameter


class Combined(Optimizer):
    """Gives each rule's optimizer its parameter groups, shows their groups and state as its own, and steps them."""

    def __init__(self, groups: list[dict[str, Any]], *, rules: Sequence[UpdateRule]) -> None:
        super().__init__([torch.zeros(1)], {})
        remaining = iter(groups)
        self.parts = [rule.make([*islice(remaining, len(rule.groups.options))]) for rule in rules]
        self.param_groups = [group for part in self.parts for group in part.param_groups]
        for part in self.parts:
            if hasattr(part, "measures"):
                raise ConfigError("optimizer", type(part).__name__, "needs squared gradients; give it alone")
            self.state.update(part.state)
            part.state = self.state

    def step(self, closure: None = None) -> None:  # type: ignore[override]
        for part in self.parts:
            if any(group["params"] for group in part.param_groups):
                part.step()


def combined(rules: Sequence[UpdateRule], parameters: Sequence[Parameter]) -> UpdateRule:
    """Return the rule that has the groups of all these rules, which each have a schema for every group.

    Raises ConfigError if two of them have the same parameter.
    """
    for parameter in parameters:
        owners = [rule for rule in rules if rule.groups.number_of((parameter.start, parameter.stop)) >= 0]
        if len(owners) > 1:
            why = f"another optimizer has {parameter.name}, too; give each parameter to one"
            raise ConfigError("optimizer", owners[-1].schema.optimizer, why)
    firsts = [*zip(accumulate((len(rule.groups.spans) for rule in rules), initial=0), rules, strict=False)]
    groups = Groups(
        options=tuple(options for rule in rules for options in rule.groups.options),
        spans=tuple(spans for rule in rules for spans in rule.groups.spans),
        whole_spans=tuple(spans for rule in rules for spans in rule.groups.whole_spans),
        frozen=reduce(intersect, (rule.groups.frozen for rule in rules)),
        whole={first + number: dims for first, rule in firsts for number, dims in rule.groups.whole.items()},
    )
    groups, schema, group_schemas = sharing_state(groups, [s for rule in rules for s in rule.group_schemas], parameters)
    return UpdateRule(
        make=partial(Combined, rules=rules),
        groups=groups,
        schema=schema,
        options=lambda step: tuple(options for rule in rules for options in rule.options(step)),
        group_schemas=group_schemas,
        wholes=tuple(whole._replace(group=first + whole.group) for first, rule in firsts for whole in rule.wholes),
    )


def sharing_state(
    groups: Groups, schemas: Sequence[Schema], parameters: Sequence[Parameter]
) -> tuple[Groups, Schema, tuple[Schema, ...]]:
    """Return the groups, the schema of their shards, and each group's own with the kinds in which it stores its state.

    An element is in one group, so a state may take the memory of another group's: Muon beside AdamW needs no more than
    AdamW. What a checkpoint's tensors mean then depends on the weight, which the groups' `states_hash` records.
    """
    kinds: dict[str, torch.dtype] = {}
    placed = {}
    for number in sorted(range(len(schemas)), key=lambda n: (-len(schemas[n].kinds), [*schemas[n].kinds])):
        states = schemas[number].kinds
        stored_as: dict[str, str] = {}
        for name, dtype in states.items():
            free = (kind for kind in kinds if kinds[kind] == dtype and kind not in (*states, *stored_as.values()))
            new = name if name not in kinds else f"{name}_{str(dtype).removeprefix('torch.')}"
            stored_as[name] = name if kinds.get(name) == dtype else next(free, new)
            kinds[stored_as[name]] = dtype
        placed[number] = replace(schemas[number], stored_as=stored_as)
    numbers = {each.name: groups.number_of((each.start, each.stop)) for each in parameters if each.is_trained}
    meanings = sorted((name, [*placed[number].stored_as.items()]) for name, number in numbers.items() if number >= 0)
    schema = Schema(
        optimizer=schemas[0].optimizer,
        kinds=kinds,
        scalars={name: dtype for schema in schemas for name, dtype in schema.scalars.items()},
        group_scalars=tuple(dict.fromkeys(name for schema in schemas for name in schema.group_scalars)),
    )
    marked = replace(groups, is_custom=True, states_hash=hash_of(meanings))
    return marked, schema, tuple(placed[number] for number in range(len(schemas)))
