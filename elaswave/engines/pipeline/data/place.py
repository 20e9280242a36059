"""A run's place in a blend: how many samples it has read of each source. Checkpoints and newcomers get it."""

from collections.abc import Sequence

from elaswave.engines.pipeline.data.dataset import Dataset, blend_of, task_span_of


class DataPlace:
    """Reads and sets the place in the blend that a step trains on; in other data, the step alone is the place."""

    def __init__(self, dataset: Dataset, batch_size: int) -> None:
        self._dataset = dataset
        self._batch_size = batch_size
        self._resumed_step = 0

    def samples_read(self, step: int) -> tuple[int, ...]:
        """Return the count of each source after a step."""
        blend = blend_of(self._dataset, step)
        return () if blend is None else blend.counts_at(self._position_after(step))

    def go_on_after(self, step: int, samples_read: Sequence[int]) -> None:
        """Let the steps after this one go on behind these counts."""
        if (blend := blend_of(self._dataset, step)) is not None:
            blend.go_on_at(self._position_after(step), samples_read)
            self._resumed_step = step if blend.leads else 0

    def origin(self) -> list[int]:
        """Return the step and the counts that a newcomer needs for `go_on_after`; empty if it needs none."""
        return [self._resumed_step, *self.samples_read(self._resumed_step)] if self._resumed_step else []

    def _position_after(self, step: int) -> int:
        first_step, _, _ = task_span_of(self._dataset, step)
        return (step - first_step + 1) * self._batch_size
