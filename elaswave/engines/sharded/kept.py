"""The objects that a script keeps, some of them sharded, with their gradients; and who computes which batch."""

import math
from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from functools import cached_property, lru_cache
from typing import TYPE_CHECKING, Any, cast

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from elaswave.base.device import PendingRead, Read, fetch_all
from elaswave.config import Numerics
from elaswave.engines.sharded.fsdp.dtensors import leaf_for, leaf_of, local_of, own_rows, rows_in, sharding_of
from elaswave.engines.sharded.fsdp.units import Unit
from elaswave.engines.sharded.grid import Grid
from elaswave.engines.sharded.master_weights import master_of, showing_masters
from elaswave.engines.sharded.module_states import ModuleStates
from elaswave.engines.sharded.optimizers import RowwiseSteps
from elaswave.engines.sharded.sums import MixedSums, ShardedSums, axes_with_direct_sends
from elaswave.errors import PeerLost
from elaswave.links.group import Group
from elaswave.script.kept import Kept, is_sharded
from elaswave.script.loop.assignment import BatchAssignment
from elaswave.script.loop.gradients import Gradients
from elaswave.script.loop.repetitions import RETAINED_MAX
from elaswave.state import states
from elaswave.state.numerics.digests import Digests, Piece, form_of, whole_piece
from elaswave.state.numerics.sums import Sums

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine


INJECTED = (
    ". Or a loss injects its own gradient, which context and expert parallelism can't weigh: add it to the loss that "
    "backward() begins with"
)


