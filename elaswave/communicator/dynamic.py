"""The dynamic communicator: groups are edited in place when workers fail or join, and healthy connections stay open.

A process group of NCCL or gloo blocks until a timeout when a member dies, and must then be built anew. Here a group is
only a list of members, over *links*: long-lived connections between two workers (ElasWave,
https://arxiv.org/abs/2510.00606, "in-place communication group edits"). When worker D replaces C, `edit` closes C's two
links and opens two for D:

    epoch 4     A ----- B           epoch 5     A ----- B       the same link
                |       |                       |       |
                +-- C --+                       +-- D --+       new links

A *view* is the agreed list of workers, and its number is the *epoch*. Every message carries its epoch, so late messages
of an older view are discarded. Every blocking wait of the process is one epoll over links, listeners and the control
channel. A new view on that channel therefore interrupts any blocked operation with PeerLost, whatever its peer.

Read next: `mesh` has the links, `channel` and `group` the messages and collectives, `inbox` matches messages with
receives, and `link` frames them on a socket.
"""

import os
from collections.abc import Iterable, Mapping
from functools import cached_property

from elaswave.communicator import tree
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.group import Group
from elaswave.communicator.mesh import Mesh


class Communicator(Mesh):
    """A mesh of links, with this worker's groups."""

    @cached_property
    def _groups(self) -> dict[str, Group]:
        return {}

    def group(self, name: str) -> Group:
        return self._groups[name]

    def edit(self, epoch: int, addresses: Mapping[str, Mapping[str, object]], groups: Mapping[str, GroupSpec]) -> None:
        """Apply a change of membership in place: keep healthy connections, open missing ones, and drop the others.

        Args:
            epoch: the number of the view.
            addresses: the addresses of its members, by worker id.
            groups: this worker's groups, by name.
        """
        self._epoch_watch.enter(epoch)
        links = self.links
        for peer in links.keys() - addresses.keys():
            if peer in self._view_addresses:  # any other peer belongs to a later view
                self._drop(links[peer])
        for peer in self._dialled.keys() - addresses.keys():
            self._drop(self._dialled[peer])
        self._next_dial_at = dict.fromkeys(self._next_dial_at.keys() & addresses.keys(), 0.0)
        self._unsent_notes.clear()
        self._last_notes.clear()
        self._view_addresses = addresses
        num_on_host = sum(address.get("host_id") == self.address["host_id"] for address in addresses.values())
        self._has_own_core = num_on_host <= len(os.sched_getaffinity(0))
        self._edit_groups(groups, groups)
        members = {peer for group in self._groups.values() for peer in group.peers}
        self.outbox.clear()
        for link in links.values():
            link.leave_epoch()
        self.inbox.enter(epoch, members)
        if not tree.is_large(len(addresses)):
            for peer in members - links.keys():
                if peer < self.worker_id:  # of two workers, the one with the larger id connects
                    self.request_link(peer)
            self._wait_until_linked(members)

    def regroup(self, groups: Mapping[str, GroupSpec]) -> None:
        """Change this worker's groups within an epoch, without touching links or unchanged groups.

        All members of all groups must call this between the same two operations. The one before must be a collective of
        all members: then no message of a closing group is in flight. Use a new group only after a further collective of
        all members, which ensures that all have the new groups.
        """
        old_specs = {name: group.spec for name, group in self._groups.items()}
        self._edit_groups(groups, [name for name in groups if groups[name] != old_specs.get(name)])

    def _edit_groups(self, groups: Mapping[str, GroupSpec], changed: Iterable[str]) -> None:
        """Delete the groups that are not in `groups`, and create or update those whose names are in `changed`."""
        self.edit_count += 1
        for name in self._groups.keys() - groups.keys():
            del self._groups[name]
        for name in changed:
            if name in self._groups:
                self._groups[name].edit(self.epoch, groups[name])
            else:
                self._groups[name] = Group(self, name, self.epoch, groups[name])
        if len({group.id for group in self._groups.values()}) != len(self._groups):
            raise ValueError(f"two of the groups {sorted(groups)} have the same id; rename one")
