"""Reads from storage that may fail or stall for a while, as a mounted bucket or a network disk does.

Code that supervises a job goes on without an answer. Code that can't decide without one uses `patient_reads`.
"""

import contextlib
import os
import threading
from collections.abc import Callable

PATIENCE_S = 2.0


_stalled: set[threading.Thread] = set()
os.register_at_fork(after_in_child=_stalled.clear)


def attempt[T, Default](access: Callable[[], T], default: Default) -> T | Default:
    """Call `access` in a thread and return its result, or `default` if it raises an OSError or stalls.

    While an earlier access still stalls, `default` is returned at once.
    """
    if any(thread.is_alive() for thread in [*_stalled]):
        return default
    _stalled.clear()
    results: list[T] = []
    errors: list[BaseException] = []

    def run() -> None:
        try:
            with contextlib.suppress(OSError):
                results.append(access())
        except BaseException as error:
            errors.append(error)

    thread = threading.Thread(target=run, name="elaswave-storage", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # at the limit of threads, or at Python's exit
        run()
    else:
        thread.join(PATIENCE_S)
    if thread.is_alive():
        _stalled.add(thread)
    if errors:
        raise errors[0]
    return results[0] if results else default
