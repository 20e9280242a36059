"""Runs the collectives of a script, and of its tensor parallelism, on the job's collective backend, such as NCCL.

That backend only moves bytes. Each worker then adds in order of rank, as the built-in transport does, so the
bits are the same with NCCL and without it, whichever GPUs a group has.

A script's collectives may be among all workers, the shards, the replicas or all data-parallel ranks. The report counts
a step for NCCL only if no collective of a GPU's tensors has passed through the host.

- After a collective of floats in a batch, the host goes on. An asynchronous one, as all of DTensor's are, runs in a
  stream of its own.
- For one of integers, or outside of batches, the host waits, because an aborted collective leaves arbitrary bytes.
- `isend` and `irecv` within a model-parallel group, in a batch, are launched together at the first wait for one.
- Any other `send` and `recv` copies the tensor through the host's memory.
"""

from collections.abc import Callable, Sequence
from functools import partial

import torch

from elaswave.communicator.group import Group
from elaswave.communicator.spans import Messages
from elaswave.communicator.torch_group import TorchGroup
from elaswave.core.collective_backend import Carrying, Via
from elaswave.engines.sharded.core import ShardedCore

GATHERED_BYTES_MAX = 1 << 20  # up to this size of all addends, one gather is faster than the two halves of a sum

Combine = Callable[[Sequence[torch.Tensor], torch.Tensor], None]  # reduces one tensor per rank into its second argument


def _add_in_order(by_rank: Sequence[torch.Tensor], out: torch.Tensor) -> None:
    """Sum the tensors of all ranks into `out`, in order of rank, so that the rounding is reproducible."""
    first, second, *others = by_rank
    torch.add(first, second, out=out)
    for other in others:
        out += other


def _copy_from_rank(rank: int, by_rank: Sequence[torch.Tensor], out: torch.Tensor) -> None:
    out.copy_(by_rank[rank])


class BackendGroup:
    """The operations of a `Group` of several workers, for contiguous tensors on any device. They raise PeerLost."""

    def __init__(self, engine: ShardedCore, group: Group) -> None:
        """Wrap a `group` of workers, so that its collectives on device tensors use the collective backend."""
        self._engine = engine
        self._group = group
        self.rank = group.rank
        self.size = group.size

    def all_gather(self, x: torch.Tensor, out: torch.Tensor) -> None:
        """All-gather `x` into the flat tensor `out`."""
        if x.is_cpu:  # it may be a gathered weight, which FSDP2 couldn't free once the transport has viewed it
            x = x.clone()
        if x.numel():
            self._run_on_backend(x.device, x.is_floating_point(), lambda group: group.all_gather(x, out))

    def shift(self, sends: Messages, receives: Messages) -> None:
        """Send and receive tensors in one batch of point-to-point messages, each given as (peer's rank, tensor)."""
        if tensors := [tensor for _, tensor in (*sends, *receives)]:
            are_floats = all(map(torch.is_floating_point, tensors))
            self._run_on_backend(tensors[0].device, are_floats, lambda group: group.shift(sends, receives))

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor) -> None:
        """Sum `x` over all ranks in order of rank, and write this rank's chunk to `out`."""
        if x.is_cpu:
            self._group.reduce_scatter(x, out)
        else:
            _add_in_order(self._all_to_all(x), out)

    def all_reduce(self, x: torch.Tensor) -> None:
        """Sum `x` in place over all ranks, in order of rank."""
        if x.is_cpu:
            self._group.all_reduce(x)
        else:
            self._combine(x.view(-1), _add_in_order)

    def broadcast(self, x: torch.Tensor, src: int) -> None:
        """Overwrite `x` with the tensor of rank `src`."""
        if x.is_cpu:
            self._group.broadcast(x, src)
        else:
            self._combine(x.view(-1), partial(_copy_from_rank, src))

    def send(self, x: torch.Tensor, dst: int, tag: int) -> None:
        """Send a tensor over the built-in transport.

        NCCL connects two workers at their first message, and can't hear of a failure meanwhile.
        """
        (on_host,) = self._group.communicator.read([x])
        self._group.send(on_host, dst, tag)

    def recv(self, x: torch.Tensor, src: int, tag: int) -> None:
        on_host = x if x.is_cpu else torch.empty_like(x, device="cpu")
        self._group.recv(on_host, src, tag)
        x.copy_(on_host)

    def barrier(self) -> None:
        self._group.barrier()

    def _combine(self, x: torch.Tensor, combine: Combine) -> None:
        """Reduce or broadcast a flat tensor in place: replace `x` by what `combine` makes of all ranks' tensors.

        Small tensors are gathered whole; of large ones, each rank combines one part. After a failure, integers are
        unchanged.
        """
        if self.size == 2 or self.size * x.nbytes <= GATHERED_BYTES_MAX:
            by_rank = x.new_empty(self.size, len(x))
            self.all_gather(x, by_rank.view(-1))
            combine(by_rank.unbind(), x)
            return
        padding = -len(x) % self.size
        padded = x if x.is_floating_point() and not padding else torch.cat([x, x.new_zeros(padding)])
        own_chunk = x.new_empty(len(padded) // self.size)
        combine(self._all_to_all(padded), own_chunk)
        self.all_gather(own_chunk, padded)
        if padded is not x:
            x.copy_(padded[: len(x)])

    def _all_to_all(self, x: torch.Tensor) -> Sequence[torch.Tensor]:
        """Exchange equal parts of a flat tensor among all ranks, and return this worker's part from each rank."""
        outgoing = x.view(self.size, len(x) // self.size)
        incoming = torch.empty_like(outgoing).unbind()
        incoming[self.rank].copy_(outgoing[self.rank])
        peers = self._group.peer_ranks
        self.shift([(peer, outgoing[peer]) for peer in peers], [(peer, incoming[peer]) for peer in peers])
        return incoming

    def _run_on_backend(self, device: torch.device, are_floats: bool, operation: Callable[[Carrying], None]) -> None:
        """Run an operation on the collective backend, and wait for it unless an abort can do no harm.

        An aborted operation leaves arbitrary bytes. Floats within a loop over batches are harmless, as the workers
        check for failures after that loop. Integers are not: they may be used as sizes and indices.
        """
        engine = self._engine
        if device.type == "cpu":
            operation(self._group)
            return

        def run(via: Via) -> None:
            transport = via(self._group)
            operation(transport)
            if isinstance(transport, TorchGroup) and not (are_floats and engine.rounds.all_batches):
                transport.confirm()

        engine.member.collective_backend.order(engine.loop.workers.group, None, device, run)
