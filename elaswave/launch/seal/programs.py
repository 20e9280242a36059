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

from elaswave.launch.seal.rules import SealRules

CREATE_RULESET = 444  # numbers of system calls, the same on all architectures
ADD_RULE = 445
RESTRICT_SELF = 446
ASK_VERSION = 1
PATH_BENEATH = 1
PR_SET_NO_NEW_PRIVS = 38
WRITE_FILE = 1 << 1
REMOVE_DIR = 1 << 4
REMOVE_FILE = 1 << 5
MAKE_DIR = 1 << 7
MAKE_FILE = 1 << 8
TRUNCATE = 1 << 14
TRUNCATE_SINCE = 3  # version of Landlock

Result = TypeVar("Result")


def start_restricted(rules: SealRules, start: Callable[[], Result]) -> Result:
    """Call what starts a program; unrestricted where the kernel has no Landlock."""
    denied = REMOVE_DIR | REMOVE_FILE | TRUNCATE
    if not rules.may_create:
        denied |= WRITE_FILE | MAKE_DIR | MAKE_FILE
    writable_folders = ["/dev", *filter(os.path.isdir, rules.temporary)]
    temporary_folder = os.path.join(os.path.realpath(tempfile.gettempdir()), "")
    if not os.path.join(os.getcwd(), "").startswith(temporary_folder):  # compilers need it; but it may hold the results
        writable_folders.append(temporary_folder)
    with ThreadPoolExecutor(1, initializer=_restrict_thread, initargs=(denied, writable_folders)) as thread:
        return thread.submit(start).result()


def _restrict_thread(denied: int, writable_folders: list[str]) -> None:
    libc = ctypes.CDLL(None)
    version = libc.syscall(CREATE_RULESET, None, 0, ASK_VERSION)
    if version < 1:
        return
    if version < TRUNCATE_SINCE:
        denied &= ~TRUNCATE
    ruleset = libc.syscall(CREATE_RULESET, struct.pack("Q", denied), 8, 0)
    if ruleset < 0:
        return
    for folder in writable_folders:
        with contextlib.suppress(OSError):
            descriptor = posix.open(folder, os.O_PATH)
            libc.syscall(ADD_RULE, ruleset, PATH_BENEATH, struct.pack("=Qi", denied, descriptor), 0)
            os.close(descriptor)
    libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    libc.syscall(RESTRICT_SELF, ruleset, 0)
    os.close(ruleset)
