"""The address at which a node's workers listen, and which they announce to all others.

`NCCL_SOCKET_IFNAME` and `GLOO_SOCKET_IFNAME` are read by the rules of their libraries. If several interfaces match, the
node takes the one that leads to the endpoint, or else the first.
"""

import ipaddress
import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from elaswave.base import interfaces
from elaswave.base.interfaces import GLOO_VARIABLE, NCCL_VARIABLE, Interface
from elaswave.base.topology import is_loopback
from elaswave.control.service import tcp
from elaswave.errors import LaunchError

LOOPBACK = "127.0.0.1"
REMEDY = f"name the interface between the hosts in {NCCL_VARIABLE} or {GLOO_VARIABLE}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Network:
    """What a starting node knows about its network, if its job may have other hosts."""

    bind: str = ""  # `elasticity.bind`, if the user has set it
    local_addr: str = ""  # torchrun's flag
    variables: tuple[tuple[str, str], ...] = ()  # that name interfaces, with their values; the first one wins
    routed: str = ""  # the address towards a seed on another host, or else that of the default route
    interfaces: tuple[Interface, ...] = ()
    is_seed_here: bool = False  # otherwise the job's first node is on another host for sure


@dataclass(frozen=True, slots=True)
class Choice:
    address: str
    warnings: tuple[str, ...] = ()


def for_one_host(seeds: Sequence[tuple[str, int]], bind: str, local_addr: str) -> str:
    """Return the address at which the workers of a job on a single host listen.

    Variables that name interfaces are ignored: they may be meant for a cluster, and would open the job to its network.
    """
    return bind or local_addr or tcp.own_address(seeds) or LOOPBACK


def observe(
    seeds: Sequence[tuple[str, int]], bind: str, local_addr: str, environ: Mapping[str, str], *, has_nccl: bool
) -> Network:
    """Collect this host's interfaces, its route and the user's settings, from which `choose` picks an address."""
    names = (NCCL_VARIABLE, GLOO_VARIABLE) if has_nccl else (GLOO_VARIABLE, NCCL_VARIABLE)
    return Network(
        bind=_as_announced(bind),
        local_addr=_as_announced(local_addr),
        variables=tuple((name, environ[name]) for name in names if environ.get(name)),
        routed=tcp.routed_address(seeds) or "",
        interfaces=tuple(interfaces.of_this_host()),
        is_seed_here=any(tcp.is_this_host(host) for host, _ in seeds),
    )


def _as_announced(host: str) -> str:
    """Return a host as it is announced to other workers.

    A name that stands for loopback here becomes that address; the address of all interfaces becomes an empty string.
    """
    try:
        address = ipaddress.ip_address(socket.getaddrinfo(host, None)[0][4][0])  # the first result's IP address
    except OSError, ValueError:
        return host  # listening there will fail later, with a better error
    if address.is_unspecified:
        return ""
    return str(address) if address.is_loopback else host


def choose(network: Network) -> Choice:
    """Choose the address at which workers listen, with warnings for the user; raise LaunchError if none can work.

    Loopback is chosen only where the job may still turn out to have one host; the primary refuses it to any other host.
    """
    if network.bind:
        if is_loopback(network.bind) and not network.is_seed_here:
            raise LaunchError(
                f"elasticity.bind stands for {network.bind}, at which the job's other hosts can't reach this one; "
                "leave it out, or give the address of an interface"
            )
        return Choice(network.bind)
    present = ", ".join(f"{name} {address}" for name, address in network.interfaces) or "only loopback"
    warnings = []
    for variable, value in network.variables:
        addresses = [interface.address for interface in interfaces.named_by(variable, value, network.interfaces)]
        if addresses:
            return Choice(network.routed if network.routed in addresses else addresses[0], tuple(warnings))
        warnings.append(f"{variable}={value} names no interface that other hosts can reach; this host has {present}")
    if network.local_addr and not is_loopback(network.local_addr):
        return Choice(network.local_addr, tuple(warnings))
    if network.routed:
        return Choice(network.routed, tuple(warnings))
    if (guess := interfaces.likeliest(network.interfaces)) is not None:
        if len({interface.name for interface in network.interfaces}) > 1:
            warnings.append(
                f"workers listen at {guess.address} ({guess.name}), as no route tells which of {present} leads to the "
                f"other hosts; if it is another one, {REMEDY}"
            )
        return Choice(guess.address, tuple(warnings))
    problem = (
        f"workers could listen only at {LOOPBACK}, which other hosts can't reach, as no interface of this host is up "
        "with an address; bring one up (see `ip address`), or give a container the host's network"
    )
    if not network.is_seed_here:
        raise LaunchError(problem)
    return Choice(LOOPBACK, (problem,))
