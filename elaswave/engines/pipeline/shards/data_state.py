"""Where the job is in its data. All members follow one sample schedule, and have the same tasks open."""

from collections.abc import Callable
from typing import Protocol

from elaswave.core.member import Member
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule
from elaswave.engines.pipeline.settings import adopt_length


class LaterTasks(Protocol):
    """Opens the tasks whose data has come after the job's start; see `later_data`."""

    def catch_up(self, count: int = 0) -> None: ...


class DataState:
    """One worker's sample schedule, which a checkpoint or a recovery may replace.

    Attributes:
        script_seed: replaces a `training.seed` that was not given, in a new training whose lowest rank this is.
        later: None unless the job trains a config.
    """

    def __init__(
        self, member: Member, batches: MicroBatches, set_seed: Callable[[int], None], script_seed: int | None
    ) -> None:
        self._member = member
        self._batches = batches
        self._set_seed = set_seed
        self.script_seed = script_seed
        self.later: LaterTasks | None = None

    @property
    def sample_schedule(self) -> SampleSchedule:
        return self._batches.sample_schedule

    def follow(self, sample_schedule: SampleSchedule) -> None:
        """Train these samples from now on. With a length in tokens, that decides the last step."""
        self._batches.sample_schedule = sample_schedule
        self._set_seed(sample_schedule.seed)
        adopt_length(self._member, sample_schedule.last_step)

    def open_tasks(self, count: int) -> None:
        """Open as many tasks as another member has; with 0, all that the job has listed."""
        if self.later is not None:
            self.later.catch_up(count)
