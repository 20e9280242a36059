"""A standby that waits before the first step leaves a fork of itself behind when it gets a rank.

The standby itself becomes the worker, as it has the connection to the node, and all its threads. The agent adopts the
fork as the next standby. So however many workers fail, the beginning of the script never runs again.

That is so on CPUs. The next standby can't be forked, and starts at the script's first line, if the script runs on an
accelerator. Nor can it if the script has started threads or processes before its first step, has made temporary files,
or shares more than 256 MB. TensorBoard's writer doesn't count as a thread.
"""

import contextlib
import ctypes
import mmap
import os
import random
import socket
import stat
import threading
import time
from collections.abc import Callable
from pathlib import Path

from elaswave.base import background_writes
from elaswave.base.clock import Deadline
from elaswave.base.fork_channel import receive_message, send_message
from elaswave.base.log import worker_log
from elaswave.base.processes import command_of, fork_with_threads
from elaswave.launch import bootstrap, write_sandbox
from elaswave.launch.worker import arrival, hidden_output, semaphores
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE

ADOPTION_SOCKET = "ELASWAVE_ADOPTION_SOCKET"  # name of the socket at which the agent adopts copies
ADOPTION_S = 30.0
POLL_S = 0.002
SHARED_BYTES_MAX = 256 << 20  # of shared memory, of which a copy gets one of its own
HARMLESS_THREADS = ("elaswave-heartbeat", background_writes.THREAD_NAME, "tqdm_monitor")
RESOURCE_TRACKER = "from multiprocessing.resource_tracker import"
"""The command of the process that a lock of `multiprocessing`, such as tqdm's, starts. A fork starts its own."""
NO_COPIES_MARK = "no-copies"  # a file in the run folder: the user knows why there are none

_agent_connection: socket.socket | None = None


def announce_copy() -> None:
    """Connect to the agent, to tell it that this spare will fork the next spare when it gets a rank.

    If the connection fails, no such copy is made.
    """
    global _agent_connection
    if _agent_connection is None and ADOPTION_SOCKET in os.environ:
        _agent_connection = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        _agent_connection.settimeout(ADOPTION_S)
        try:
            _agent_connection.connect("\0" + os.environ[ADOPTION_SOCKET])
        except OSError:
            _agent_connection.close()
            del os.environ[ADOPTION_SOCKET]
            _agent_connection = None


def leave_copy(prepare: Callable[[], str], close_connections: Callable[[], None]) -> bool:
    """Fork the next spare, as this one has got a rank; return True in that copy, once the agent has adopted it.

    Args:
        prepare: makes the process fit for a fork; returns why it isn't, or nothing.
        close_connections: closes the connections of the job in the copy, without a word to their peers.
    """
    global _agent_connection
    agent_connection = _agent_connection
    _agent_connection = None
    if agent_connection is None:
        return False
    with agent_connection:
        shared = _shared_memory()
        if why := _why_no_copy(shared) or prepare():
            _print_once(f"further replacements will run the script from its first line, as {why}")
            return False
        contents = {start: ctypes.string_at(start, size) for start, size in shared}
        positions = _file_positions()
        random_state = random.getstate()  # Python seeds this generator anew in a fork
        try:
            intermediate_pid = fork_with_threads()
        except OSError as error:
            _print_once(f"further replacements will run the script from its first line, as a fork has failed: {error}")
            return False
        if intermediate_pid:
            threading.Thread(target=_reap, args=(intermediate_pid,), name="elaswave-reaper", daemon=True).start()
            return False
        try:
            os.setsid()
            close_connections()
            _separate_from_original(agent_connection, positions, contents)
            _be_adopted(agent_connection)
        except BaseException:
            os._exit(bootstrap.EXIT_ORPHAN)
    random.setstate(random_state)
    return True


def _reap(pid: int) -> None:
    with contextlib.suppress(ChildProcessError):
        os.waitpid(pid, 0)


