"""How far the script of each worker has come, and what follows from that after a recovery (pure)."""

from collections.abc import Sequence
from typing import NamedTuple

NEW = -1  # in place of a step: the worker doesn't have the script's variables


class Progress(NamedTuple):
    """How far one worker's script has come.

    Attributes:
        done: the last step whose body has run to its end on this worker.
        done_as_main: the same, while it was the main worker.
        met: the last step whose body is known to have run to its end on all workers.
        left_in: the step in whose body the script has left its loop; 0 if it hasn't.
        has_left_cut: it has left from a body whose block a failure had cut short.
        has_passed_main: after the loop, it has gone past code of the main worker, as another worker.
        was_main: this was the main worker before the recovery, so its variables have that one's own values.
    """

    done: int = NEW
    done_as_main: int = NEW
    met: int = NEW
    left_in: int = 0
    has_left_cut: bool = False
    has_passed_main: bool = False
    was_main: bool = False

    def limited_to(self, step: int) -> Progress:
        """Return this progress without the steps after `step`, which a recovery may have rolled back."""
        return self._replace(
            done=min(self.done, step), done_as_main=min(self.done_as_main, step), met=min(self.met, step)
        )


def choose_source(workers: Sequence[Progress]) -> int | None:
    """Return the index of the worker whose variables new workers get; None if no worker has them.

    That is the one which has come furthest. It is the main worker only if no other has come as far.
    """

    def rank_of(index: int) -> tuple[int, ...]:
        worker = workers[index]
        return worker.met, worker.done, worker.left_in, not worker.was_main

    return max((index for index, worker in enumerate(workers) if worker.done != NEW), key=rank_of, default=None)


def owes_main_work(main: Progress, met: int, step: int) -> bool:
    """Return whether the next main worker must repeat the body of the last step, as no main worker has finished it."""
    return max(met, main.done_as_main) < step


def why_restart(workers: Sequence[Progress], main: Progress, met: int, step: int) -> str:
    """Return which code no worker can repeat, as its script has gone on; empty if nothing is left out.

    `main` is the progress of the next main worker, and `met` the last step whose body all have finished.
    """
    if any(worker.has_left_cut for worker in workers):
        return "the script has left its loop after a failure had cut the block of an attempt short"
    if main.left_in and owes_main_work(main, met, step):
        return f"the main worker has not finished its work in step {step}, and the others have left the loop"
    if main.has_passed_main:
        return "the main worker has not finished its work after the loop, and the others have gone past that code"
    return ""
