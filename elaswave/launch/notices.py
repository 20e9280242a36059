"""Graceful shutdown of a worker: at SIGTERM, SIGINT or SIGUSR1 it finishes the step, hands over its state, and exits.

Clusters send SIGTERM to every process of a job, and some terminals SIGINT. If the workers died at once, the state would
be lost. A second signal ends the worker at once, and so does the first one before the worker is a member. At the time
limit of a job Slurm sends SIGTERM twice in a row (`_rpc_timelimit` in its src/slurmd/slurmd/req.c): that counts as one.
"""

import errno
import io
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from functools import cache, partial
from pathlib import Path
from types import FrameType
from typing import Any

from elaswave.base.clock import SYSTEM, Clock
from elaswave.launch.exit_report import this_worker

# Signals to the script's own processes, such as those of loaders and pools. Schedulers and terminals may signal all
# processes of a job at once, but the worker needs these to finish its step. So they pass over a signal that the worker
# has got as well, and heed all others, as of `terminate()`.

TOGETHER_S = 0.2  # a signal to all processes reaches them within this time
LOOK_S = 0.01
HELP_S = 60.0  # after such a signal a process of the script ends by itself, if the worker has not ended it by then

Watched = tuple[str, tuple[int, ...]]
"""The file to which a worker's signals are written, and the numbers of those that it handles."""

_worker: Watched = "", ()
_passed: dict[int, int] = {}  # how many signals this process has passed over, by number


def record(numbers: Iterable[int]) -> Callable[[], None]:
    """Begin to write down the signals of this process, for those that it starts; returns a function that ends this."""
    global _worker
    descriptor = os.memfd_create("elaswave-signals")
    os.set_blocking(descriptor, False)
    before = signal.set_wakeup_fd(descriptor, warn_on_full_buffer=False)  # written at once, even if Python is busy
    if before >= 0:
        signal.set_wakeup_fd(before)  # of an event loop of the script
    _follow_after_forks()
    _worker = f"/proc/{os.getpid()}/fd/{descriptor}", tuple(numbers)

    def end() -> None:
        global _worker
        if _worker[1]:
            _worker = "", ()
            if before < 0:
                signal.set_wakeup_fd(-1)
            os.close(descriptor)

    return end


def worker() -> Watched:
    """What a process that this one starts must pass to `follow`."""
    return _worker


@cache
def _follow_after_forks() -> None:
    os.register_at_fork(after_in_child=lambda: follow(_worker))


def follow(watched: Watched) -> None:
    """In a process of the script: pass over the signals that the worker gets, too; does nothing if it handles none."""
    global _worker
    if watched[1]:
        signal.set_wakeup_fd(-1)
        _worker = watched
        _passed.clear()
        for number in watched[1]:
            signal.signal(number, _on_signal)


def _on_signal(number: int, frame: FrameType | None) -> None:
    for _ in range(round(TOGETHER_S / LOOK_S)):
        if _heard_by_worker(number):
            _passed[number] = _passed.get(number, 0) + 1
            timer = threading.Timer(HELP_S, os._exit, [128 + number])
            timer.daemon = True
            timer.start()
            return
        time.sleep(LOOK_S)
    if number == signal.SIGINT:
        signal.default_int_handler(number, frame)
    signal.signal(number, signal.SIG_DFL)
    os.kill(os.getpid(), number)


def _heard_by_worker(number: int) -> bool:
    try:
        heard = Path(_worker[0]).read_bytes()
        at = os.stat(_worker[0]).st_mtime
    except OSError:
        return False
    return heard.count(number) > _passed.get(number, 0) and SYSTEM.wall() - at < TOGETHER_S


NOTICES = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)  # the last is what Slurm's users ask for before the end
ONE_NOTICE_S = 2.0  # a signal within this time of the first is a repetition of it, unless a person has pressed Ctrl-C
_DEFAULTS = (signal.SIG_DFL, signal.default_int_handler)


class Notice:
    def __init__(self, clock: Clock = SYSTEM) -> None:
        self.signal: signal.Signals | None = None
        self._clock = clock
        self._given_s = 0.0

    def take(self, number: int) -> bool:
        """Record a signal; true when it is a second one, after which everything must end at once."""
        now = self._clock.monotonic()
        if self.signal is None:
            self.signal = signal.Signals(number)
            self._given_s = now
            return False
        return number == signal.SIGINT or now - self._given_s >= ONE_NOTICE_S


def of_launchers() -> tuple[signal.Signals, ...]:
    """The signals at which a launcher stops its job: also that of a closed terminal, unless `nohup` has started it."""
    return NOTICES if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else (*NOTICES, signal.SIGHUP)


def passed_on(number: int) -> int:
    """The signal by which a launcher tells its processes of its own; scripts are not written to save at SIGHUP."""
    return signal.SIGTERM if number == signal.SIGHUP else number


def outlast_terminal() -> None:
    """Drop what this process prints once its terminal is closed: an error in `print` would end it before it saves."""
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream is not None and not stream.closed and stream.isatty():
            file: Any = getattr(stream.buffer, "raw", stream.buffer)
            file.write = partial(_write_to_terminal, file)  # on the object: loggers hold the streams already


def _write_to_terminal(file: io.FileIO, data: bytes) -> int:
    try:
        return type(file).write(file, data)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return len(data)


def end_as_first_process() -> None:
    """Let SIGTERM end this process also as PID 1 of a container; else `docker stop` times out on a waiting node."""
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, lambda number, _frame: os._exit(128 + number))


def leave_at_notice(leave: Callable[[int], None]) -> Callable[[], None]:
    """Call `leave` at the first of the `NOTICES`, unless the script handles it; returns a function to end this."""
    before = dict[int, Any]()
    if threading.current_thread() is not threading.main_thread():
        return before.clear

    outlast_terminal()
    notice = Notice()

    def on_signal(number: int, _frame: FrameType | None) -> None:
        first = notice.signal is None
        if notice.take(number) or this_worker.epoch < 0:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        if first:
            leave(number)
        if number == signal.SIGINT and this_worker.has_finished:  # behind its training, a script has no step to finish
            raise KeyboardInterrupt

    def release() -> None:
        end_record()
        while before:
            signal.signal(*before.popitem())

    for number in NOTICES:
        if (handler := signal.getsignal(number)) in _DEFAULTS:
            signal.signal(number, on_signal)
            before[number] = handler
    end_record = record(before)
    return release
