"""The understudy: a spare that lives through every step, and leaves a copy of itself behind when it gets a rank.

The spare itself becomes the worker, as it has the connection to the node, and all its threads. The copy is a fork; the
agent adopts it as the next spare. So however many workers are lost, no line of the script runs again.
"""

import contextlib
import ctypes
import fcntl
import mmap
import os
import posix
import random
import socket
import stat
import threading
import time
import warnings
from collections.abc import Callable
from pathlib import Path

from elaswave.base.clock import Deadline
from elaswave.base.fork_channel import receive_message, send_message
from elaswave.launch import arrival, bootstrap, seal
from elaswave.run.run_folder import VARIABLE

DOOR = "ELASWAVE_UNDERSTUDY_DOOR"  # name of the socket at which the agent adopts copies
ADOPTION_S = 30.0
LOOK_S = 0.002
SHARED_BYTES_MAX = 256 << 20  # of shared memory, of which a copy gets one of its own
HARMLESS_THREADS = ("elaswave-heartbeat", "tqdm_monitor")
MAP_FIXED = 0x10
TOLD = "no-copies"  # a file in the run folder: the user knows why there are none

_door: socket.socket | None = None


def announce() -> None:
    """Tell the agent that this spare will leave a copy, or close the connection if it can't."""
    global _door
    if _door is None and DOOR in os.environ:
        _door = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        _door.settimeout(ADOPTION_S)
        try:
            _door.connect("\0" + os.environ[DOOR])
        except OSError:
            _door.close()
            del os.environ[DOOR]
            _door = None


def leave_copy(prepare: Callable[[], str], let_go: Callable[[], None]) -> bool:
    """This spare has got a rank: fork the next one. True in that copy, once the agent has adopted it.

    Args:
        prepare: makes the process fit for a fork; returns why it isn't, or nothing.
        let_go: closes the connections of the job in the copy, without a word to their peers.
    """
    global _door
    door = _door
    _door = None
    if door is None:
        return False
    with door:
        shared = _shared_memory()
        if why := _why_no_copy(shared) or prepare():
            _tell_once(f"further lost workers will run the script from its first line, as {why}")
            return False
        contents = {start: ctypes.string_at(start, size) for start, size in shared}
        positions = _positions()
        drawn = random.getstate()  # Python seeds this generator anew in a fork
        try:
            first_fork = _fork()
        except OSError as error:
            _tell_once(f"further lost workers will run the script from its first line, as a fork has failed: {error}")
            return False
        if first_fork:
            threading.Thread(target=_reap, args=(first_fork,), name="elaswave-reaper", daemon=True).start()
            return False
        try:
            os.setsid()
            let_go()
            _part_from_original(door, positions, contents)
            _be_adopted(door)
        except BaseException:
            os._exit(bootstrap.EXIT_ORPHAN)
    random.setstate(drawn)
    return True


def _fork() -> int:
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)  # about forking with threads, which were looked at
        return os.fork()


def _reap(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _why_no_copy(shared: list[tuple[int, int]]) -> str:
    """A copy would lack threads and children, and wait for ever for what they hold."""
    threads = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    if names := [thread.name for thread in threads if thread.name not in HARMLESS_THREADS]:
        return f"it has threads that a copy would lack ({', '.join(names)})"
    with contextlib.suppress(OSError):
        if any(path.read_text() for path in Path("/proc/self/task").glob("*/children")):
            return "it has processes of its own, which a copy would lack"
    if (size := sum(size for _, size in shared)) > SHARED_BYTES_MAX:
        return f"it shares {size >> 20} MB of memory, which a copy would change, too"
    return ""


def _tell_once(text: str) -> None:
    with contextlib.suppress(KeyError, OSError):
        Path(os.environ[VARIABLE], TOLD).touch(exist_ok=False)
        seal.print_line(text)


def _shared_memory() -> list[tuple[int, int]]:
    """Start and size of the memory that a fork would share with this process, as in `multiprocessing.Value`."""
    ranges = list[tuple[int, int]]()
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, *_ = line.split()
        if permissions == "rw-s":
            start, stop = (int(address, 16) for address in addresses.split("-"))
            ranges.append((start, stop - start))
    return ranges


def _positions() -> dict[int, int]:
    files = [descriptor for descriptor, status in seal.open_descriptors() if stat.S_ISREG(status.st_mode)]
    return {descriptor: os.lseek(descriptor, 0, os.SEEK_CUR) for descriptor in files}


def _part_from_original(door: socket.socket, positions: dict[int, int], contents: dict[int, bytes]) -> None:
    """Share nothing with the worker: no position in a file, no connection, no memory."""
    for descriptor, status in seal.open_descriptors():
        if descriptor in positions:
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL) & (os.O_ACCMODE | os.O_APPEND)
            with contextlib.suppress(OSError):
                again = posix.open(f"/proc/self/fd/{descriptor}", flags)
                os.lseek(again, positions[descriptor], os.SEEK_SET)
                seal.replace_descriptor(descriptor, again)
        elif (stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode)) and descriptor != door.fileno():
            near, far = socket.socketpair()  # a pool of connections finds it closed, and makes another
            far.close()
            seal.replace_descriptor(descriptor, near.detach())
    map_memory = ctypes.CDLL(None).mmap
    map_memory.argtypes = [ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int, ctypes.c_int, ctypes.c_int, ctypes.c_long]
    for start, content in contents.items():
        kind = mmap.MAP_SHARED | mmap.MAP_ANONYMOUS | MAP_FIXED
        map_memory(start, len(content), mmap.PROT_READ | mmap.PROT_WRITE, kind, -1, 0)
        ctypes.memmove(start, content, len(content))


def _be_adopted(door: socket.socket) -> None:
    """Fork once more: when the process in between has ended, the kernel makes the agent the parent."""
    agent = int(os.environ[bootstrap.PARENT_PID])
    deadline = Deadline(ADOPTION_S)
    send_message(door, {})
    request, (stdout, stderr) = receive_message(door)
    if _fork():
        os._exit(0)
    while os.getppid() != agent:
        if deadline.passed():
            raise TimeoutError
        time.sleep(LOOK_S)
    os.setsid()
    bootstrap.die_with_parent(agent)
    os.environ.update({**request, arrival.SPARE: "1", bootstrap.WORKER_PID: str(os.getpid())})
    seal.begin_copy(stdout, stderr)
    send_message(door, {"pid": os.getpid()})
