"""What `job.steps` returns."""

from collections.abc import Callable, Iterator
from typing import Any, Self

from torch.utils.data import IterableDataset

from elaswave.script.data.epochs import LoopRequest


class Steps[Step](Iterator[Step]):
    """The steps of a loop, and with `len()` their number, for schedulers and progress bars.

    `on_entry` is called whenever the script begins to iterate over them.

    Attributes:
        is_running: the script is asking for its next step.
    """

    def __init__(self, steps: Iterator[Step], loader: Any, request: LoopRequest, on_entry: Callable[[], None]) -> None:
        """Wrap the iterator over a loop's steps; `loader` and `request` give its `len()`, as for LR schedulers."""
        self._steps = steps
        self._loader = loader
        self._on_entry = on_entry
        self.request = request
        self.is_running = False

    def __iter__(self) -> Self:
        self._on_entry()
        return self

    def __next__(self) -> Step:
        """Return the next training step, and meanwhile mark this iterator as the one that the script is advancing."""
        self.is_running = True
        try:
            return next(self._steps)
        finally:
            self.is_running = False

    def __len__(self) -> int:
        """Return the number of steps of the whole loop, also if some of them are done already.

        Raises:
            TypeError: the data does not tell its length.
        """
        is_stream = isinstance(self._loader.dataset, IterableDataset)
        if is_stream and self.request.steps is None:
            raise TypeError("iterable data does not tell its length; give job.steps(..., steps=)")
        return self.request.epochs_after(0, None if is_stream else len(self._loader)).last_step
