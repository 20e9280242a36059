"""Finds processes, sockets and shared memory that have outlived a run on this machine."""

import os
from collections.abc import Iterator
from contextlib import suppress

from elaswave.faults.run_record import RunRecord
from elaswave.run.events import Kind

RUN_FOLDER = b"ELASWAVE_RUN_FOLDER="
PROC = "/proc"
_SOCKET = "socket {}"
_MEMORY = "shared memory {}"


def find_leaks(record: RunRecord) -> Iterator[str]:
    """Yield a message for each process of a run that still lives, and each socket or shared memory still open."""
    run_processes = {(event["pid"], event["started_ticks"]) for event in record.processes}
    owners = {_SOCKET.format(inode): event["pid"] for event in record.processes for inode in event["listeners"]}
    owners |= {_MEMORY.format(event["memory"]): event["pid"] for event in record.all(Kind.JOINED)}
    environment_entries = {
        RUN_FOLDER + os.fsencode(path) for path in (record.folder.absolute(), record.folder.resolve())
    }
    for pid in filter(str.isdigit, os.listdir(PROC)):
        path = f"{PROC}/{pid}"
        if int(pid) == os.getpid() or (ticks := _started_ticks(path)) is None:
            continue
        if (int(pid), ticks) in run_processes or environment_entries & set(_read(f"{path}/environ").split(b"\0")):
            yield f"process {pid} still runs: {_command(path)}"
        for name in sorted(_open_files(path) & owners.keys()):
            yield f"process {pid} has {name} of process {owners[name]}: {_command(path)}"


def _started_ticks(path: str) -> int | None:
    """Return the start time of the process with this folder in /proc; None if it has ended."""
    # After the name, field 0 is the state (Z and X: dead), and field 19 the start time.
    fields = _read(f"{path}/stat").rpartition(b")")[2].split()
    return None if not fields or fields[0] in (b"Z", b"X") else int(fields[19])


def _command(path: str) -> str:
    return _read(f"{path}/cmdline").replace(b"\0", b" ").decode(errors="replace").strip()


def _open_files(path: str) -> set[str]:
    """Return the names of the sockets and shared memory that a process has open.

    A name has the inode, which is unique among sockets, and among shared memory.
    """
    names = set()
    with suppress(OSError):  # the process has ended, or is another user's
        for link in os.listdir(f"{path}/fd"):
            with suppress(OSError):
                target = os.readlink(f"{path}/fd/{link}")
                if target.startswith("socket:"):
                    names.add(_SOCKET.format(target[8:-1]))  # the inode in "socket:[inode]"
                elif target.startswith("/memfd:elaswave"):
                    names.add(_MEMORY.format(os.stat(f"{path}/fd/{link}").st_ino))
    return names


def _read(path: str) -> bytes:
    with suppress(OSError), open(path, "rb", buffering=0) as file:
        return file.read()
    return b""