class RoundAssignment(BatchAssignment):
    """The assignment of batches in rounds, so that all workers compute equally many.

    A worker that has no batch in the last round repeats one, which counts as nothing.

    A model-parallel group gets consecutive batches, whichever group it is: its experts see their tokens together. Of
    the tensor-parallel workers that compute the same piece of a batch, the first reports it.

    Attributes:
        adds_gradients: the gradients of the present batch count.
        is_recheck: this round is a recheck, so no worker's gradients count.
        is_padding: the pass has no batch for this worker, but its experts must serve the others of its group.
    """

    adds_gradients = True
    is_recheck = False
    is_padding = False
    _is_idle = False
    _num_rounds_done = 0

    def begin_anew(self) -> None:
        super().begin_anew()
        self._num_rounds_done = 0

    def adopt(self, grid: Grid) -> None:
        self.partners = grid.partners
        self.pieces = grid.context
        self.batches_at_once = grid.batches

    @property
    def _sharers(self) -> int:
        """The number of workers that get the same batch."""
        return self.partners // self.batches_at_once

    @property
    def _round_size(self) -> int:
        return len(self._workers.ids) // self._sharers

    @property
    def num_rounds(self) -> int:
        return math.ceil((len(self.all_batches) + self.num_fillers) / self._round_size)

    def own_batches(self) -> Iterator[bool]:
        """Make this worker's batch of each remaining round the `current` one, and yield whether that round is the last.

        A worker without a batch in a round repeats one that doesn't count, as the others need its shards.
        """
        size = len(self.all_batches)
        offset = self.turn % self.batches_at_once
        firsts_of_group = range(self.turn - offset, size + self.num_fillers, self._round_size)
        reports = self._own_index() % (self._sharers // self.pieces) == 0
        rounds = self.num_rounds
        self.is_recheck = False
        for number in range(self._num_rounds_done, rounds):
            self._is_idle = number >= len(firsts_of_group)
            first = max(firsts_of_group, default=0) if self._is_idle else firsts_of_group[number]
            self.is_padding = first + offset >= size + self.num_fillers
            self.current = first if self.is_padding else first + offset
            self.adds_gradients = not self._is_idle and first < size
            self.counts = self.adds_gradients and reports and not self.is_padding
            yield number + 1 == rounds
            self._num_rounds_done += 1

    @property
    def is_own(self) -> bool:
        return not (self._is_idle or self.is_recheck or self.is_padding)

    def repeat(self, number: int) -> None:
        super().repeat(number)
        self.adds_gradients = False
        self.is_recheck = True
        self.is_padding = False

    def _own_index(self) -> int:
        return self._workers.ids.index(self._workers.own_id)

    @property
    def turn(self) -> int:
        return self._own_index() // self._sharers

    @property
    def piece(self) -> int:
        return self._own_index() % self._sharers * self.pieces // self._sharers

    def even_share(self, batches: int) -> range:
        return range(self.turn, batches, self._round_size)

    def redistribute(self, reports: Mapping[str, Any]) -> None:
        self.begin_anew()  # their gradients are gone with the rows of the lost worker


class ShardedKept(Kept):
    """Kept objects of which some are sharded."""

    takes_sharded = True
    units: Sequence[tuple[Any, Unit]] = ()
    whole_steps: Container[torch.optim.Optimizer] = ()  # those that never see shards
    grid = Grid()
    rank = 0

    def __init__(self) -> None:
        super().__init__()
        self.by_row = RowwiseSteps()
        self.module_states = ModuleStates()

    @cached_property
    def device(self) -> torch.device:
        """The device on which the script has put its shards: the CPU if they are offloaded."""
        _, first_unit = self.units[0]
        return first_unit.fsdp_params[0].sharded_param.device

    def reshard(self) -> None:
        for module, _ in self.units:  # without gradients, FSDP2 leaves the last unit gathered
            module.reshard()

    def module_parameters(self) -> dict[str, nn.Parameter]:
        self.reshard()
        with showing_masters(self.modules):
            return super().module_parameters()

    def derived_parameters(self) -> list[nn.Parameter]:
        return [parameter for module in self.modules for parameter in module.parameters() if master_of(parameter)]

    def discard_gradients(self) -> None:
        self.reshard()
        super().discard_gradients()

    def states(self, start: int = 0) -> list[Any]:
        return [*map(self.module_states.state_of, self.objects[start:])]

    def check_storable(self) -> None:
        with self.module_states.hooks_hidden(*self.modules):
            super().check_storable()

    def _load_object(self, kept_object: Any, state: Any) -> None:
        """Load a state into a kept object.

        A module loads into its master weights, if it has any; an optimizer that steps local shards loads plain ones.
        """
        if isinstance(kept_object, nn.Module):
            with self.module_states.loading(kept_object, state):
                return super()._load_object(kept_object, state)
        if not isinstance(kept_object, torch.optim.Optimizer) or kept_object in self.whole_steps:
            return super()._load_object(kept_object, state)
        with self.by_row.shown_to(kept_object):
            return super()._load_object(
                kept_object, states.copy_state(state, lambda tensor: own_rows(tensor) if is_sharded(tensor) else tensor)
            )

    def names_by_id(self) -> dict[int, str]:
        """Return the names of the models' parameters, and of their master weights, by `id`."""
        self.reshard()
        names = super().names_by_id()
        with showing_masters(self.modules):
            return names | super().names_by_id()

    def parameters(self) -> list[nn.Parameter]:
        """Return the parameters that may be trained, the unsharded ones first, as the gradient sums need them."""
        parameters = super().parameters()
        kinds = {*map(type, parameters)}
        return parameters if len(kinds) == 1 else sorted(parameters, key=is_sharded)

    def is_sharded(self, tensor: Any) -> bool:
        """Return whether a tensor is sharded like some parameter, unlike activations of tensor-parallel partners."""
        if not is_sharded(tensor):
            return False
        parameters = (part.sharded_param for _, unit in self.units for part in unit.fsdp_params)
        sharding = tensor.placements, tensor.device_mesh
        return any((parameter.placements, parameter.device_mesh) == sharding for parameter in parameters)

    @property
    def is_first_replica(self) -> bool:
        """Whether no worker before this one has the same part of the state."""
        return not self.grid.coordinates(self.rank)[0]

    def spoken_for(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the tensors whose local values this worker contributes to a norm or sum over all workers.

        Values that several workers have are counted only by the lowest rank.
        """
        replica, _, partner = self.grid.coordinates(self.rank)
        if replica or not self.rank:
            return [] if replica else [*tensors]
        sharded = filter(is_sharded, tensors)
        degrees = self.grid.degrees
        return [tensor for tensor in sharded if not partner or _speaks_for(leaf_of(tensor, degrees), partner)]

    def start_digest(self, read: Read = fetch_all) -> Digests:
        """Start to digest the weights; the result's `total` is this worker's part of the digest of all weights."""
        weights = self.module_parameters()
        shardings = tuple(
            sharding_of(weight) if isinstance(weight, DTensor) else (None, *form_of(weight))
            for weight in weights.values()
        )
        pieces = _pieces_of_weights(tuple(weights), shardings, self.grid, self.rank)
        own_weights = [weights[piece.name] for piece in pieces]
        digests = Digests(read)
        digests.add_pieces(
            pieces, [local_of(weight) if isinstance(weight, DTensor) else weight for weight in own_weights]
        )
        return digests


def _speaks_for(leaf: states.ShardedLeaf, partner: int) -> bool:
    """Return whether this partner of a model-parallel group counts its part of a tensor, as none before has it."""
    return leaf.is_divided or partner % leaf.partners == 0


@lru_cache(maxsize=4)
def _pieces_of_weights(names: tuple[str, ...], shardings: tuple[Any, ...], grid: Grid, rank: int) -> tuple[Piece, ...]:
    """Return the pieces of the weights that a rank digests: those that no lower rank has.

    The placements of a weight that isn't sharded are None.
    """
    replica, _, partner = grid.coordinates(rank)
    pieces = list[Piece]()
    for name, sharding in zip(names, shardings, strict=True):
        placements, shape, dtype, *_ = sharding
        if placements is None:
            pieces += [whole_piece(name, (shape, dtype), as_float32=True)] if rank == 0 else []
            continue
        leaf = leaf_for(sharding, grid.degrees)
        if not replica and _speaks_for(leaf, partner):
            length, *others = leaf.partner_shape
            rows = rows_in(leaf, grid, rank)
            width = math.prod(others)
            position = (partner % leaf.partners * length + rows.start) * width
            pieces.append(Piece("", name, dtype, position, len(rows) * width, as_float32=True))
    return tuple(pieces)


class ShardedGradients(Gradients):
    """The gradient sums of a job that has both plain and sharded parameters."""

    def __init__(self, engine: "ShardedEngine", units: Callable[[], Sequence[tuple[Any, Unit]]]) -> None:
        super().__init__(engine.kept, engine.member.config.training.numerics)
        self._engine = engine
        self._units = units
        self._compared = list[Digests]()  # of the sharded sums after each of two computations of a batch
        self.sharded_sums: ShardedSums | None = None
        self._num_elements = 0  # of the trained parameters
        self._with_direct_sends = dict[tuple[str, ...], list[str]]()  # by the present members, as each reduction asks
        engine.member.carrier.is_all_to_all = self._is_all_to_all
        engine.member.carrier.partners_in = lambda group: engine.rows.remote_partners(group.members)

    def _axes_with_direct_sends(self) -> list[str]:
        """Return `axes_with_direct_sends` for the present members, cached until they change."""
        engine = self._engine
        members = engine.loop.workers.ids
        if members not in self._with_direct_sends:
            nodes = engine.rows.snapshots.nodes()
            self._with_direct_sends = {members: axes_with_direct_sends(engine.grid, nodes, engine.kept.rank)}
        return self._with_direct_sends[members]

    def _is_all_to_all(self, group: Group) -> bool:
        """Return whether each worker of a group sends to every other one.

        That holds for workers that compute a batch together, and for those among which the receiver rounds; see `sums`.
        """
        engine = self._engine
        if not engine.kept.units:  # it has given way to another engine, as the script only imports `fully_shard`
            return False
        grid = engine.grid
        wanted = *grid.inner_axes, *(self._axes_with_direct_sends() if engine.member.is_exact else ())
        return any(grid.stride(axes)[0] > 1 and group.members == engine.group_along(axes).members for axes in wanted)

    def _make_sums(self, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> Sums:
        """Return new gradient sums for the unsharded `parameters`, which come first, and the sharded ones.

        `exponents`: those of the parameters' fixed-point scales.
        """
        parts = {id(part.sharded_param): part for _, unit in self._units() for part in unit.fsdp_params}
        size = sum(not is_sharded(parameter) for parameter in parameters)
        self.close()
        self._num_elements = sum(parameter.numel() for parameter in parameters)
        sharded_parts = [parts[id(parameter)] for parameter in parameters[size:]]
        engine = self._engine
        self.sharded_sums = ShardedSums(
            self._numerics,
            sharded_parts,
            exponents[size:],
            engine.carry,
            lambda: engine.grid,
            engine.batch_weight,
            lambda: engine.loop.rechecks.wants_audit,
            self._axes_with_direct_sends,
        )
        return cast(Sums, MixedSums(super()._make_sums(parameters[:size], exponents[:size]), self.sharded_sums))

    def open(self) -> Sums:
        sums = super().open()
        assert self.sharded_sums is not None
        self.sharded_sums.retains = self._numerics is not Numerics.FAST and self.are_retained
        return sums

    @property
    def are_retained(self) -> bool:
        """Whether the sums keep the batches' gradients, so that they can add them again with other scales.

        They do only while a framework's script has all ranks, and within a limit, as these gradients are unsharded.
        """
        loop = self._engine.loop
        if not (loop.ranks.sharded.are_complete or loop.ranks.repetitions.are_avoided):
            return False
        num_rounds = loop.request.batches_per_step * loop.assignment.partners // len(loop.workers.ids)
        return self._numerics is Numerics.FAST or self._num_elements * num_rounds <= RETAINED_MAX

    def sum_again(self) -> bool:
        """Sum the retained gradients again, after their fixed-point scales did not fit. Raises PeerLost.

        Return false if none are retained, so that the batches must be computed again.
        """
        engine = self._engine
        loop = engine.loop
        if not self.are_retained:
            return False
        cast(MixedSums, self._sums).sum_again(len(loop.assignment.all_batches))
        if engine.has_lost_member:
            raise PeerLost(engine.member.newest_epoch())
        return True

    def close(self) -> None:
        """Remove the hooks of the sums.

        The garbage collector doesn't see through them, so they would keep the model for good.
        """
        if self.sharded_sums is not None:
            self.sharded_sums.close()

    def restart(self, *, proven: bool) -> None:
        """Forget a determinism check that a failure has interrupted.

        `proven`: no further check is needed; it must be the same on all workers.
        """
        self.is_proven = proven
        self._compared = []
        self._first_digests = None
        self._second_digests = None

    def remember_first_computation(self) -> None:
        """Digest the sums of the determinism check's first computation of a batch, and clear them for the second."""
        super().remember_first_computation()
        assert self.sharded_sums is not None
        self._compared = [self.sharded_sums.start_digests(self._engine.member.mesh.read)]
        self.sharded_sums.begin(len(self._engine.loop.assignment.all_batches))

    def prove(self, *, defers: bool = False) -> None:
        """Digest the sums of the determinism check's second computation of a batch, to compare them with the first.

        If it `defers`, or on a device, a later `check_proof` compares them.
        """
        assert self.sharded_sums is not None
        if len(self._compared) == 1:
            self._compared.append(self.sharded_sums.start_digests(self._engine.member.mesh.read))
        super().prove(defers=defers)

    def pending_reads(self) -> list[PendingRead]:
        return [*super().pending_reads(), *(read for digests in self._compared for read in digests.pending_reads())]

    @property
    def has_failed_proof(self) -> bool:
        results = [digests.results() for digests in self._compared]
        return super().has_failed_proof or (len(results) == 2 and results[0] != results[1])

    def forget_proof(self) -> None:
        super().forget_proof()
        self._compared = []

    @property
    def _changes(self) -> str:
        return super()._changes + INJECTED * self._engine.grid.mixes_gradients

    def check_proof(self) -> None:
        """Raise NotElastic if the determinism check's two computations of a batch gave a parameter other gradients."""
        super().check_proof()
        if len(self._compared) < 2:
            return
        assert self.sharded_sums is not None
        first, second = (digests.results() for digests in self._compared)
        self._compared = []
        for number, parameter in enumerate(self.sharded_sums.parameters):
            if first.get(number) != second.get(number):
                raise self._refuse(parameter)
