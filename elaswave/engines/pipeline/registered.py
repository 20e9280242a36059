"""What the engine needs of the model and the optimizer that a script has registered.

`handles` and `optimizer_handle` have the objects themselves. They call the engine, so it can't import them.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

from torch import nn

from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule
from elaswave.engines.pipeline.execution.stage import Stage
from elaswave.engines.pipeline.handles.gradient_stand_ins import GradientStandIns
from elaswave.engines.pipeline.optimizer.scheduled_options import ScheduledOptions
from elaswave.state.zero.optimizer import ShardedOptimizer
from elaswave.state.zero.schema import UpdateRule


class RegisteredModel(Protocol):
    """The part of a `ModelHandle` that is called from below."""

    stage: Stage
    batches: MicroBatches
    description: Mapping[str, Any]
    script_seed: int | None
    stand_ins: GradientStandIns
    open_tasks: Callable[[int], None]

    def follow(self, sample_schedule: SampleSchedule) -> None: ...

    def forward_backward(self, micro_batches: Sequence[int]) -> float: ...

    def parameters(self) -> Iterator[nn.Parameter]: ...

    def hand_back(self) -> None: ...

    def dismiss(self) -> None: ...


class RegisteredOptimizer(Protocol):
    """The part of an `OptimizerHandle` that is called from below."""

    rule: UpdateRule
    schedules: list[ScheduledOptions]
    measures: Callable[[int], bool] | None
    options_digest: int

    @property
    def model(self) -> RegisteredModel: ...

    def rates(self, step: int) -> tuple[float, ...]: ...

    def settings(self) -> dict[str, str]: ...

    def put_state_into(self, shard: ShardedOptimizer) -> None: ...

    def hand_back(self) -> None: ...
