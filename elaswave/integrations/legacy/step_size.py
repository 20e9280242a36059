"""Keeps the step size of a run that an earlier release has begun, and that resumes from a framework's checkpoint.

That release told scripts a world size of 1. A script that divides its batch by the world size therefore asks for
smaller steps than its run has had.
"""

import math
from collections.abc import Callable, Mapping, Sequence, Sized
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from typing import Any, Protocol

from torch.utils.data import DataLoader, IterableDataset

from elaswave.config import ENDLESS
from elaswave.script.data.batch_size import batch_size_of, with_batch_size
from elaswave.script.legacy import corrections
from elaswave.script.legacy.batch_sizes import sizes_of_stream, undivided

KEY = "step_size"  # in later checkpoints of such a run: its batch size and accumulation
KEPT_SIZE = "the run keeps its batch size of {} and its accumulation of {}, although the script now asks for others"
PREMISE = (
    "that batch size is derived for unchanged data and limits on epochs, steps and batches: if you have changed "
    "these, stop, and resume with the earlier ones until the next checkpoint"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoopLimits:
    """The limits on batches, epochs and steps that a script has given its framework; by default, one whole epoch."""

    of_epoch: int | float = 1.0  # a number or a share, as Lightning's `limit_train_batches`
    epochs: int = 1
    steps: int = ENDLESS


WHOLE_EPOCH = LoopLimits()


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredRun:
    """The stored facts about a run that depend on the number of batches in an epoch.

    Attributes:
        position: the run's position in the data, whose steps count from the first epoch. It has the key `ends_epoch`
            if the framework has noted that.
        planned_steps: the steps planned for the run's first loop, according to its events.
    """

    position: Mapping[str, Any]
    workers: int
    accumulation: int
    limits: LoopLimits = WHOLE_EPOCH
    planned_steps: int | None = None

    @property
    def per_step(self) -> int:
        return self.workers * self.accumulation

    def fits(self, batches: int, *, drop_last: bool) -> bool:
        """Return whether the stored run agrees with a loader of this many batches, as a test of a guessed step size.

        With `drop_last`, some releases have also dropped the last batches that didn't give each rank one.
        """
        counts = (batches, batches - batches % self.workers) if drop_last else (batches,)
        return any(self._fits_epoch(self._limited(count)) for count in counts)

    def _limited(self, batches: int) -> int:
        """Return how many of a loader's batches an epoch had under the run's limit."""
        counted_steps = corrections.revision_of(self.position) < corrections.DATA
        unit = self.per_step if counted_steps else self.workers
        limit = self.limits.of_epoch
        units = limit if isinstance(limit, int) else int(math.ceil(batches / unit) * limit)
        return min(batches, units * unit)

    def _fits_epoch(self, batches: int) -> bool:
        """Return whether the run's position and planned steps agree with epochs of this many batches."""
        steps_in_epoch = math.ceil(batches / self.per_step)
        if self.planned_steps not in (None, min(self.limits.steps, self.limits.epochs * steps_in_epoch)):
            return False
        if not self.position.get("place"):
            return True
        epoch, batch = self.position["place"]
        ends_epoch = batch % self.per_step or (batch and self.position.get("ends_epoch"))
        position_fits = batch == batches if ends_epoch else batch <= batches
        return position_fits and epoch * steps_in_epoch + math.ceil(batch / self.per_step) == self.position["step"]


def possible_sizes(loader: DataLoader, run: StoredRun, world_size: int) -> list[int]:
    """Return the batch sizes that agree with a stored run; the script's own first, then the likeliest."""
    if (asked := batch_size_of(loader)) is None:
        return []
    sizes = [*dict.fromkeys([asked, *undivided(asked, world_size)])]
    if isinstance(loader.dataset, IterableDataset):
        seed = run.position.get("seed", 0)
        return sizes_of_stream(loader, sizes, run.position.get("stream"), seed=seed, per_step=run.per_step)
    batch_sampler: Any = loader.batch_sampler
    if not isinstance(batch_sampler.sampler, Sized):
        return sizes
    return [size for size in sizes if run.fits(len(with_batch_size(loader, size)), drop_last=batch_sampler.drop_last)]


def doubt_about(sizes: Sequence[int], asked: int | None) -> str:
    """Return a warning for the user that the run's batch size is uncertain; empty if just one size is possible."""
    if len(sizes) == 1:
        return ""
    if not sizes or asked in sizes:
        return corrections.unknown_size(asked)
    return corrections.unknown_size(sizes[0], f"was between {min(sizes)} and {max(sizes)}")


class World(Protocol):
    """The ranks that a framework's script sees."""

    def alone(self) -> AbstractContextManager[None]:
        """Return a context in which the script sees a single process."""

    def warn(self, text: str) -> None:
        """Warn on the main worker."""


class StepSize:
    """The batch size and accumulation of a run of Accelerate, Lightning or Fabric.

    Their checkpoints name the accumulation, but no batch size.

    Attributes:
        accumulation: the accumulation with which the run goes on.
        kept: the batch size and accumulation to store under `KEY` in later checkpoints; None if the script gets what
            it asks for.
        changes: notices for the line that is logged on resume.
    """

    def __init__(self, accumulation: int, world: World) -> None:
        """Start with the script's gradient `accumulation`; a checkpoint of an earlier release may override it."""
        self._world = world
        self.accumulation = accumulation
        self.kept: list[Any] | None = None
        self.changes = list[str]()
        self._asked = accumulation
        self._workers_now = 1
        self._older_run: StoredRun | None = None

    @property
    def may_differ(self) -> bool:
        """Whether the resumed run may have another batch size or accumulation than the script asks for."""
        return bool(self.kept) or self._older_run is not None

    def resume(
        self, position: Any, kept: list[Any] | None, *, workers: int, accumulation: int, workers_now: int
    ) -> None:
        """Adopt the accumulation and batch size of a checkpoint, unless the user has chosen steps of another size.

        Args:
            position: the checkpoint's position in the data; see `StoredRun.position`.
            kept: the batch size and accumulation that it has under `KEY`, if any.
            workers: the world size of its run.
            accumulation: the accumulation of its run.
            workers_now: the world size of this run.
        """
        if corrections.saw_one_process(position, workers_now):
            self._older_run = StoredRun(position=position, workers=workers, accumulation=accumulation)
        self._workers_now = workers_now
        is_divided = self._older_run is not None and accumulation in undivided(self._asked, workers)
        if workers == workers_now and (kept or is_divided):  # otherwise the user has chosen steps of another size
            self.accumulation = accumulation
        self.kept = kept and [kept[0], self.accumulation]

    def loader_for(
        self, loader: DataLoader, find_planned_steps: Callable[[], int | None], limits: LoopLimits = WHOLE_EPOCH
    ) -> DataLoader:
        """Return the training loader with the batch size that the resumed run has had.

        For a checkpoint of an older release that size is inferred first, from the script's `limits` and, if need be,
        from the length of that run, which `find_planned_steps` looks up.
        """
        if (run := self._older_run) is not None:
            self._older_run = None
            self._derive(loader, replace(run, limits=limits), find_planned_steps)
        return with_batch_size(loader, self.kept[0] if self.kept else None)

    def _derive(self, loader: DataLoader, run: StoredRun, find_planned_steps: Callable[[], int | None]) -> None:
        """Infer the batch size of an older run, keep it if the script asks for another, and warn if in doubt."""
        requested_size = batch_size_of(loader)
        with self._world.alone():
            sizes = possible_sizes(loader, run, self._workers_now)
            if len(sizes) > 1 and not isinstance(loader.dataset, IterableDataset):
                with_events = replace(run, planned_steps=find_planned_steps())
                sizes = possible_sizes(loader, with_events, self._workers_now) or sizes
        size = sizes[0] if sizes else requested_size
        if size != requested_size or self.accumulation != self._asked:
            self.kept = [None if size == requested_size else size, self.accumulation]
            self.changes.append(KEPT_SIZE.format(size, self.accumulation))
        if size != requested_size:
            self.changes.append(PREMISE)
        if doubt := doubt_about(sizes, requested_size):
            self._world.warn(doubt)
