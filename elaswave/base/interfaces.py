"""The network interfaces of this host, and which of them NCCL's and gloo's variables name."""

import ctypes
import ipaddress
import socket
from collections.abc import Iterator, Sequence
from typing import NamedTuple

NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
IFF_UP = 0x1
IFF_RUNNING = 0x40
IFF_LOWER_UP = 0x10000  # it has a carrier; the kernel sets IFF_RUNNING up to a second later
_ADDRESS_BYTES = {socket.AF_INET: slice(4, 8), socket.AF_INET6: slice(8, 24)}  # within `sockaddr_in`, `sockaddr_in6`


class Interface(NamedTuple):
    """One address of an interface."""

    name: str
    address: str


class _Entry(ctypes.Structure):
    """The beginning of `struct ifaddrs`."""

    _fields_ = (
        ("next", ctypes.c_void_p),
        ("name", ctypes.c_char_p),
        ("flags", ctypes.c_uint),
        ("address", ctypes.c_void_p),
    )


def of_this_host() -> list[Interface]:
    """Return the addresses at which another host might reach this one: IPv4 first, else in the kernel's order."""
    libc = ctypes.CDLL(None)
    first = ctypes.c_void_p()
    if libc.getifaddrs(ctypes.byref(first)):
        return []  # a sandbox may forbid netlink
    try:
        return sorted(_reachable(first.value), key=lambda interface: ":" in interface.address)
    finally:
        libc.freeifaddrs(first)


def _reachable(pointer: int | None) -> Iterator[Interface]:
    """Yield the addresses of running interfaces in a `getifaddrs` list, except loopback and IPv6 link-local ones."""
    while pointer:
        entry = _Entry.from_address(pointer)
        pointer = entry.next
        is_running = entry.flags & IFF_UP and entry.flags & (IFF_RUNNING | IFF_LOWER_UP)
        family = ctypes.c_ushort.from_address(entry.address).value if entry.address else None
        if not is_running or family not in _ADDRESS_BYTES:
            continue
        address_bytes = _ADDRESS_BYTES[socket.AddressFamily(family)]
        address = ipaddress.ip_address(ctypes.string_at(entry.address, address_bytes.stop)[address_bytes])
        needs_scope = address.version == 6 and address.is_link_local  # which differs from host to host
        if not (address.is_loopback or needs_scope):
            yield Interface(entry.name.decode(errors="replace"), str(address))


def named_by(variable: str, value: str, interfaces: Sequence[Interface]) -> list[Interface]:
    """Return the interfaces that a value of NCCL's or gloo's variable selects.

    gloo takes a list of names. NCCL takes a list of prefixes, or after `=` of names; a `^` before the list excludes
    them.
    """
    is_nccl = variable == NCCL_VARIABLE
    excludes = is_nccl and value.startswith("^")
    value = value.removeprefix("^") if excludes else value
    is_exact = not is_nccl or value.startswith("=")
    words = [word.strip() for word in value.removeprefix("=").split(",")]
    names = [name for word in words if (name := word.partition(":")[0] if is_nccl else word)]  # NCCL reads NAME:PORT

    def matching(name: str) -> list[Interface]:
        return [
            candidate
            for candidate in interfaces
            if (candidate.name == name if is_exact else candidate.name.startswith(name))
        ]

    named = dict.fromkeys(interface for name in names for interface in matching(name))
    return [interface for interface in interfaces if interface not in named] if excludes else list(named)


def likeliest(interfaces: Sequence[Interface]) -> Interface | None:
    """Return the interface that NCCL would choose without its variable: InfiniBand first, Docker's bridge last."""
    return min(
        interfaces,
        key=lambda interface: (not interface.name.startswith("ib"), interface.name.startswith("docker")),
        default=None,
    )
