"""What the engine needs of the model and the optimizer that a script has registered.

`handles` has the objects themselves. They call the engine, so it can't import them.
"""

from collections.abc import Callable
from typing import Protocol

from elaswave.engines.pipeline.optimizer.scheduled_options import ScheduledOptions
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import UpdateRule


class RegisteredModel(Protocol):
    """The part of a `ModelHandle` that is called from below."""

    script_seed: int | None

    def hand_back(self) -> None: ...

    def dismiss(self) -> None: ...


class RegisteredOptimizer(Protocol):
    """The part of an `OptimizerHandle` that is called from below."""

    rule: UpdateRule
    schedules: list[ScheduledOptions]
    measures: Callable[[int], bool] | None
    options_digest: int

    def rates(self, step: int) -> tuple[float, ...]: ...

    def settings(self) -> dict[str, str]: ...

    def put_state_into(self, shard: ShardedOptimizer) -> None: ...

    def hand_back(self) -> None: ...
