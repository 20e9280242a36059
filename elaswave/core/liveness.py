"""Hang detection, the worker's side: report progress to the agent, with a timeout for the next report.

In a repeated step, the timeout is four times as long as before.
"""

from collections import deque
from collections.abc import Callable, Hashable, Iterable, Sequence
from typing import TYPE_CHECKING

from elaswave.config import Elasticity
from elaswave.control.detector import UNKNOWN_SHARE
from elaswave.errors import LaunchError
from elaswave.run.events import Phase, StepPart

if TYPE_CHECKING:
    from elaswave.core.client import Client


REMEMBERED = 8  # number of last steps whose longest duration is the estimate for the next
KNOWN_AFTER = 2  # steps with the same layers before the estimate is used: the first may compile them
LOADING = "loading"  # name of the wait for a batch
GROWTH = 4.0
LOSSES_MAX = 9
SHAPES_MAX = 8  # the first batch of a shape may be compiled; `torch.compile` does this for so many shapes
COMPLAINT_SHARE = 0.5  # a worker reports whom it waits for after this share of `hang_s`
NAMED_MAX = 8  # maximum number of workers in such a report


def patience_s(
    settings: Elasticity, steps_s: Sequence[float], point: StepPart | Phase, *, is_new: bool = False, losses: int = 0
) -> float:
    """Return how long a worker may make no progress at a point before it counts as hung; 0 for no limit.

    `steps_s` has the durations of its last steps, on which the limit is based.

    `is_new`: the last steps don't predict what the worker does now. `losses`: the failures in this step so far; if they
    were timeouts of merely slow workers, their successors need as long.
    """
    if not settings.hang_factor:
        return 0.0
    # The limit for work whose duration can't be predicted.
    default_limit_s = UNKNOWN_SHARE * settings.collective_timeout_s
    # after the commit the script runs, which may evaluate or write for minutes
    if is_new or len(steps_s) < KNOWN_AFTER or point is StepPart.SNAPSHOT or isinstance(point, Phase):
        return default_limit_s
    return min(default_limit_s, max(settings.hang_s, settings.hang_factor * max(steps_s)) * GROWTH**losses)


class Liveness:
    """Reports every point that a worker reaches, and every long wait, to the agent.

    Attributes:
        check_peers: a function that gets the ids of the awaited workers, and raises if they will never come.
        is_last: no other member has the state.
    """

    def __init__(self, settings: Elasticity, client: Client) -> None:
        """Set up a worker's progress reports to its agent, which detects hangs by timeouts based on step times."""
        self._settings = settings
        self._client = client
        self.check_peers: Callable[[Iterable[str]], None] = lambda peers: None
        self._steps_s: deque[float] = deque(maxlen=REMEMBERED)
        self._where = ""  # the worker's place in its step, for messages
        self._waiting = False
        self._losses = 0  # how many failures the step after `_step` has had
        self._step = -1
        self._shapes = set[Hashable]()
        self.is_last = False
        self._is_new = False  # the next batch has a new shape, so it may be compiled

    def note_point(self, step: int, point: StepPart | Phase) -> None:
        """Report to the agent's hang detector that the worker has reached `point` in the step after `step`.

        The report includes the timeout for reaching the next point. `losses` counts the failures in this step.
        """
        self._where = f"{point} of step {step + 1}"
        self._waiting = False
        losses = min(self.losses_after(step), LOSSES_MAX)
        limit_s = patience_s(self._settings, self._steps_s, point, is_new=self._is_new, losses=losses)
        self._client.report_progress(step, str(point), limit_s)
        self._is_new = False

    def note_loading(self, step: int) -> None:
        """Report that the worker waits for a batch of the step after `step`.

        The timeout is long, as the storage may be slow for all.
        """
        self._where = f"loading of step {step + 1}"
        self._waiting = False
        self._client.report_progress(step, LOADING, patience_s(self._settings, (), StepPart.FORWARD))

    def note_batch_shape(self, shape: Hashable) -> None:
        """Record the shape of the batch that is computed next; a new shape gets a long timeout, as it may compile."""
        self._is_new = shape not in self._shapes and len(self._shapes) < SHAPES_MAX
        if self._is_new:
            self._shapes.add(shape)

    def note_step(self, seconds: float) -> None:
        self._steps_s.append(seconds)

    def forget_step_times(self) -> None:
        """Forget the step times, as the worker holds other layers than before, which may have to be compiled."""
        self._steps_s.clear()

    def note_holders(self, worker_ids: tuple[str, ...]) -> None:
        """Record which members have the state."""
        self.is_last = worker_ids == (self._client.worker_id,)

    def losses_after(self, step: int) -> int:
        """Return how many failures the step after `step` has had so far."""
        return self._losses if step == self._step else 0

    def count_loss(self, step: int) -> None:
        """Count a failure in the step after `step`; raises LaunchError after too many in a row."""
        self._losses = self.losses_after(step) + 1
        self._step = step
        if 0 < self._settings.tries <= self._losses:
            raise LaunchError(
                f"the job gives up: workers failed in step {step + 1}, {self._losses} times in a row, so something "
                "in that step probably kills or hangs them; see their messages in the logs (elasticity.tries = "
                f"{self._settings.tries})"
            )

    def on_waiting(self, peers: Iterable[str], what: str, quiet_s: float) -> None:
        """Tell the agent's hang detector that this worker is blocked, and after a while that it waits for `peers`.

        `quiet_s` is how long it has waited for `what`; see `WaitWatcher`.
        """
        peers = list(peers)
        self.check_peers(peers)
        if not self._waiting:
            self._waiting = True
            self._client.report_waiting(True)
        if self._settings.hang_factor and quiet_s >= COMPLAINT_SHARE * self._settings.hang_s:
            for peer in peers[:NAMED_MAX]:
                self._client.report_awaited(peer, f"{self._where} ({what})", quiet_s)

    def on_device_stalled(self, suspect: str, what: str, stalled_s: float) -> None:
        """Report that the device waits in NCCL, and after a while that `suspect` may block it.

        The main thread may be waiting for the device meanwhile; see `communicator.guard.Guard`.
        """
        self._client.report_waiting(self._waiting)  # counts as progress, so that this worker isn't taken for hung
        if self._settings.hang_factor and stalled_s >= COMPLAINT_SHARE * self._settings.hang_s:
            self._client.report_awaited(suspect, f"{self._where} ({what})", stalled_s, is_guess=True)

    def on_wait_ended(self) -> None:
        if self._waiting:
            self._waiting = False
            self._client.report_waiting(False)
