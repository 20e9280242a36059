"""A small process that restores clocks when the process that set them dies without doing so.

It watches that process from a session of its own, and blocks all signals. After SIGTERM it doesn't wait for that death,
as a scheduler that signals a whole control group sends SIGKILL to all of it next. It is started as
`python restorer.py PID WATCH ORDERS`, with the standard library alone.
"""

import ctypes
import fcntl
import hashlib
import json
import os
import select
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

START_TIMEOUT_S = 10.0
POLL_S = 0.02
SIGNAL_CHECK_S = 0.2
LOCK_TIMEOUT_S = 2.0
APPLIED_WITHIN_S = 0.2  # Linux applies a limit in a work queue, and shows the old one until then
RECORDS = "/run"  # which is emptied when the machine starts, as its limits are

RestoreAction = dict[str, Any]
"""`{"policy": ..., "holder": ...}` withdraws a request for a limit; `{"nvml": [indices of GPUs]}` unlocks clocks."""


class Restorer:
    """Restores the clocks if this process dies before `close`; start it before changing any clock."""

    def __init__(self, actions: Sequence[RestoreAction]) -> None:
        """Start the process that watches this one, and wait until it is ready; raise OSError if it doesn't start."""
        from elaswave.base import child_process, process_watch, processes  # the small process can't import them

        with process_watch.ProcessWatch(os.getpid(), processes.started_ticks(os.getpid())) as watch:
            arguments = [str(watch.pid), str(watch.fileno()), json.dumps(list(actions))]
            process = subprocess.Popen(
                [sys.executable, "-I", "-S", str(Path(__file__)), *arguments],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                pass_fds=(watch.fileno(),),
                start_new_session=True,
            )
        self._process = child_process.ChildProcess(process)
        assert process.stdout is not None
        with process.stdout as answer:
            if not processes.is_readable(answer.fileno(), START_TIMEOUT_S) or answer.read(1) != b"r":
                self.close()
                raise OSError("the clocks' restorer process did not start")

    def close(self) -> None:
        """End the restorer process, and leave the clocks as they are."""
        self._process.kill()


def request_limit(policy: Path, holder: str, khz: int, up_to_khz: int = 0) -> None:
    """Ask for a limit of the cores in the cpufreq folder `policy`; 0 kHz withdraws the request. Raises OSError.

    Several workers may share a policy, so one record on the machine has its original limit and all requests. The
    highest one applies, and the original limit again when none is left.

    Args:
        holder: who asks, as a pid with any suffix after a slash; the requests of processes that are gone don't count.
        up_to_khz: ask for the original limit if that is higher than `khz`, but for no more than this.
    """
    limit = policy / "scaling_max_freq"
    records = RECORDS if os.access(RECORDS, os.W_OK) else tempfile.gettempdir()
    file = Path(records, f"elaswave-cpufreq-{hashlib.sha256(bytes(policy.resolve())).hexdigest()[:16]}")
    with _locked(policy):
        if not (khz or file.exists()):  # there is no request to withdraw
            return
        original, earlier = json.loads(file.read_text()) if file.exists() else (int(limit.read_text()), {})
        known = {**earlier, holder: max(khz, min(original, up_to_khz))}
        requests = {who: asked for who, asked in known.items() if asked and Path("/proc", who.split("/")[0]).exists()}
        with tempfile.NamedTemporaryFile("w", dir=records, prefix=file.name, delete=False) as draft:
            json.dump([original, requests], draft)
        os.replace(draft.name, file)  # before the limit changes, and whole, as this process may be killed at any time
        target = str(max(requests.values(), default=original))
        limit.write_text(target)
        _wait_until(lambda: limit.read_text().strip() == target, APPLIED_WITHIN_S)
        if not requests:
            file.unlink()


@contextmanager
def _locked(folder: Path) -> Generator[None]:
    """Lock a folder against other processes; one that is stopped with the lock is waited for only briefly."""
    descriptor = os.open(folder, os.O_RDONLY)

    def lock() -> bool:
        with suppress(BlockingIOError):
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return True
        return False

    try:
        _wait_until(lock, LOCK_TIMEOUT_S)
        yield
    finally:
        os.close(descriptor)


def _wait_until(is_done: Callable[[], bool], timeout_s: float) -> None:
    for _ in range(round(timeout_s / POLL_S)):
        if is_done():
            return
        time.sleep(POLL_S)


def restore_clocks(actions: Sequence[RestoreAction]) -> None:
    """Restore clocks by withdrawing requests for limits, or by unlocking GPUs; an action that fails is skipped."""
    for action in actions:
        with suppress(OSError, ValueError):
            if "policy" in action:
                request_limit(Path(action["policy"]), action["holder"], 0)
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
    """Restore the parent process's clocks when it has ended, and from SIGTERM on whenever it may have set one."""
    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    os.write(1, b"r")  # tells the parent that this process is ready
    parent, watch, orders = sys.argv[1:]
    actions = json.loads(orders)
    end = select.poll()
    end.register(int(watch), select.POLLIN)
    while os.getppid() == int(parent):
        if end.poll(1000 * SIGNAL_CHECK_S) and os.getppid() == int(parent):
            time.sleep(POLL_S)  # without pidfds, the watch is readable before the end
        if signal.SIGTERM in signal.sigpending():
            restore_clocks(actions)
    restore_clocks(actions)


if __name__ == "__main__":
    main()
