"""Programs that a sealed process starts, such as `os.system("rm -r out")`: the kernel denies them what would destroy.

Landlock restricts a thread and all that it starts, for good. So a thread of its own starts each program.
https://docs.kernel.org/userspace-api/landlock.html
"""

import contextlib
import ctypes
import os
import posix
import struct
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from elaswave.launch.seal.rules import Rules

CREATE_RULESET, ADD_RULE, RESTRICT_SELF = 444, 445, 446  # system calls, the same on all architectures
ASK_VERSION = PATH_BENEATH = 1
PR_SET_NO_NEW_PRIVS = 38
WRITE_FILE, REMOVE_DIR, REMOVE_FILE, MAKE_DIR, MAKE_FILE, TRUNCATE = (1 << bit for bit in (1, 4, 5, 7, 8, 14))
TRUNCATE_SINCE = 3  # version of Landlock

Result = TypeVar("Result")


def started(rules: Rules, start: Callable[[], Result]) -> Result:
    """Call what starts a program; unrestricted where the kernel has no Landlock."""
    denied = REMOVE_DIR | REMOVE_FILE | TRUNCATE
    if not rules.may_create:
        denied |= WRITE_FILE | MAKE_DIR | MAKE_FILE
    free = ["/dev", *filter(os.path.isdir, rules.temporary)]
    shared = os.path.join(os.path.realpath(tempfile.gettempdir()), "")
    if not os.path.join(os.getcwd(), "").startswith(shared):  # compilers need it; but it may hold the results
        free.append(shared)
    with ThreadPoolExecutor(1, initializer=_restrict_thread, initargs=(denied, free)) as thread:
        return thread.submit(start).result()


def _restrict_thread(denied: int, free: list[str]) -> None:
    libc = ctypes.CDLL(None)
    version = libc.syscall(CREATE_RULESET, None, 0, ASK_VERSION)
    if version < 1:
        return
    if version < TRUNCATE_SINCE:
        denied &= ~TRUNCATE
    ruleset = libc.syscall(CREATE_RULESET, struct.pack("Q", denied), 8, 0)
    if ruleset < 0:
        return
    for folder in free:
        with contextlib.suppress(OSError):
            descriptor = posix.open(folder, os.O_PATH)
            libc.syscall(ADD_RULE, ruleset, PATH_BENEATH, struct.pack("=Qi", denied, descriptor), 0)
            os.close(descriptor)
    libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    libc.syscall(RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)