def _why_no_copy(shared: list[tuple[int, int]]) -> str:
    """Return why a fork of this process would not work as a spare; empty if it would.

    A copy would lack threads and children, and wait for ever for what they hold.
    """
    threads = [thread for thread in threading.enumerate() if thread is not threading.main_thread()]
    if names := [thread.name for thread in threads if thread.name not in HARMLESS_THREADS]:
        return f"it has threads that a fork would lack ({', '.join(names)})"
    with contextlib.suppress(OSError):
        children = (int(pid) for path in Path("/proc/self/task").glob("*/children") for pid in path.read_text().split())
        if not all(command_of(pid)[-1].startswith(RESOURCE_TRACKER) for pid in children):
            return "it has processes of its own, which a fork would lack"
    if write_sandbox.has_temporary_files():
        return "it has temporary files, which it would change or remove under a fork"
    if (size := sum(size for _, size in shared)) > SHARED_BYTES_MAX:
        return f"it shares {size >> 20} MB of memory, which a fork would change, too"
    return ""


def _print_once(text: str) -> None:
    """Warn why spares leave no forks of themselves, once in the whole run: a file in the run folder marks that."""
    with contextlib.suppress(KeyError, OSError):
        Path(os.environ[RUN_FOLDER_VARIABLE], NO_COPIES_MARK).touch(exist_ok=False)
        worker_log.warning(text)


def _shared_memory() -> list[tuple[int, int]]:
    """Return the start and size of each memory range that a fork would share with this process.

    `multiprocessing.Value` has such memory.
    """
    ranges = list[tuple[int, int]]()
    for line in Path("/proc/self/maps").read_text().splitlines():
        addresses, permissions, *_ = line.split()
        # Mapped files of the write sandbox don't count: the worker remaps them to the real files.
        if permissions == "rw-s" and write_sandbox.original_of(line) is None:
            start, stop = (int(address, 16) for address in addresses.split("-"))
            ranges.append((start, stop - start))
    return ranges


def _file_positions() -> dict[int, int]:
    """Return the position of each open regular file by descriptor, so that a fork can reopen the files there."""
    files = [descriptor for descriptor, status in write_sandbox.open_descriptors() if stat.S_ISREG(status.st_mode)]
    return {descriptor: os.lseek(descriptor, 0, os.SEEK_CUR) for descriptor in files}


def _separate_from_original(
    agent_connection: socket.socket, positions: dict[int, int], contents: dict[int, bytes]
) -> None:
    """Make this fork share nothing with the worker that it comes from: no file position, connection or memory.

    `positions` has the files' positions by descriptor, and `contents` the shared memory by address, both from before
    the fork. Only `agent_connection` stays connected.
    """
    for descriptor, status in write_sandbox.open_descriptors():
        if descriptor in positions:
            with contextlib.suppress(OSError):
                write_sandbox.reopen(descriptor, Path(f"/proc/self/fd/{descriptor}"), positions[descriptor])
        elif (
            stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode)
        ) and descriptor != agent_connection.fileno():
            dead_socket, peer = socket.socketpair()  # a pool of connections finds it closed, and makes another
            peer.close()
            hidden_output.replace_descriptor(descriptor, dead_socket.detach())
    for start, content in contents.items():
        write_sandbox.map_shared(start, len(content), mmap.PROT_READ | mmap.PROT_WRITE)
        ctypes.memmove(start, content, len(content))


def _be_adopted(agent_connection: socket.socket) -> None:
    """Become a child of the agent, with the variables and streams that it sends.

    This forks once more: when the process in between has ended, the kernel makes the agent the parent.
    """
    agent = int(os.environ[bootstrap.PARENT_PID])
    deadline = Deadline(ADOPTION_S)
    send_message(agent_connection, {})  # tells the agent that this fork is ready
    request, (stdout, stderr) = receive_message(agent_connection)
    if fork_with_threads():
        os._exit(0)
    while os.getppid() != agent:
        if deadline.passed():
            raise TimeoutError
        time.sleep(POLL_S)
    os.setsid()
    bootstrap.die_with_parent(agent)
    semaphores.name_after_worker()
    os.environ.update({**request, arrival.SPARE: "1", bootstrap.WORKER_PID: str(os.getpid())})
    write_sandbox.begin_copy(stdout, stderr)
    send_message(agent_connection, {"pid": os.getpid()})
