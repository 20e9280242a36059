"""Small writes that must stop neither a step nor a heartbeat if their storage stalls.

One thread of the process does them. The caller waits for it, so on healthy storage a write is done on return. Once a
wait has timed out, nobody waits until the thread has caught up.
"""

import os
import threading
from collections.abc import Callable, Hashable
from functools import partial

from elaswave.base.log import log

STALL_S = 0.5  # well below the time after which a silent process is suspected
FLUSH_S = 60.0
RETRY_S = 0.2
THREAD_NAME = "elaswave-writes"


class BackgroundWrites:
    """A queue of writes, at most one for each target, and the thread that does them."""

    def __init__(self) -> None:
        self._reset()
        os.register_at_fork(after_in_child=self._reset)

    def _reset(self) -> None:
        """Start with an empty queue and no thread: at creation, and in a forked child, which inherits no thread."""
        lock = threading.RLock()
        self._has_work = threading.Condition(lock)
        self._has_caught_up = threading.Condition(lock)
        self._pending = dict[Hashable, Callable[[], object]]()
        self._failed = dict[Hashable, Callable[[], object]]()  # to be tried again
        self._is_busy = False
        self._is_stalled = False
        self._thread: threading.Thread | None = None

    def write(self, target: Hashable, work: Callable[[], object], *, waits: bool = True, retries: bool = False) -> None:
        """Call `work` in the writer thread, in place of a pending write to the same target. Its OSError is dropped.

        Args:
            target: any key for what is written, such as a path.
            waits: wait up to `STALL_S` for the write, unless the storage is known to stall.
            retries: call `work` again until it succeeds or its folder is gone. Nobody waits for those calls.
        """
        with self._has_work:
            self._failed.pop(target, None)
            self._pending[target] = partial(self._try, target, work) if retries else work
            self._is_busy = True
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name=THREAD_NAME, daemon=True)
                self._thread.start()
            self._has_work.notify()
            if waits and not self._is_stalled:
                self._is_stalled = not self.flush(STALL_S)

    def flush(self, timeout_s: float = FLUSH_S) -> bool:
        """Wait for all pending writes, also if the storage stalls, and return whether they were done in time."""
        with self._has_caught_up:
            return self._has_caught_up.wait_for(lambda: not self._is_busy, timeout_s)

    def _try(self, target: Hashable, work: Callable[[], object]) -> None:
        """Call `work`, and keep it for a retry after an OSError, unless its folder is gone or a newer write waits."""
        try:
            work()
        except FileNotFoundError:
            pass
        except OSError:
            with self._has_work:
                if target not in self._pending:
                    self._failed[target] = partial(self._try, target, work)

    def _run(self) -> None:
        """Do the queued writes one by one, for ever, in the writer thread. No error of a write ends the loop."""
        while True:
            try:
                self._take_next()()  # waits for a write, and calls it
            except OSError:
                pass  # a full disk must not end the training
            except Exception as error:
                log.warning(f"a write to the run folder has failed: {error!r}")

    def _take_next(self) -> Callable[[], object]:
        """Wait for the next write and return it. While none is pending, failed writes come again after `RETRY_S`."""
        with self._has_work:
            while not self._pending:
                self._is_busy = self._is_stalled = False
                self._has_caught_up.notify_all()
                if not self._has_work.wait(RETRY_S if self._failed else None):
                    self._pending = self._failed | self._pending
                    self._failed = {}
            return self._pending.pop(next(iter(self._pending)))


background = BackgroundWrites()
