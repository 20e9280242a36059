"""Graceful shutdown of a worker: at SIGTERM, SIGINT or SIGUSR1 it finishes the step, hands over its state, and exits.

Clusters send SIGTERM to every process of a job, and some terminals SIGINT. If the workers died at once, the state would
be lost. A second signal ends the worker at once, and so does the first one before the worker is a member. At the time
limit of a job Slurm sends SIGTERM twice in a row (`_rpc_timelimit` in its src/slurmd/slurmd/req.c): that counts as one.

Two signals within 2 s count as one, except for a second Ctrl-C. A script that catches the `KeyboardInterrupt` can still
use `job.save` and `job.is_main`, but not `job.share` or further steps. After the training, Ctrl-C interrupts at once. A
job that waits for workers exits at once. Plain `python train.py` saves its step if checkpoints are on, and otherwise
exits at once. SIGHUP stops a job, too, except under `nohup`.
"""

import errno
import io
import os
import signal
import sys
import threading
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from elaswave.base.clock import SYSTEM, Clock
from elaswave.launch.worker import child_signals
from elaswave.launch.worker.status import this_worker

NOTICE_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)  # Slurm's users ask for the last before the end
TORCH_SIGNALS = "TORCHELASTIC_SIGNALS_TO_HANDLE"  # at which torch kills all workers
ONE_NOTICE_S = 2.0  # a signal within this time of the first is a repetition of it, unless a person has pressed Ctrl-C
_DEFAULT_HANDLERS = (signal.SIG_DFL, signal.default_int_handler)

_release_latest: Callable[[], None] | None = None  # see `leave_at_notice`


class Notice:
    """The first signal that has asked this process to end."""

    def __init__(self, clock: Clock = SYSTEM) -> None:
        self.signal: signal.Signals | None = None
        self._clock = clock
        self._first_signal_s = 0.0

    def record(self, number: int) -> bool:
        """Record a signal; true when it is a second one, after which everything must end at once."""
        now = self._clock.monotonic()
        if self.signal is None:
            self.signal = signal.Signals(number)
            self._first_signal_s = now
            return False
        return number == signal.SIGINT or now - self._first_signal_s >= ONE_NOTICE_S


def launcher_signals() -> tuple[signal.Signals, ...]:
    """Return the signals at which a launcher stops its job.

    They include SIGHUP, that of a closed terminal, unless `nohup` has started the launcher.
    """
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return (*NOTICE_SIGNALS, *hangup, *_added_signals(os.environ.get(TORCH_SIGNALS, "")))


def _added_signals(names: str) -> list[signal.Signals]:
    """Return the signals that `--signals-to-handle` names beyond the usual ones.

    torchrun passes these on, so that a script can save.
    """
    named = {name.strip() for name in names.split(",")}
    usual = (*NOTICE_SIGNALS, signal.SIGHUP, signal.SIGQUIT, signal.SIGKILL, signal.SIGSTOP)
    return [number for number in signal.Signals if number.name in named and number not in usual]


def forwarded_signal(number: int) -> int:
    """Return the signal that a launcher sends its processes for one that it has got.

    SIGHUP becomes SIGTERM, as scripts are not written to save at SIGHUP.
    """
    return signal.SIGTERM if number == signal.SIGHUP else number


def outlast_terminal() -> None:
    """Drop what this process prints once its terminal is closed: an error in `print` would end it before it saves."""
    for stream in (sys.__stdout__, sys.__stderr__):
        if stream is not None and not stream.closed and stream.isatty():
            file: Any = getattr(stream.buffer, "raw", stream.buffer)
            file.write = partial(_write_to_terminal, file)  # on the object: loggers hold the streams already


def _write_to_terminal(file: io.FileIO, data: bytes) -> int:
    """Write to a terminal, and pretend success if it has been closed."""
    try:
        return type(file).write(file, data)
    except OSError as error:
        if error.errno != errno.EIO:
            raise
        return len(data)


def leave_at_notice(leave: Callable[[int], None]) -> Callable[[], None]:
    """Call `leave` at the first SIGTERM, SIGINT or SIGUSR1, so that the worker can finish its step before it ends.

    Signals that the script handles itself are left alone. Returns a function that restores the old handlers. That of an
    earlier call is called here, as a job that an error has left open would otherwise take this one's signals.
    """
    global _release_latest
    replaced_handlers = dict[int, Any]()
    if threading.current_thread() is not threading.main_thread():
        return replaced_handlers.clear  # a no-op: only the main thread can set signal handlers

    if _release_latest is not None:
        _release_latest()
    outlast_terminal()
    notice = Notice()

    def on_signal(number: int, _frame: FrameType | None) -> None:
        """Begin to leave at the first signal; die at once at a second one, or if the worker is no member yet."""
        is_first = notice.signal is None
        if notice.record(number) or this_worker.epoch < 0:
            signal.signal(number, signal.SIG_DFL)
            os.kill(os.getpid(), number)
        if is_first:
            leave(number)
        if number == signal.SIGINT and this_worker.has_finished:  # after its training, a script has no step to finish
            raise KeyboardInterrupt

    def release() -> None:
        global _release_latest
        if _release_latest is release:
            _release_latest = None
            stop_recording()
            for number, handler in replaced_handlers.items():
                if signal.getsignal(number) is on_signal:
                    signal.signal(number, handler)

    for number in NOTICE_SIGNALS:
        if (handler := signal.getsignal(number)) in _DEFAULT_HANDLERS:
            signal.signal(number, on_signal)
            replaced_handlers[number] = handler
    stop_recording = child_signals.record_signals(replaced_handlers)
    _release_latest = release
    return release
