"""Ends a child process within a time limit, also if the kernel can't remove it.

A process that is stuck in the kernel, as in a hung GPU driver or on a dead mount, outlasts SIGKILL and its own `exit`.
It never runs its code again, so it counts as ended. But it *lingers*: it still has its GPU and its memory.
"""

import contextlib
import os
import signal
import subprocess
from typing import Any

from elaswave.base import processes
from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.base.process_watch import wait_for_end

LOOK_S = 0.2  # how often a wait looks whether the process is stuck in its end
END_TIMEOUT_S = 5.0  # how long a parent waits for a child that has begun to end
LINGER_TIMEOUT_S = 60.0  # how long a replacement waits for the GPU; a healthy kernel takes a while to free 100 GB


class ChildProcess:
    """The end of a process that this one has started. Only `kill` reaps it, so until then its pid is not reused."""

    def __init__(self, process: subprocess.Popen[Any]) -> None:
        self.pid = process.pid
        self._process = process
        self._end_deadline: Deadline | None = None  # from when it was killed, or was seen to end
        self._linger_deadline: Deadline | None = None  # while it lingers

    def has_ended(self) -> bool:
        """Return whether the process has ended, or has been ending for too long, whoever has killed it."""
        if self._process.returncode is not None or os.waitid(os.P_PID, self.pid, os.WEXITED | os.WNOHANG | os.WNOWAIT):
            return True
        if self._end_deadline is None and processes.is_ending(self.pid):
            self._end_deadline = Deadline(END_TIMEOUT_S)
        return self._end_deadline is not None and self._end_deadline.passed()

    def wait(self, deadline: Deadline) -> bool:
        """Wait until the process has ended or the deadline has passed, and return whether it has ended."""
        while not self.has_ended():
            if wait_for_end(self.pid, Deadline(min(deadline.left_s(), LOOK_S))):
                break
            if deadline.passed():
                return False
        return True

    def begin_kill(self) -> Deadline:
        """Send SIGKILL without waiting, and return the deadline for the end; so several share one wait."""
        if self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):  # where SIGCHLD is ignored, the kernel reaps it
                os.kill(self.pid, signal.SIGKILL)
        self._end_deadline = self._end_deadline or Deadline(END_TIMEOUT_S)
        return self._end_deadline

    def kill(self) -> int:
        """Kill the process unless it has ended, and return its exit code; name it in a warning if it lingers."""
        process = self._process
        if process.returncode is not None:
            return process.returncode
        deadline = self.begin_kill()
        wait_for_end(self.pid, deadline)  # which wakes up sooner than the polls of `Popen.wait`
        try:
            return process.wait(deadline.left_s())
        except subprocess.TimeoutExpired:
            log.warning("process %d can't be killed yet, as when a GPU's driver hangs; going on without it", self.pid)
        self._linger_deadline = Deadline(LINGER_TIMEOUT_S)
        own_code = processes.exit_code(self.pid) or 0
        process.returncode = own_code if processes.is_exiting(self.pid) else -signal.SIGKILL  # nobody waits again
        return process.returncode

    def lingers(self) -> bool:
        """Return whether the process is still there after `kill`; reap it if it has gone since."""
        if self._linger_deadline is not None and os.waitpid(self.pid, os.WNOHANG)[0]:
            self._linger_deadline = None
        return self._linger_deadline is not None

    def is_stuck(self) -> bool:
        """Return whether the process has lingered for so long that nothing should wait for its GPU any more."""
        return self.lingers() and self._linger_deadline is not None and self._linger_deadline.passed()


def why_not_replaced(pid: int) -> str:
    return f"process {pid} can't be killed, and may still have the GPU; reset that GPU, or restart the machine"
