"""A small process that restores clocks when the process that set them dies without doing so.

It watches that process from a session of its own, which no signal to the job reaches; but it ends with its container
or machine. It is started as `python restorer.py PID WATCH ORDERS`, with the standard library alone.
"""

import ctypes
import json
import os
import select
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

START_TIMEOUT_S = 10.0
POLL_S = 0.02

RestoreAction = dict[
    str, Any
]  # `{"path": ..., "text": ...}` writes a file; `{"nvml": [indices of GPUs]}` resets locked clocks


class Restorer:
    """Restores the clocks if this process dies before `close`; start it before changing any clock."""

    def __init__(self, actions: Sequence[RestoreAction]) -> None:
        """Start the process that watches this one, and wait until it is ready; raise OSError if it doesn't start."""
        from elaswave.base import process_watch, processes  # not at the top: the small process can't import them

        with process_watch.ProcessWatch(os.getpid(), processes.started_ticks(os.getpid())) as watch:
            arguments = [str(watch.pid), str(watch.fileno()), json.dumps(list(actions))]
            self._process = subprocess.Popen(
                [sys.executable, "-I", "-S", str(Path(__file__)), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                pass_fds=(watch.fileno(),),
                start_new_session=True,
            )
        assert self._process.stdout is not None
        ready, _, _ = select.select([self._process.stdout], [], [], START_TIMEOUT_S)
        if not ready or self._process.stdout.read(1) != b"r":
            self.close()
            raise OSError("the clocks' restorer process did not start")

    def close(self) -> None:
        """End the restorer process, and leave the clocks as they are."""
        self._process.kill()
        self._process.communicate()


def restore_clocks(actions: Sequence[RestoreAction]) -> None:
    """Restore clocks by writing files of cpufreq, or by unlocking GPUs; an action that fails is skipped."""
    for action in actions:
        with suppress(OSError, ValueError, KeyError):
            if "path" in action:
                Path(action["path"]).write_text(action["text"])
            else:
                _reset_gpus(action["nvml"])


def _reset_gpus(indices: Sequence[int]) -> None:
    """Reset locked clocks through the C library, as `pynvml` may not be importable here."""
    nvml = ctypes.CDLL("libnvidia-ml.so.1")
    nvml.nvmlInit_v2()
    for index in indices:
        handle = ctypes.c_void_p()
        if nvml.nvmlDeviceGetHandleByIndex_v2(ctypes.c_uint(index), ctypes.byref(handle)) == 0:
            nvml.nvmlDeviceResetGpuLockedClocks(handle)


def main() -> None:
    """Wait until the parent process has ended, and then restore the clocks that it has changed."""
    for number in (signal.SIGINT, signal.SIGHUP, signal.SIGPIPE):
        signal.signal(number, signal.SIG_IGN)
    os.write(1, b"r")  # tells the parent that this process is ready
    parent, watch, actions = sys.argv[1:]
    select.select([int(watch)], [], [])
    while os.getppid() == int(parent):  # without pidfds, the watch is readable before the end
        time.sleep(POLL_S)
    restore_clocks(json.loads(actions))


if __name__ == "__main__":
    main()
