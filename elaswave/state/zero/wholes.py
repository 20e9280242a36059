"""Finds by trials which parameter groups need whole weights, as those of Muon do, and lists these weights.

The shards stay flat. `engines.pipeline.phases.unsharded_steps` brings each such weight to one worker.
"""

import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import torch

from elaswave.base.device import CPU
from elaswave.base.grouping import grouped
from elaswave.base.ranges import count
from elaswave.errors import ConfigError, NotElastic
from elaswave.state.zero.combined import sharing_state
from elaswave.state.zero.muon import Muon
from elaswave.state.zero.schema import (
    Groups,
    MakeOptimizer,
    Options,
    Schema,
    Trial,
    UpdateRule,
    Whole,
    check_restart,
    discover,
    eagerly,
    for_one_group,
    refuse,
    schema_after_steps,
    tiny_optimizer,
    trial_shape,
    unfused,
)

if TYPE_CHECKING:
    from elaswave.state.zero.parameter_table import Parameter

BATCH_ELEMENTS = 1 << 23  # small matrices of a stack are stepped together up to this size, which keeps a GPU busy


def rule_by_group(
    make: MakeOptimizer,
    groups: Groups,
    parameters: Sequence[Parameter],
    options_for: Callable[[MakeOptimizer, Groups, Schema], Callable[[int], Options]],
    known_whole: Container[int] = (),
) -> UpdateRule:
    """Return the rule of an optimizer whose groups each have their own state, and may need whole weights.

    Raises ConfigError if a group can be stepped neither in flat parts nor weight by weight.
    """
    make = unfused(make)
    wholes = _as_wholes(parameters, groups)
    groups, schema, group_schemas = sharing_state(*_discover_by_group(make, groups, wholes, known_whole), parameters)
    optimizer = tiny_optimizer(make, groups)
    return UpdateRule(
        make=make,
        groups=groups,
        schema=schema,
        options=options_for(make, groups, schema),
        group_schemas=group_schemas,
        wholes=tuple(part for whole in wholes if whole.group in groups.whole for part in _in_batches(optimizer, whole)),
    )


def _as_wholes(parameters: Sequence[Parameter], groups: Groups) -> list[Whole]:
    """Return each weight of the groups as it would be stepped whole, joined from its weight shards."""
    wholes = []
    for name, slices in grouped((parameter.name, parameter) for parameter in parameters).items():
        first = slices[0]
        if (group := groups.number_of((first.start, first.stop))) >= 0:
            shape = first.shape if first.part is None else first.part.whole_shape(first.shape)
            spans = tuple(((part.start, part.stop), part.part) for part in slices)
            wholes.append(Whole(name, shape or (1,), spans, group, groups.attributes.get(name, {})))
    return wholes


def _in_batches(optimizer: torch.optim.Optimizer, whole: Whole) -> Iterator[Whole]:
    """Divide a stack of matrices into batches if the optimizer steps each by itself. No plan changes the batches."""
    if not isinstance(optimizer, Muon) or len(whole.shape) != 3:
        yield whole
        return
    by_stack = [whole.spans]
    if (part := whole.spans[0][1]) and part.dim == 0:  # each weight shard has whole matrices, so none need to be joined
        by_stack = [((span, None),) for span, _ in whole.spans]
    matrix_size = math.prod(whole.shape[1:])
    per_batch = max(1, BATCH_ELEMENTS // matrix_size)
    for spans in by_stack:
        num_matrices = count([span for span, _ in spans]) // matrix_size
        rows = [(start, (stop - start) // num_matrices, part) for (start, stop), part in spans]  # with a matrix's size
        for first in range(0, num_matrices, per_batch):
            last = min(first + per_batch, num_matrices)
            batch = tuple(((start + first * size, start + last * size), part) for start, size, part in rows)
            yield whole._replace(shape=(last - first, *whole.shape[1:]), spans=batch)


def _discover_by_group(
    make: MakeOptimizer, groups: Groups, wholes: Sequence[Whole], known_whole: Container[int]
) -> tuple[Groups, tuple[Schema, ...]]:
    """Find which groups need whole weights beside the `known_whole` ones, and the schema of each group."""
    schemas = []
    dims_by_group = {}
    for number, options in enumerate(groups.options):
        make_one = for_one_group(make, groups, number)
        with eagerly():
            schema = None if number in known_whole else _elementwise_schema(make_one, options)
            if schema is None:
                all_dims = sorted({len(whole.shape) for whole in wholes if whole.group == number} or {2})
                schema, *others = (discover_whole(make_one, options, dims) for dims in all_dims)
                dims_by_group[number] = all_dims[-1]
                if any(other != schema for other in others):
                    why = f"keeps other state for weights of {all_dims} dimensions; give each kind a group of its own"
                    raise ConfigError("optimizer", schema.optimizer, why)
        schemas.append(schema)
    return replace(groups, whole=dims_by_group), tuple(schemas)


def _elementwise_schema(make: MakeOptimizer, options: Mapping[str, Any]) -> Schema | None:
    try:
        return discover(make, [options])
    except NotElastic:
        return None


def discover_whole(make: MakeOptimizer, options: Mapping[str, Any], dims: int) -> Schema:
    """Find the schema of a group of whole weights; raise ConfigError unless each of them can be stepped alone."""
    shapes = [trial_shape(dims), trial_shape(dims), tuple(size + 1 for size in trial_shape(dims))]
    together = Trial(make, [options], shapes, CPU)
    alone = Trial(lambda groups: make([groups[0] | {"params": groups[0]["params"][:1]}]), [options], shapes, CPU)
    together.raise_rates()
    alone.raise_rates()
    schema = schema_after_steps(together, alone)
    optimizer = together.optimizer
    first, *_, last = together.parameters[0]
    counters = [
        [group.get(name) for group in trial.optimizer.param_groups for name in schema.group_scalars]
        for trial in (together, alone)
    ]
    if counters[0] != counters[1] or not torch.equal(first, alone.parameters[0][0]):
        raise refuse(optimizer, "the step of a weight depends on other weights, or on random numbers")
    if differing := [name for name in schema.scalars if optimizer.state[first][name] != optimizer.state[last][name]]:
        raise refuse(optimizer, f"its state {differing[0]!r} is one number that differs from weight to weight")
    if wide := [kind for kind, dtype in schema.kinds.items() if not dtype.is_floating_point or dtype.itemsize > 4]:
        raise refuse(optimizer, f"its state {wide[0]!r} doesn't fit into float32")
    check_restart(together, schema)
    return schema
