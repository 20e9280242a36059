"""The gradient sums of a sharded model, and the digests by which its batches are compared."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import cast

import torch
from torch import nn

from elaswave.base.device_copies import PendingRead
from elaswave.communicator.group import Group
from elaswave.config import Numerics
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import ShardedCore
from elaswave.engines.sharded.gradients.combined_sums import CombinedSums
from elaswave.engines.sharded.gradients.sharded_sums import ShardedSums, axes_with_direct_sends
from elaswave.engines.sharded.snapshots.committed import CommittedShards
from elaswave.errors import PeerLost
from elaswave.script.loop.gradients.sums import RETAINED_MAX, Gradients
from elaswave.state.numerics.digests import Digests
from elaswave.state.numerics.sums import Sums
from elaswave.state.placeholders import is_sharded

INJECTED = (
    ". Or a loss injects its own gradient, which context and expert parallelism can't weigh: add it to the loss that "
    "backward() begins with"
)


class ShardedGradients(Gradients):
    """The gradient sums of a job that has both plain and sharded parameters.

    Attributes:
        are_injected: a backward pass from a loss of 0 has left gradients; see `loss_weighting`.
    """

    def __init__(
        self,
        engine: ShardedCore,
        collectives: Collectives,
        shards: CommittedShards,
        batch_weight: Callable[[], float | None],
    ) -> None:
        """Set up gradient accumulation, and tell the collective backend which workers it must connect directly."""
        super().__init__(engine.registered, engine.member.config.training.numerics)
        self._collectives = collectives
        self._shards = shards
        self._batch_weight = batch_weight
        self._engine = engine
        # digests of the sums after each of the determinism check's two computations
        self._determinism_digests = list[Digests]()
        self.are_injected = False
        self._probed = list[torch.Tensor]()  # for each unit of such a pass, whether it has got a gradient
        self.sharded_sums: ShardedSums | None = None
        self._num_elements = 0  # elements of all trained parameters
        self._with_direct_sends = dict[tuple[str, ...], list[str]]()  # the cache of `_axes_with_direct_sends`
        engine.member.collective_backend.set_partners(
            lambda group: self._shards.remote_snapshot_peers(group.members), self._is_all_to_all
        )

    def _axes_with_direct_sends(self) -> list[str]:
        """Return `axes_with_direct_sends` for the current workers, cached until they change."""
        engine = self._engine
        members = engine.loop.workers.ids
        if members not in self._with_direct_sends:
            nodes = self._shards.snapshots.nodes()
            self._with_direct_sends = {members: axes_with_direct_sends(engine.grid, nodes, engine.registered.rank)}
        return self._with_direct_sends[members]

    def _is_all_to_all(self, group: Group) -> bool:
        """Return whether each worker of a group sends to every other one.

        That holds within a model-parallel group, and where gradients are sent straight to the owners of their shards,
        who convert them to fixed point; see `sharded_sums`.
        """
        engine = self._engine
        if not engine.registered.units:  # another engine has taken over, as the script only imports `fully_shard`
            return False
        grid = engine.grid
        all_to_all_axes = *grid.inner_axes, *(self._axes_with_direct_sends() if engine.member.is_exact else ())
        return any(
            grid.stride(axes)[0] > 1 and group.members == self._collectives.group_along(axes).members
            for axes in all_to_all_axes
        )

    def _make_sums(self, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> Sums:
        """Return new gradient accumulators for `parameters`: first the replicated ones, then the sharded ones.

        `exponents`: those of the parameters' fixed-point scales.
        """
        fsdp_params = {
            id(fsdp_param.sharded_param): fsdp_param
            for _, unit in self._engine.registered.units
            for fsdp_param in unit.fsdp_params
        }
        num_unsharded = sum(not is_sharded(parameter) for parameter in parameters)
        self.close()
        self._num_elements = sum(parameter.numel() for parameter in parameters)
        sharded_fsdp_params = [fsdp_params[id(parameter)] for parameter in parameters[num_unsharded:]]
        engine = self._engine
        self.sharded_sums = ShardedSums(
            self.numerics,
            sharded_fsdp_params,
            exponents[num_unsharded:],
            self._collectives.run_collective,
            lambda: engine.grid,
            self._batch_weight,
            lambda: engine.loop.checks.rechecks.wants_audit,
            self._axes_with_direct_sends,
        )
        return cast(
            Sums,
            CombinedSums(super()._make_sums(parameters[:num_unsharded], exponents[:num_unsharded]), self.sharded_sums),
        )

    def open(self) -> Sums:
        """Return the gradient sums, after telling the sharded ones whether to retain each batch's gradients."""
        sums = super().open()
        assert self.sharded_sums is not None
        self.sharded_sums.retains = self.numerics is not Numerics.FAST and self.are_retained
        return sums

    @property
    def are_retained(self) -> bool:
        """Whether each batch's gradients are kept, so that they can be summed again with other fixed-point scales.

        They are kept only while a framework's script has all its ranks, and within a size limit, as they are unsharded.
        """
        loop = self._engine.loop
        if not loop.ranks.sharded.are_complete:
            return False
        num_rounds = loop.data.request.batches_per_step * loop.assignment.partners // len(loop.workers.ids)
        return self.numerics is Numerics.FAST or self._num_elements * num_rounds <= RETAINED_MAX

    def sum_again(self) -> bool:
        """Sum the retained gradients again, after their fixed-point scales did not fit. Raises PeerLost.

        Return false if none are retained, so that the batches must be computed again.
        """
        engine = self._engine
        if not self.are_retained:
            return False
        cast(CombinedSums, self._sums).sum_again(len(engine.loop.assignment.all_batches))
        if engine.has_lost_member:
            raise PeerLost(engine.member.newest_epoch())
        return True

    def close(self) -> None:
        """Remove the hooks of the sums.

        The garbage collector doesn't see through them, so they would keep the model for good.
        """
        if self.sharded_sums is not None:
            self.sharded_sums.close()

    def restart(self, *, is_checked: bool) -> None:
        """Forget a determinism check that a failure has interrupted.

        `is_checked`: no further check is needed; it must be the same on all workers.
        """
        self.is_determinism_checked = is_checked
        self._determinism_digests = []
        self._first_digests = None
        self._second_digests = None
        self._probed = []

    @property
    def probes_injection(self) -> bool:
        """Whether a determinism check looks for injected gradients instead, as the bits wouldn't tell of them.

        After noise in exact kernels, the checks of steps 4, 16, 64 and so on still look for carried state.
        """
        loop = self._engine.loop
        step = loop.member.step + 1
        seeks_state = step.bit_count() == 1 and step.bit_length() % 2 == 1
        lacks_bits = not loop.are_kernels_exact or (self.is_noisy and not seeks_state)
        return lacks_bits and self._engine.grid.mixes_gradients and loop.checks.hints.is_for_script

    @property
    def is_probing(self) -> bool:
        """Whether the present batch's backward passes begin with 0."""
        return self.is_first_of_two and self.probes_injection

    def record_flow(self, place_in_script: Callable[[], str]) -> AbstractContextManager[None] | None:
        return None if self.probes_injection else super().record_flow(place_in_script)

    def add_to_batch_digest(self, gradients: torch.Tensor) -> None:
        if self.is_probing:
            self._probed.append(gradients.nan_to_num(0.0).any())  # 0 times infinity proves nothing
        super().add_to_batch_digest(gradients)

    def _has_found_injection(self) -> bool:
        """Return whether the probe has left a gradient. Raises PeerLost, as the device may wait for a failed worker."""
        self._engine.member.await_device()
        return any(self._probed)

    def remember_first_computation(self) -> None:
        """Checksum the gradients of a batch that the determinism check runs twice; clear them for the second run."""
        assert self.sharded_sums is not None
        if self.probes_injection:
            self.are_injected = bool(self._collectives.communicate(self._has_found_injection))
            self.restart(is_checked=True)
            self.discard()
        else:
            super().remember_first_computation()
            self._determinism_digests = [self.sharded_sums.start_digests(self._engine.member.communicator.read)]
        self.sharded_sums.begin(len(self._engine.loop.assignment.all_batches))

    def compare_computations(self, *, defers: bool = False) -> None:
        """Digest the sums of the determinism check's second computation of a batch, to compare them with the first.

        If it `defers`, or on a device, a later `refuse_if_nondeterministic` compares them.
        """
        assert self.sharded_sums is not None
        if len(self._determinism_digests) == 1:
            self._determinism_digests.append(self.sharded_sums.start_digests(self._engine.member.communicator.read))
        super().compare_computations(defers=defers)

    def pending_reads(self) -> list[PendingRead]:
        """Return the device-to-host reads that the gradient sums and the determinism checks still need."""
        return [
            *super().pending_reads(),
            *(read for digests in self._determinism_digests for read in digests.pending_reads()),
        ]

    @property
    def has_failed_determinism_check(self) -> bool:
        results = [digests.results() for digests in self._determinism_digests]
        return super().has_failed_determinism_check or (len(results) == 2 and results[0] != results[1])

    def forget_determinism_check(self) -> None:
        super().forget_determinism_check()
        self._determinism_digests = []

    @property
    def _changes(self) -> str:
        """The part of an error message that says what may make two computations of a batch differ."""
        return super()._changes + INJECTED * self._engine.grid.mixes_gradients

    def refuse_if_nondeterministic(self) -> None:
        """Raise NotElastic if the determinism check's two computations of a batch gave a parameter other gradients."""
        super().refuse_if_nondeterministic()
        if len(self._determinism_digests) < 2:
            return
        assert self.sharded_sums is not None
        first, second = (digests.results() for digests in self._determinism_digests)
        self._determinism_digests = []
        for number, parameter in enumerate(self.sharded_sums.parameters):
            if first.get(number) != second.get(number):
                raise self._refuse(parameter)
