"""How long a stop may take, and whether the scheduler allows that much.

A stop finishes the step and saves it. Its timeout is the largest of `elasticity.leave_timeout_s`, the notice that the
scheduler gives, and what the workers have asked for: they time their steps and checkpoints, and tell their own
launchers through their mailboxes, and all others through a file in the run folder. So no launcher cuts a save short
that the scheduler would still allow.

The workers ask for twice the time that a step and the last checkpoint took together. Once the stop's own save has
begun, they ask for `leave_timeout_s` plus half of `elasticity.collective_timeout_s`. While they wait for a write that
makes progress, they keep asking for more.
"""

import contextlib
import math
from collections import deque
from collections.abc import Iterable, Sequence
from functools import partial
from pathlib import Path

from elaswave.base import outages
from elaswave.base.background_writes import background
from elaswave.base.clock import SYSTEM, Clock, Deadline
from elaswave.base.files import write_file
from elaswave.base.formatting import duration
from elaswave.base.log import Notices, log
from elaswave.config import Elasticity
from elaswave.launch import mailbox
from elaswave.launch.mailbox import Mailbox, Topic
lazy from elaswave.launch import spot

REQUEST_FILE = "stop_timeout_s"  # in the run folder; absent while the settings allow enough
RESERVE = 2.0  # a stop may first have to wait for a periodic checkpoint
STEPS_COMPARED = 3  # the shortest of so many counts: one long step may have compiled, or recovered


def notice_s(settings: Elasticity) -> float:
    """Return the seconds between the scheduler's signal and its kill; 0 if that isn't known."""
    return settings.notice_s or (spot.NOTICE_S[settings.spot_cloud] if settings.spot_cloud else 0.0)


def stop_timeout_s(settings: Elasticity, run_folder: Path | None, mailboxes: Iterable[Mailbox] = ()) -> float:
    """Return the seconds that a stop may take: the most that settings, notice or workers' requests allow.

    `mailboxes` are those of the caller's processes.
    """
    requests_s = [seconds for child_mailbox in mailboxes for seconds in child_mailbox.facts(Topic.STOP_TIMEOUT)]
    if run_folder is not None:
        with contextlib.suppress(ValueError):
            requests_s.append(int(outages.attempt((run_folder / REQUEST_FILE).read_text, "0")))
    return max(settings.leave_timeout_s, notice_s(settings), *requests_s)


class StopDeadline(Deadline):
    """A launcher's deadline for a stop that begins now. When it is reached, it moves if workers have asked for more."""

    def __init__(
        self,
        settings: Elasticity,
        run_folder: Path | None,
        margin_s: float = 0.0,
        mailboxes: Sequence[Mailbox] = (),
        clock: Clock = SYSTEM,
    ) -> None:
        """Start the deadline with the stop timeout of the settings, plus `margin_s`.

        Workers' requests for more time are read later, from `run_folder` and from their `mailboxes`.
        """
        # The run folder isn't read yet: NFS would cache that the file with the workers' request is missing.
        super().__init__(stop_timeout_s(settings, None) + margin_s, clock)
        self._current_timeout_s = lambda: stop_timeout_s(settings, run_folder, mailboxes) + margin_s

    def left_s(self) -> float:
        """Return the seconds left; when none are, first extend the deadline if workers have asked for more time."""
        if not super().left_s():
            extension_s = max(0.0, self._current_timeout_s() - self.timeout_s)
            self.timeout_s += extension_s
            self._end += extension_s
            if extension_s:
                mailbox.post(Topic.STOP_TIMEOUT, self.timeout_s)  # `elaswave run` has a deadline for its agents
        return super().left_s()

    def passed(self) -> bool:
        return not self.left_s()


class StopEstimate:
    """Estimates how long a stop takes, by one worker's last steps and checkpoint, and asks the launchers for that."""

    def __init__(self, settings: Elasticity, run_folder: Path | None) -> None:
        """Start estimating how long a graceful stop takes, which finishes the current step and saves a checkpoint."""
        self._settings = settings
        self._run_folder = run_folder
        self._steps_s = deque([0.0] * STEPS_COMPARED, maxlen=STEPS_COMPARED)
        self._checkpoint_s = 0.0
        self._writing_s = 0.0  # waited for writes since the last step
        self._granted_s = stop_timeout_s(settings, None)  # the stop timeout that the launchers know of
        self._notices = Notices(log)

    @property
    def timeout_s(self) -> float:
        return max(self._granted_s, stop_timeout_s(self._settings, self._run_folder))

    def note_step(self, seconds: float) -> None:
        """Note how long a step took, and ask the launchers for a longer stop timeout if a step and a save need one."""
        self._steps_s.append(seconds)
        self._writing_s = 0.0
        # The shortest recent step counts, as a long one may have included a compilation or a recovery.
        self._request(RESERVE * (min(self._steps_s) + self._checkpoint_s))

    def note_checkpoint(self, seconds: float) -> None:
        """Note how long this worker's checkpoint took; warn once if the scheduler would not wait for another."""
        self._checkpoint_s = seconds
        step_s = min(self._steps_s)
        self._request(RESERVE * (step_s + seconds))
        allowed_s = notice_s(self._settings)
        if 0 < allowed_s < step_s + seconds:
            self._notices.tell(
                "slow stop",
                f"warning: a stop may not be saved in time: a step takes {duration(step_s)} and the last checkpoint "
                f"took {duration(seconds)}, but the scheduler gives {allowed_s:g} s of notice (elasticity.notice_s). "
                "Ask it for more, or use faster storage; otherwise the job resumes from a periodic checkpoint",
            )

    def begin_saving(self) -> None:
        """Ask for enough time for the save of a stop, also if no checkpoint was timed before.

        That save may take as long as the one at the end of a training.
        """
        self._request(self._settings.leave_timeout_s + self._settings.collective_timeout_s / 2)

    def note_writing(self, seconds: float) -> None:
        """Note that this worker has waited so much longer for a write, which no launcher may cut off."""
        self._writing_s += seconds
        needed_s = RESERVE * (min(self._steps_s) + self._writing_s)
        if needed_s > self._granted_s:
            self._request(2.0 ** math.ceil(math.log2(needed_s)))  # so that a long write makes few requests

    def _request(self, seconds: float) -> None:
        """Ask the launchers for a longer stop timeout, if `seconds` is more than they have granted."""
        if seconds <= self._granted_s or self._run_folder is None:
            return
        self._granted_s = self.timeout_s
        if seconds > self._granted_s:
            self._granted_s = int(seconds) + 1
            path = self._run_folder / REQUEST_FILE
            background.write(path, partial(write_file, path, str(self._granted_s)), retries=True)
        mailbox.post(Topic.STOP_TIMEOUT, self._granted_s)
