"""Signals to the script's own processes, such as those of loaders and pools.

Schedulers and terminals may signal all processes of a job at once, but the worker needs these to finish its step. So
they ignore a signal that the worker has got as well, and obey all others, such as that of `terminate()`.
"""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Callable, Collection
from functools import cache, partial
from multiprocessing import forkserver
from pathlib import Path
from types import FrameType
from typing import Any, NamedTuple

from elaswave.base import linux
from elaswave.base.clock import SYSTEM
from elaswave.base.patches import Patch

LOADER_SERVER = Patch(
    name="loader-server",
    reads=("multiprocessing.forkserver:_forkserver", "multiprocessing.forkserver:ForkServer._preload_modules"),
    reason=(
        "A signal to all processes of a job would end Python's fork server, and with it the loaders that a worker "
        "needs to finish its step. This adds a module to those that the server imports."
    ),
    tested="python",
    switch="Call `multiprocessing.set_forkserver_preload` after the job has begun.",
)

LOG_NAME = "elaswave-signals"  # of the memory file; the numbers of the handled signals follow
SERVER_MODULE = f"{__package__}.loader_server"
SAME_SIGNAL_S = 0.2  # a signal to all processes reaches them within this time
POLL_S = 0.01
LINGER_S = 60.0  # after such a signal a process of the script ends by itself, if the worker has not ended it by then


class SignalLog(NamedTuple):
    path: str = ""  # of the file to which a worker's signals are written
    numbers: tuple[int, ...] = ()  # of the signals that it handles


_worker_log = SignalLog()
_ignored_counts: dict[int, int] = {}  # how many signals this process has ignored, by number


def record_signals(numbers: Collection[int]) -> Callable[[], None]:
    """Begin to log this worker's signals to a memory file, and return a function that ends this.

    Its child processes read the log, to ignore a signal among `numbers` that was sent to the whole job.
    """
    global _worker_log
    descriptor = linux.memfd_create(" ".join([LOG_NAME, *map(str, numbers)]))
    os.set_blocking(descriptor, False)
    previous = signal.set_wakeup_fd(descriptor, warn_on_full_buffer=False)  # written at once, even if Python is busy
    if previous >= 0:
        signal.set_wakeup_fd(previous)  # the script's event loop needs its own descriptor, so restore it
    _register_fork_handler()
    _extend_to_fork_server()
    _worker_log = SignalLog(f"/proc/{os.getpid()}/fd/{descriptor}", tuple(numbers))

    def stop_recording() -> None:
        global _worker_log
        if _worker_log.numbers:
            _worker_log = SignalLog()
            if previous < 0:
                signal.set_wakeup_fd(-1)
            os.close(descriptor)

    return stop_recording


def worker_signal_log() -> SignalLog:
    """Return the signal log that a process which this one starts must pass to `ignore_signals_shared_with`."""
    return _worker_log


def signal_log_of(pid: int) -> SignalLog:
    """Return the signal log of another process; an empty one if it has none."""
    for path in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(OSError):  # it has closed the descriptor meanwhile
            name, *numbers = os.readlink(path).removesuffix(" (deleted)").split(" ")
            if name == f"/memfd:{LOG_NAME}":
                return SignalLog(str(path), tuple(map(int, numbers)))
    return SignalLog()


def _extend_to_fork_server() -> None:
    """Have the fork server of `multiprocessing` ignore the worker's signals, too, unless it is running already."""
    LOADER_SERVER.check()
    server: Any = forkserver._forkserver
    server._preload_modules = [*dict.fromkeys([*server._preload_modules, SERVER_MODULE])]


@cache
def _register_fork_handler() -> None:
    os.register_at_fork(after_in_child=lambda: ignore_signals_shared_with(_worker_log))


def ignore_signals_shared_with(worker_log: SignalLog, *, is_of_loader: bool = False) -> None:
    """Make this process of the script ignore the signals that the worker gets, too.

    Does nothing if the worker handles none. A process that `is_of_loader` obeys SIGTERM with status 0, as torch's
    handler does: Python sends that at its exit, and torch would report any other end as an error.
    """
    global _worker_log
    if worker_log.numbers:
        signal.set_wakeup_fd(-1)
        _worker_log = worker_log
        _ignored_counts.clear()
        for number in worker_log.numbers:
            signal.signal(number, partial(_on_signal, is_of_loader=is_of_loader))


def _on_signal(number: int, frame: FrameType | None, *, is_of_loader: bool) -> None:
    """Ignore a signal that the worker has got as well, but exit after `LINGER_S`; obey any other as by default."""
    for _ in range(round(SAME_SIGNAL_S / POLL_S)):
        if _has_reached_worker(number):
            _ignored_counts[number] = _ignored_counts.get(number, 0) + 1
            timer = threading.Timer(LINGER_S, os._exit, [128 + number])
            timer.daemon = True
            timer.start()
            return
        time.sleep(POLL_S)
    if number == signal.SIGINT:
        signal.default_int_handler(number, frame)
    if number == signal.SIGTERM and is_of_loader:
        os._exit(0)
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


def _has_reached_worker(number: int) -> bool:
    """Return whether the worker has just got this signal, too, which means that it was sent to the whole job."""
    try:
        worker_signals = Path(_worker_log.path).read_bytes()
        last_signal_s = os.stat(_worker_log.path).st_mtime
    except OSError:
        return False
    # The log has one byte for each signal that the worker has received: its number.
    is_new = worker_signals.count(number) > _ignored_counts.get(number, 0)
    return is_new and SYSTEM.wall() - last_signal_s < SAME_SIGNAL_S
