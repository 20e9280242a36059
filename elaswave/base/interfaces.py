"""The network interfaces of this host, and which of them NCCL's and gloo's variables name."""

import fcntl
import ipaddress
import socket
import struct
from array import array
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

lazy import psutil

NCCL_VARIABLE = "NCCL_SOCKET_IFNAME"
GLOO_VARIABLE = "GLOO_SOCKET_IFNAME"
SIOCETHTOOL, ETHTOOL_GLINK = 0x8946, 0xA


class Interface(NamedTuple):
    """One address of an interface."""

    name: str
    address: str


def of_this_host() -> list[Interface]:
    """Return the addresses at which another host might reach this one: IPv4 first, else in the kernel's order."""
    try:
        addresses, running = psutil.net_if_addrs(), {name for name, x in psutil.net_if_stats().items() if x.isup}
    except OSError:  # a sandbox may forbid netlink
        return []
    return [
        Interface(name, entry.address)
        for family in (socket.AF_INET, socket.AF_INET6)
        for name, entries in addresses.items()
        for entry in entries
        if entry.family == family and _is_routable(entry.address)
        if name.partition(":")[0] in running or _has_carrier(name)
    ]


def _is_routable(text: str) -> bool:
    """Return false for loopback, and for link-local IPv6, whose scope differs from host to host."""
    address = ipaddress.ip_address(text)
    return not (address.is_loopback or (address.version == 6 and address.is_link_local))


def _has_carrier(name: str) -> bool:
    """Ask an interface's driver for its link, as the kernel calls it running up to a second later."""
    answer = array("I", (ETHTOOL_GLINK, 0))
    with suppress(OSError), socket.socket() as probe:
        fcntl.ioctl(probe, SIOCETHTOOL, struct.pack("16sP16x", name.encode(), answer.buffer_info()[0]))
    return bool(answer[1])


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
