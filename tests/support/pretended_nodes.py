"""What a sharded job on the pretended accelerator imports to place its snapshots as on nodes of `NODE_SIZE` workers.

A worker that is alone on its node shares no buffer. So it can take the device's own pinned memory, which tells of every
use before a copy has arrived.
"""

import os

import torch

from elaswave.engines.sharded.snapshots.host_buffers import ShardMemory
from elaswave.engines.sharded.snapshots.store import SnapshotStore
from elaswave.script.loop.membership.workers import ActiveWorkers

SIZE = int(os.environ["NODE_SIZE"])

ActiveWorkers.domains_of = lambda self, ids: tuple(str(self._member.view.rank_of(worker) // SIZE) for worker in ids)
SnapshotStore.nodes = lambda self: self._workers.domains_of(self._workers.ids)
if SIZE == 1:
    ShardMemory.empty = lambda self, size, capacity: torch.empty(size, dtype=torch.uint8, pin_memory=size > 0)
