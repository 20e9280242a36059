"""The collectives (*exchanges*) of tensor and expert parallelism within a group of workers; see `base.degrees`.

Sums and rows are in order of rank. All exchanges are batches of sends and receives, so no backend adds anything.

The backward pass of each exchange is its transpose, and the ranks that share a micro-batch each begin with an equal
share of the loss's gradient. So whatever they have alike, be it an activation or a norm's weight, each has a part of
its gradient, and the step's sums add the parts. A layer whose forward pass is right then has the right gradients.
"""

from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial, reduce
from typing import Any, NoReturn

import torch
from torch.nn import functional

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.communicator.spans import Messages
from elaswave.state.weight_shards import part_of

Move = Callable[[torch.Tensor], torch.Tensor]


class Collective(torch.autograd.Function):
    """Applies one function to a tensor, and another to its gradient."""

    @staticmethod
    def forward(ctx: Any, x: torch.Tensor, there: Move, back: Move) -> torch.Tensor:
        ctx.back = back
        return there(x)

    @staticmethod
    def backward(ctx: Any, gradient: torch.Tensor) -> tuple[torch.Tensor, None, None]:  # type: ignore[override]
        return ctx.back(gradient), None, None


class ModelParallelGroup:
    """This worker's rank in its group of `size`, and its exchanges with the others. They may raise PeerLost."""

    def __init__(
        self,
        degrees: Degrees = NO_GROUPS,
        rank: int = 0,
        shift: Callable[[Messages, Messages], None] | None = None,
        interrupt: Callable[[Exception], NoReturn] | None = None,
    ) -> None:
        """`shift` sends and receives, as `Group.shift` does; `interrupt` ends the attempt on all workers of the job."""
        self.degrees = degrees
        self.tensor = degrees.tensor
        self.size = degrees.group_size
        self.rank = rank
        self._shift = shift
        self._interrupt = interrupt

    @property
    def counts_samples(self) -> bool:
        """Whether this is the first of the ranks that share a micro-batch. It reports their loss."""
        return self.rank % self.degrees.ranks_per_micro_batch == 0

    @contextmanager
    def alone(self) -> Generator[None]:
        """Skip communication in this context, for trials that only a new worker runs. Only the shapes are right."""
        shift = self._shift
        self._shift = None
        try:
            yield
        finally:
            self._shift = shift

    # -- among the ranks that share a micro-batch --------------------------------------------------------------

    def own_range(self, length: int) -> range:
        return part_of(length, self.tensor, self.rank % self.tensor)

    def own_part(self, x: torch.Tensor, dim: int) -> torch.Tensor:
        entries = self.own_range(x.shape[dim])
        return x.narrow(dim, entries.start, len(entries))

    def share_of(self, loss: torch.Tensor) -> torch.Tensor:
        """Return the loss unchanged, but divide its gradient by the number of tensor-parallel ranks."""
        return Collective.apply(loss, torch.Tensor.detach, lambda gradient: gradient / self.tensor)

    def all_gather(self, part: torch.Tensor, dim: int, length: int) -> torch.Tensor:
        """Join the ranks' parts along a dimension, which then has this `length`."""
        return Collective.apply(part, partial(self._all_gather, dim, length), partial(self._reduce_scatter, dim))

    def reduce_scatter(self, x: torch.Tensor, dim: int) -> torch.Tensor:
        """Return this rank's part, along a dimension, of the sum over the ranks."""
        return Collective.apply(x, partial(self._reduce_scatter, dim), partial(self._all_gather, dim, x.shape[dim]))

    def all_reduce(self, x: torch.Tensor) -> torch.Tensor:
        return self.all_gather(self.reduce_scatter(x.flatten(), 0), 0, x.numel()).view_as(x)

    def _all_gather(self, dim: int, length: int, part: torch.Tensor) -> torch.Tensor:
        whole = part.new_empty(*part.shape[:dim], length, *part.shape[dim:][1:])
        peers = self.degrees.tensor_group(self.rank)
        self._exchange(peers, [part.contiguous()] * self.tensor, whole.tensor_split(self.tensor, dim))
        return whole

    def _reduce_scatter(self, dim: int, x: torch.Tensor) -> torch.Tensor:
        peers = self.degrees.tensor_group(self.rank)
        parts = [part.contiguous() for part in x.tensor_split(self.tensor, dim)]
        kept = parts[self.rank % self.tensor]
        first, *others = addends = [kept if peer == self.rank else torch.empty_like(kept) for peer in peers]
        self._exchange(peers, parts, addends)
        return reduce(torch.add, others, first.float() if len(others) > 1 else first).to(x.dtype)  # rounded once

    def _exchange(self, peers: range, outgoing: Sequence[torch.Tensor], outputs: Sequence[torch.Tensor]) -> None:
        """Run an all-to-all among `peers`, which include this rank: send `outgoing[i]`, receive into `outputs[i]`."""
        sends = {peer: tensor.contiguous() for peer, tensor in zip(peers, outgoing, strict=True)}
        kept = sends.pop(self.rank)
        receives = {peer: output.contiguous() for peer, output in zip(peers, outputs, strict=True) if peer in sends}
        if self._shift is None:
            receives = {peer: torch.zeros_like(output) for peer, output in receives.items()}
        else:
            self._shift([(peer, tensor.detach()) for peer, tensor in sends.items()], [*receives.items()])
        for peer, output in zip(peers, outputs, strict=True):
            if (arrived := receives.get(peer, kept)) is not output:
                output.copy_(arrived)

    # -- among all ranks ---------------------------------------------------------------------------------------

    def through_experts(
        self,
        own_experts: Callable[..., torch.Tensor],
        num_experts: int,
        hidden: torch.Tensor,
        chosen: torch.Tensor,
        weights: torch.Tensor,
    ) -> torch.Tensor:
        """Compute a module of experts (https://arxiv.org/abs/2006.16668): tokens travel to their experts and back.

        `hidden` is (tokens, width), and the others are (tokens, choices), as in transformers.
        """
        # 1. Sort the rows by expert, and tell all ranks how many there are.
        choices = chosen.flatten()
        order = choices.argsort(stable=True)
        tokens = order // chosen.shape[1]
        inverse = order.argsort()
        own_counts = (choices[:, None] == torch.arange(num_experts, device=choices.device)).sum(0)
        table = own_counts.new_zeros(self.size, 2, num_experts)  # each rank's counts, and their complements
        self._exchange(range(self.size), [torch.stack([own_counts, ~own_counts])] * self.size, table.unbind())
        arriving = table[:, 0].tensor_split(self.size, 1)[self.rank]  # by rank and own expert
        sent, received = self._read_sizes(table)

        def dispatch(rows: torch.Tensor, index: torch.Tensor = order) -> torch.Tensor:
            return self._all_to_all(sent, received, rows[index])

        def combine(rows: torch.Tensor) -> torch.Tensor:
            return self._all_to_all(received, sent, rows)[inverse]

        # 2. Move the rows. Autograd's gradient of an index is slower, and adds a token's rows in no fixed order.
        rows = Collective.apply(
            hidden, partial(dispatch, index=tokens), lambda x: combine(x).unflatten(0, chosen.shape).sum(1)
        )
        experts = torch.arange(arriving.numel(), device=rows.device) % arriving.shape[1]
        experts = experts.repeat_interleave(arriving.flatten(), output_size=len(rows))[:, None]
        is_idle = not len(rows)
        if is_idle:  # a row of zeros keeps this rank in the backward pass, where the others wait for it
            rows, experts = (functional.pad(x, (0, 0, 0, 1)) for x in (rows, experts))
        results = own_experts(rows, experts, rows.new_ones(len(rows), 1))
        returned = Collective.apply(results[:0] if is_idle else results, combine, dispatch)
        return (returned.unflatten(0, chosen.shape) * weights[..., None]).sum(1).to(hidden.dtype)

    def _read_sizes(self, table: torch.Tensor) -> tuple[list[int], list[int]]:
        """Return the all-to-all's split sizes, (sent, received), from all ranks' token counts; this blocks the host.

        An aborted exchange leaves garbage, which must not become sizes, so each count comes with its bitwise NOT.
        """
        rows = table.cpu().tolist()
        is_damaged = any(complements != [~count for count in counts] for counts, complements in rows)
        if is_damaged and self._shift and self._interrupt:
            self._interrupt(RuntimeError("the counts of a group's tokens have arrived damaged"))
        experts = [part_of(table.shape[-1], self.size, rank) for rank in range(self.size)]
        own_counts, _ = rows[self.rank]
        own_experts = experts[self.rank]
        sent = [sum(own_counts[held.start : held.stop]) for held in experts]
        return sent, [sum(counts[own_experts.start : own_experts.stop]) for counts, _ in rows]

    def _all_to_all(self, sent: Sequence[int], received: Sequence[int], rows: torch.Tensor) -> torch.Tensor:
        """Send so many consecutive rows to each rank, and return those of all ranks, in their order."""
        arriving = rows.new_empty(sum(received), *rows.shape[1:])
        self._exchange(range(self.size), rows.split(sent), arriving.split(received))
        return arriving
