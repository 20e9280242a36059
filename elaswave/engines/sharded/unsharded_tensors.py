"""Computes what needs the shards of all workers: unsharded tensors, norms, sums and distributed checkpoints.

Within a step, a failure makes the result invalid, and the step is offered again. Outside of steps nothing is offered
again, so the survivors reshard the state, and repeat the call.
"""

import math
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
import torch
import torch.distributed as dist

from elaswave.base.kernels import in_torch, loops
from elaswave.communicator.reports import Summary
from elaswave.engines.sharded.fsdp.dtensors import local_of
from elaswave.engines.sharded.fsdp.unit_collectives import AllGather
from elaswave.engines.sharded.kept import ShardedKept
from elaswave.errors import NotElastic
from elaswave.script.assigned import assigned
from elaswave.script.kept import is_sharded
from elaswave.state.numerics.digests import flat

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

Result = TypeVar("Result")
HALF_BITS = 26  # of a float64's mantissa; so many halves of one exponent add up without rounding


class Gather(AllGather):
    """Takes the place of FSDP2's collective that gathers the weights of a unit."""

    def __init__(self, engine: "ShardedEngine", module: Any, name: str) -> None:
        self._engine = engine
        self._module = weakref.ref(module)  # weak, as the module holds this object
        self._name = name

    def allocate(self, size: Sequence[int | torch.SymInt], *, dtype: torch.dtype, device: torch.device) -> torch.Tensor:
        return self._engine.block_buffers.empty(int(size[0]), dtype, device)

    def __call__(
        self, output_tensor: torch.Tensor, input_tensor: torch.Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        """Gather a unit's weights from all shards; if the others can't answer, fill in this worker's shard for all.

        During a `ServedCheck`, only the checking worker gets the weights.
        """
        served_check = self._engine.served_check
        if served_check.is_on and served_check.gather(self._module(), input_tensor, output_tensor):
            return
        device = output_tensor.device
        self._engine.collectives.check_all_do(f"uses the sharded module {self._name} outside of job.share")
        self._engine.collectives.check_lockstep(f"gathers {self._name}")
        axes = self._engine.grid.shard_axes(group.size())
        done = self._engine.collectives.carry(device, lambda group: group.all_gather(input_tensor, output_tensor), axes)
        if not done:  # this worker's shard stands in for all: zeros would become NaN where the model normalizes
            output_tensor.view(group.size(), -1).copy_(input_tensor.clone())
        self._engine.ahead.after_collective()


class UnshardedTensors:
    """Computes norms and sums of sharded tensors, and runs gathers and saves so that they survive a failure.

    The numbers have the same bits on any number of workers. `torch_patches` routes torch's functions here.

    Attributes:
        repeats: the present call is repeated if a worker fails.
        writes: the script writes a distributed checkpoint, which must not have worthless values.
        receivers: ids of workers that alone have got unsharded tensors since the last step.
    """

    def __init__(self, engine: "ShardedEngine", kept: ShardedKept) -> None:
        self._engine = engine
        self._kept = kept
        self.repeats = self.writes = False
        self.receivers = set[str]()

    @property
    def has_others(self) -> bool:
        """Whether there are other workers to communicate with, which is so once the first loop has begun."""
        return self._engine.has_begun

    def is_sharded(self, tensor: torch.Tensor) -> bool:
        return tensor.is_floating_point() and self._kept.is_sharded(tensor)

    def norms(self, groups: Sequence[Sequence[torch.Tensor]], order: float) -> list[float]:
        """Return the norm of each group of tensors, of which some are sharded."""
        if order == math.inf:
            largest = self._reduce_all_rows("computes a norm", groups, partial(_each, _largest), _maximum)
            return [float(np.max(values, initial=0.0)) for values in largest]
        powers = self._reduce_all_rows("computes a norm", groups, partial(_power_sums, order=order), _exact_terms)
        return [math.sqrt(total) if order == 2 else total ** (1 / order) for total in map(_total, powers)]

    def sum(self, tensor: torch.Tensor) -> float:
        (terms,) = self._reduce_all_rows("computes a sum", [[tensor]], partial(_each, _row_sums), _exact_terms)
        return _total(terms)

    def _reduce_all_rows(
        self,
        what: str,
        groups: Sequence[Sequence[torch.Tensor]],
        by_row: Callable[[Sequence[torch.Tensor]], torch.Tensor],
        shorten: Callable[[np.ndarray], list[float]],
    ) -> list[list[float]]:
        """Reduce each group of tensors over all workers to a few numbers, from which a norm or sum follows.

        The numbers don't depend on the sharding, which never divides a row. Collective.

        Args:
            what: describes the script's call, for errors and to check that all workers make it.
            by_row: returns one number for each row of some tensors.
            shorten: reduces many such numbers to a few.
        """
        engine = self._engine

        def own_numbers() -> list[list[float]]:
            shards_by_group = [self._local_values(group) for group in groups]
            all_shards = [*chain(*shards_by_group)]
            (on_host,) = engine.member.mesh.read([by_row(all_shards) if all_shards else torch.empty(0)])
            sizes = [sum([shard.shape[0] for shard in tensors]) for tensors in shards_by_group]
            return [shorten(numbers.numpy()) for numbers in on_host.split(sizes)]

        def merge(parts: list[list[list[float]]]) -> list[list[float]]:
            return [shorten(np.array([*chain(*numbers)], np.float64)) for numbers in zip(*parts, strict=True)]

        def work() -> list[list[float]]:
            activity = f"{what} of sharded tensors"
            reports = engine.collectives.communicate(
                lambda: engine.loop.workers.exchange(activity, numbers=Summary(own_numbers(), merge))
            )
            if reports is None:
                return [[1.0] for _ in groups]  # worthless, but a script may divide by it
            return reports.summaries["numbers"]

        if engine.loop.status.is_computing and any(unit.mesh_info.is_spmd_mesh for _, unit in self._kept.units):
            reason = f"{what} of the batches of all workers, which depends on their number"
            raise NotElastic("dp_mesh_dims", "the model", reason, "compute it of to_local()")
        engine.collectives.check_not_ended("the norm or sum of a sharded tensor")
        return own_numbers() if engine.member.has_finished else self._run_with_retries(work)

    def _local_values(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the non-empty local values that this worker contributes to a norm or sum of these tensors."""
        counted = self._kept.spoken_for(tensors)
        parts = [local_of(tensor) if is_sharded(tensor) else torch.atleast_1d(tensor.detach()) for tensor in counted]
        return [part.detach() if part.requires_grad else part for part in filter(torch.Tensor.numel, parts)]

    def gather(self, work: Callable[[], Result], *, only_first_gets: bool = False) -> Result:
        """Run `work`, which gathers unsharded tensors; outside of steps, repeat it after a failure.

        `only_first_gets`: only the first worker receives the tensors.
        """
        workers = self._engine.loop.workers

        def attempt() -> tuple[set[str], Result]:
            self._engine.collectives.check_all_do("gathers whole tensors")
            return {*workers.ids[:1]} if only_first_gets else set(), work()

        receivers, result = self._run_with_retries(attempt)
        while not receivers <= {*workers.ids}:  # the only worker that got the tensors has failed since
            receivers, result = self._run_with_retries(attempt)
        self.receivers |= receivers
        return result

    def write_checkpoint(self, write: Callable[[], Result]) -> Result | None:
        """Run `write` on all workers, and return its result.

        Return None if a member fails within a step: the script writes again when that step is offered again.
        """
        engine = self._engine

        def attempt() -> Result | None:
            engine.collectives.check_all_do("writes a distributed checkpoint")
            if not engine.is_live:
                return None
            self.writes = True
            try:
                return write()
            except Exception:
                if engine.is_live:
                    raise
                return None
            finally:
                self.writes = False

        engine.collectives.check_not_ended("dcp.save")
        return write() if engine.member.has_finished else self._run_with_retries(attempt)

    def _run_with_retries(self, work: Callable[[], Result]) -> Result:
        """Run `work` together with the others; outside of steps, repeat it until no member fails in it."""
        engine = self._engine
        # Just run it if an outer call or a loop over batches handles failures, or if no other worker answers.
        if (
            self.repeats
            or engine.loop.assignment.all_batches
            or not (engine.is_live or engine.loop.replay.is_following)
        ):
            return work()
        engine.loop.close_left_step()  # ends a step that the script has left, as by `break`
        if engine.loop.status.is_in_step or not engine.is_live:
            return work()

        def attempt() -> Result:
            result = work()
            engine.after_batch()  # raises PeerLost if a member has failed
            return result

        with assigned(self, repeats=True):
            return engine.loop.workers.run_together(attempt)


def _each(by_row: Callable[[torch.Tensor], torch.Tensor], tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Apply `by_row`, which gives a number for each row, to all tensors, and concatenate the results."""
    return torch.cat([*map(by_row, tensors)])


def _largest(rows: torch.Tensor) -> torch.Tensor:
    return rows.abs().reshape(len(rows), -1).amax(1).double()


def _row_sums(rows: torch.Tensor) -> torch.Tensor:
    return rows.double().reshape(len(rows), -1).sum(1)


def _power_sums(tensors: Sequence[torch.Tensor], order: float) -> torch.Tensor:
    """Return for each row the sum of a power of its absolute values; a device squares all tensors in one launch."""
    kinds = {(rows.is_cpu, rows.dtype) for rows in tensors}
    if order == 2 and not any(is_cpu or dtype is torch.float64 for is_cpu, dtype in kinds):
        return in_torch.square_sums_of_rows([*map(torch.Tensor.float, tensors)])
    return _each(partial(_power_sums_of, order=order), tensors)


def _power_sums_of(rows: torch.Tensor, order: float) -> torch.Tensor:
    """Return for each row of a tensor the sum of its absolute values to the power of `order`."""
    if order != 2 or rows.dtype is torch.float64:
        return _row_sums(rows.double().abs().pow(order))
    values = flat(rows).float()
    starts = torch.arange(0, rows.numel(), rows[0].numel())
    return torch.from_numpy(loops.square_sums(values, starts)) if rows.is_cpu else in_torch.square_sums(values, starts)


def _maximum(values: np.ndarray) -> list[float]:
    return [float(np.max(values, initial=0.0))]


def _exact_terms(values: np.ndarray) -> list[float]:
    """Return a few numbers that have exactly the same sum as `values`, so that workers can add without rounding."""
    if not np.isfinite(values).all():
        return np.unique(values[~np.isfinite(values)]).tolist()
    # Split each value into its high and low bits: halves with the same exponent add up without rounding.
    mantissas, exponents = np.frexp(values)
    high = np.ldexp(np.trunc(np.ldexp(mantissas, HALF_BITS)), exponents - HALF_BITS)
    bins = exponents - exponents.min(initial=0)
    terms = np.concatenate([np.bincount(bins, high), np.bincount(bins, values - high)])
    rest = terms[terms != 0].tolist()
    if not math.isfinite(sum(map(abs, rest))):
        return rest
    # Take out the rounded sum again and again, until no remainder is left.
    rounded_sums = list[float]()
    while rounded := math.fsum(rest):
        rounded_sums.append(rounded)
        rest.append(-rounded)
    return rounded_sums


def _total(terms: Sequence[float]) -> float:
    """Return the sum of the terms, rounded once."""
    return math.fsum(terms) if all(map(math.isfinite, terms)) else sum(terms)
