"""Virtual hosts on this machine: network namespaces around a router, which can disconnect them.

Nothing of it outlives the process that made it: a namespace has no name, and goes with the last process that has it
open, and all interfaces with it. Whatever hosts say to one another passes the router, which loses it silently when they
are cut, in one direction or in both.
"""

import ctypes
import json
import os
import shutil
import subprocess
from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from elaswave.errors import LaunchError

FILE = "hosts.json"  # file in the run folder of a job on virtual hosts, with the address of its router
PROGRAMS = ("ip", "nsenter")
NETWORK = "10.73"
HOSTS_MAX = 250
TIMEOUT_S = 20.0
_CLONE_NEWNET = 0x40000000


def problem() -> str | None:
    """Return why this machine cannot create virtual hosts, or None if it can."""
    if os.geteuid():
        return "hosts with a network of their own need root"
    if missing := [program for program in PROGRAMS if shutil.which(program) is None]:
        return f"hosts with a network of their own need {', '.join(missing)}: install iproute2 and util-linux"
    try:
        Hosts(2).close()
    except LaunchError as error:
        return str(error)
    return None


@dataclass(frozen=True, slots=True, kw_only=True)
class Router:
    """The network namespace that connects the virtual hosts. Other processes than its creator can use it, too."""

    path: str  # of its namespace; valid while the creator lives
    hosts: int  # how many there are

    def cut(self, sides: Sequence[Sequence[int]], *, one_way: bool = False) -> None:
        """Drop all packets between hosts of different sides; or only those from the first side to the others."""
        self._change_drop_rules("add", sides, one_way)

    def heal(self, sides: Sequence[Sequence[int]], *, one_way: bool = False) -> None:
        self._change_drop_rules("del", sides, one_way)

    def _change_drop_rules(self, operation: str, sides: Sequence[Sequence[int]], one_way: bool) -> None:
        """Add or delete the rules that drop packets between hosts of different sides; `operation` is `add` or `del`."""
        pairs = [
            (sender, receiver)
            for number, side in enumerate(sides[:1] if one_way else sides)
            for other_number, other in enumerate(sides)
            if other_number != number
            for sender in side
            for receiver in other
        ]
        _ip(
            self.path,
            (f"rule {operation} from {address(sender)} to {address(receiver)} blackhole" for sender, receiver in pairs),
        )

    def keep(self, run_folder: Path) -> None:
        """Write the router's address into the run folder, where `find_router` reads it."""
        (run_folder / FILE).write_text(json.dumps({"path": self.path, "hosts": self.hosts}))


def find_router(run_folder: Path) -> Router | None:
    """Return the router of a running job, or None if the job uses this machine's network, or has ended."""
    try:
        stored = json.loads((run_folder / FILE).read_text())
        router = Router(path=str(stored["path"]), hosts=int(stored["hosts"]))
    except OSError, ValueError, KeyError, TypeError:
        return None
    return router if os.path.exists(router.path) else None


class Hosts(AbstractContextManager["Hosts"]):
    """Hosts 0 to `count` - 1, and the `router` between them. They end with the `with` block, or with this process."""

    def __init__(self, count: int) -> None:
        """Create a network namespace for each host and one for the router, and connect them."""
        if not 1 <= count <= HOSTS_MAX:
            raise LaunchError(f"{count} hosts: give 1 to {HOSTS_MAX}")
        self._namespaces: list[int] = []
        try:
            for _ in range(count + 1):
                self._namespaces.append(_new_namespace())
            self.router = Router(path=self._path(count), hosts=count)
            self._connect_to_router(count)
        except BaseException:
            self.close()
            raise

    def _path(self, number: int) -> str:
        return f"/proc/{os.getpid()}/fd/{self._namespaces[number]}"

    def _connect_to_router(self, count: int) -> None:
        """Connect each host to the router by a veth pair, with addresses and a default route."""
        for host in range(count):
            gateway = f"{NETWORK}.{host}.1"
            port = f"host{host}"
            peer = f"link add {port} type veth peer name eth0 netns {self._path(host)}"
            _ip(self.router.path, [peer, f"addr add {gateway}/24 dev {port}", f"link set {port} up"])
            on_host = [f"addr add {address(host)}/24 dev eth0", "link set eth0 up", f"route add default via {gateway}"]
            _ip(self._path(host), ["link set lo up", *on_host])

    def command(self, host: int, command: Sequence[str]) -> list[str]:
        """Return a command line that runs `command` in the network of a virtual host."""
        return ["nsenter", f"--net={self._path(host)}", "--", *command]

    def close(self) -> None:
        """Release the hosts; processes that still run on them keep them alive."""
        while self._namespaces:
            os.close(self._namespaces.pop())

    def __exit__(self, *_: object) -> None:
        self.close()


def address(host: int) -> str:
    return f"{NETWORK}.{host}.2"


def _new_namespace() -> int:
    """Create a network namespace, and return its descriptor.

    A separate thread creates it, as the rest of this process must not move into it.
    """

    def make() -> int:
        """Move this thread into a new network namespace that forwards packets, and return its descriptor."""
        if ctypes.CDLL(None, use_errno=True).unshare(_CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        return os.open("/proc/thread-self/ns/net", os.O_RDONLY)

    with ThreadPoolExecutor(1, "elaswave-namespace") as thread:
        try:
            return thread.submit(make).result()
        except OSError as error:
            raise LaunchError(f"cannot make a network namespace: {error.strerror}") from None


def _ip(namespace: str, lines: Iterable[str]) -> None:
    """Run a batch of `ip` commands in a network namespace. Raises LaunchError if one fails."""
    done = subprocess.run(
        ["nsenter", f"--net={namespace}", "--", "ip", "-batch", "-"],
        input="\n".join(lines) + "\n",
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        check=False,
    )
    if done.returncode:
        raise LaunchError(f"cannot set up the network of the hosts: ip: {done.stderr.strip()}")
