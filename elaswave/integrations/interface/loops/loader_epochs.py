"""The epoch that Accelerate counts for each prepared loader, and gives to the `set_epoch` of its data set.

As under torchrun, the Trainer calls a dataset's `set_epoch` before each epoch, unless the sampler has a `set_epoch`, as
the default random one does; with one worker, always. Accelerate does the same for every prepared loader. It counts the
loops that ran to their end, or takes `loader.set_epoch`. Lightning and Fabric don't call it. New workers and resumed
runs make the same calls.
"""

from collections.abc import Mapping
from typing import Any, SupportsInt

KEY = "loader_epochs"  # in a checkpoint


class LoaderEpochs:
    """The epoch of each prepared loader, which grows with each loop that ends by itself, unless the script sets it.

    Accelerate begins at 0 again after a resume. Here a resumed run goes on as one that was never stopped. Loaders are
    numbered in the order in which they were prepared.
    """

    def __init__(self) -> None:
        """Set up an epoch counter for each prepared data loader, which gives the argument of `set_epoch`."""
        self._num_loaders = 0
        self._epochs = dict[int, int]()
        self._training: int | None = None  # the number of the loader whose training loop is running
        self._interrupted: int | None = None  # the same, at the time when the loaded checkpoint was saved
        self._is_counted = False  # the epochs are known, from a checkpoint or a training loop of this process

    def add_loader(self) -> int:
        """Register a newly prepared loader, and return its number."""
        self._num_loaders += 1
        return self._num_loaders - 1

    def epoch_of(self, loader: int) -> int:
        return self._epochs.get(loader, 0)

    def set_epoch(self, loader: int, epoch: SupportsInt) -> None:
        self._epochs[loader] = int(epoch)
        if self._interrupted == loader:
            self._interrupted = None

    def begin_training(self, loader: int, epoch_of_job: int, *, skips_batches: bool) -> int:
        """Note that a training loop begins over the loader with this number, and return that loader's epoch.

        A run that begins in a later epoch, and has no count of its own, takes `epoch_of_job`. An epoch that a
        checkpoint has interrupted goes on only if the script `skips_batches`; otherwise it counts as finished.
        """
        if not self._is_counted:
            self._epochs.setdefault(loader, epoch_of_job)
        if self._interrupted == loader and not skips_batches:
            self.finish_loop(loader)
        self._is_counted = True
        self._interrupted = None
        self._training = loader
        return self.epoch_of(loader)

    def end_training(self) -> None:
        self._training = None

    def finish_loop(self, loader: int) -> None:
        self._epochs[loader] = self.epoch_of(loader) + 1

    def state(self) -> dict[str, Any]:
        return {KEY: {"epochs": sorted(self._epochs.items()), "training": self._training}}

    def resume(self, state: Mapping[str, Any]) -> None:
        """Restore each loader's epoch from a checkpoint's state, and which loader was in its training loop."""
        if KEY in state:
            self._epochs = dict(state[KEY]["epochs"])
            self._interrupted = state[KEY]["training"]
            self._is_counted = True
