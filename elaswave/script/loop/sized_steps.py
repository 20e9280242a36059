"""What `job.steps` returns."""

from collections.abc import Iterator
from typing import Any

from torch.utils.data import IterableDataset

from elaswave.script.data.epochs import LoopRequest
from elaswave.script.loop.step import Step


class Steps(Iterator[Step]):
    """The steps of a loop, and with `len()` their number, for schedulers and progress bars."""

    def __init__(self, steps: Iterator[Step], loader: Any, request: LoopRequest) -> None:
        self._steps = steps
        self._loader = loader
        self.request = request

    def __next__(self) -> Step:
        return next(self._steps)

    def __len__(self) -> int:
        """Steps of the whole loop, also if some of them are done already.

        Raises:
            TypeError: the data does not tell its length.
        """
        is_stream = isinstance(self._loader.dataset, IterableDataset)
        if is_stream and self.request.steps is None:
            raise TypeError("iterable data does not tell its length; give job.steps(..., steps=)")
        return self.request.epochs_after(0, None if is_stream else len(self._loader)).last_step
