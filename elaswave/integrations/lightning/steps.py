"""The steps of a job, as the training loader of Lightning's Trainer."""

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from torch.utils.data import DataLoader

from elaswave.errors import NotElastic
from elaswave.integrations.interface import step_size
from elaswave.integrations.interface.world import is_script_calling
from elaswave.integrations.lightning.data import Epoch
from elaswave.integrations.lightning.progress import Progress
from elaswave.script.loop.step import Step

if TYPE_CHECKING:
    from elaswave.integrations.lightning.trainer import TrainerStrategy


class StepLoader:
    """The training loader that a Trainer sees: one batch of each step, epoch by epoch."""

    def __init__(self, strategy: "TrainerStrategy", loader: DataLoader) -> None:
        if not isinstance(loader, DataLoader):
            reason = "can't be shared out among the workers"
            raise NotElastic("train_dataloader", type(loader).__name__, reason, "use a DataLoader")
        find_planned_steps = partial(strategy.runtime.planned_steps_of_run, [strategy.trainer.lightning_module])
        self.loader = strategy.step_size.loader_for(loader, find_planned_steps, strategy.options.loop_limits)
        self._strategy = strategy
        self.epoch = Epoch(strategy.trainer, self.loader, strategy.options, strategy.workers)
        self._steps: Iterator[Step] = iter(())
        self._first_step: Step | None = None
        self._progress: Progress | None = None

    @property
    def dataset(self) -> Any:
        """The data set of the script's loader, for scripts that ask the Trainer's loader for it."""
        return self.loader.dataset

    def __len__(self) -> int:
        """Return the number of steps in an epoch; to the script and before the training, a rank's number of batches."""
        options = self._strategy.options
        shows_batches = options.shows_batches or (options.for_script and is_script_calling())
        return self.epoch.rounds if shows_batches else self.epoch.steps

    def begin(self, steps: Iterator[Step], progress: Progress) -> None:
        """Set the steps, and wait for the first one together with the other workers."""
        self._steps = steps
        self._progress = progress
        self._first_step = next(steps, None)

    def __iter__(self) -> Iterator[Any]:
        """Yield this worker's first batch of each step of one epoch; the strategy computes the step's other batches."""
        if self._first_step is None:
            self._strategy.end_epoch()
        assert self._progress is not None
        while True:
            self._progress.is_running = True
            if (step := self._take_step()) is None:
                return
            step_in_epoch = self._strategy.trainer.fit_loop.epoch_loop.batch_progress.current.ready + 1
            yield self._strategy.open_step(step)
            if step.ends_epoch or (self.epoch.is_stream and step_in_epoch >= self.epoch.steps):
                return

    def _take_step(self) -> Step | None:
        """Return the job's next step, or None, and give the Trainer the counters of a state that was just loaded."""
        assert self._progress is not None
        step = self._first_step or next(self._steps, None)
        self._first_step = None
        if step is not None:
            self._progress.resume()
        return step

    def compare_weights(self) -> None:
        """Check that all workers have the same weights in their callbacks, if this is a place that all come to."""
        if self._progress is not None and self._strategy.runtime.is_between_batches:
            self._progress.compare_weights(self._strategy.job)

    def finish_loop(self) -> None:
        """End the job's loop over an epoch, which commits its last step.

        If a hook has ended the epoch early, the rest of it is left out.
        """
        next(self._steps, None)
        self._steps = iter(())

    def end(self) -> None:
        """Leave the job's loop when the training is over, as the job may have further loops."""
        self.compare_weights()
        self._steps = iter(())

    def state_dict(self) -> dict[str, Any]:
        """Return the job's position, step size and monitors, which Lightning stores as its loader's state."""
        sizes = {"workers": self._strategy.workers, "accumulate": self._strategy.options.accumulate}
        monitors = self._strategy.by_ranks.monitors.state()
        return sizes | {step_size.KEY: self._strategy.step_size.kept} | self._strategy.runtime.state() | monitors

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Do nothing, as the strategy has read this state before."""
