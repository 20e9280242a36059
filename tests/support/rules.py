"""Update rules without a model: some elements are decayed, the rest is not, and rates go as a function says."""

from collections.abc import Callable, Sequence
from dataclasses import replace

from elaswave.base.ranges import Range, join
from elaswave.state.zero.schema import (
    DECAYED,
    UNDECAYED,
    Groups,
    MakeOptimizer,
    UpdateRule,
    discover,
    options_of,
    tiny_optimizer,
)


def rule_of(make: MakeOptimizer, groups: Groups) -> UpdateRule:
    """A rule whose options are constant."""
    schema = discover(make, groups.options)
    options = options_of(tiny_optimizer(make, groups), schema.group_scalars)
    return UpdateRule(make=make, groups=groups, schema=schema, options=lambda step: options)


def decaying(
    make: MakeOptimizer, decayed: Sequence[Range], size: int, rate: Callable[[int], float] | float | None = None
) -> UpdateRule:
    """A rule for `size` elements.

    Args:
        make: parameter groups -> optimizer.
        decayed: ascending ranges of elements with weight decay.
        size: of all.
        rate: of each step, or of all; None: that of the optimizer.
    """
    bounds = [0, *(bound for span in decayed for bound in span), size]
    plain = join(zip(bounds[::2], bounds[1::2], strict=True))
    rule = rule_of(make, Groups(options=(DECAYED, UNDECAYED), spans=(join(decayed), plain)))
    if rate is None:
        return rule
    rates = rate if callable(rate) else lambda step: rate
    return replace(rule, options=lambda step: tuple({**some, "lr": rates(step)} for some in rule.options(step)))
