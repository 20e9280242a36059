"""Computes what needs the shards of all workers: unsharded tensors, norms, sums and distributed checkpoints.

Within a step, a failure makes the result invalid, and the step is offered again. Outside of steps nothing is offered
again, so the survivors reshard the state, and repeat the call.

With exact or compact numerics, an unsharded model has the same bits as a sharded one, because gradients are reduced
exactly, and `nn.init` draws as for full parameters. For results that a script computes from a sharded tensor:

- Anything computed from `full_tensor()` is identical on any number of workers, and to the unsharded model's result.
- `clip_grad_norm_`, `get_total_norm`, and `norm()`, `sum()` and `mean()` of all elements are identical on any number of
  workers. Their last bits differ from the unsharded model's.
- `sum(dim=0)`, `dot` and the script's own `all_reduce` depend on the number of workers.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain

import numpy as np
import torch

from elaswave.base.kernels import in_torch, loops
from elaswave.communicator.reports import Summary
from elaswave.engines.sharded.collectives.runner import Collectives
from elaswave.engines.sharded.core import ShardedCore
from elaswave.engines.sharded.fsdp.dtensors import local_of
from elaswave.engines.sharded.registered_objects import RegisteredObjects
from elaswave.errors import ConfigError, NotElastic
from elaswave.script.assigned import assigned
from elaswave.state.numerics.digests import flat
from elaswave.state.placeholders import is_sharded

HALF_BITS = 26  # of a float64's mantissa; so many halves of one exponent add up without rounding


class UnshardedTensors:
    """Computes norms and sums of sharded tensors, and runs gathers and saves so that they survive a failure.

    The numbers have the same bits on any number of workers. `torch_patches` routes torch's functions here.

    Attributes:
        repeats: the current call is repeated if a worker fails.
        writes: the script writes a distributed checkpoint, which must not have invalid values.
        receivers: ids of workers that alone have got unsharded tensors since the last step.
    """

    def __init__(self, engine: ShardedCore, registered: RegisteredObjects, collectives: Collectives) -> None:
        """Begin outside of any gather or checkpoint; the class describes the attributes."""
        self._collectives = collectives
        self._engine = engine
        self._registered = registered
        self.repeats = self.writes = False
        self.receivers = set[str]()
        self._has_ended_early = False

    def close(self) -> None:
        member = self._engine.member
        self._has_ended_early = not (member.has_finished or member.has_left or member.stays_in_job)

    @property
    def has_others(self) -> bool:
        """Whether there are other workers to communicate with, which is so once the first loop has begun."""
        return self._engine.has_begun

    def is_sharded(self, tensor: torch.Tensor) -> bool:
        return tensor.is_floating_point() and self._registered.is_sharded(tensor)

    def norms(self, groups: Sequence[Sequence[torch.Tensor]], order: float) -> list[float]:
        """Return the norm of each group of tensors, of which some are sharded."""
        if order == math.inf:
            largest = self._reduce_all_rows("computes a norm", groups, partial(_concat_per_row, _row_maxima), _maximum)
            return [float(np.max(values, initial=0.0)) for values in largest]
        powers = self._reduce_all_rows("computes a norm", groups, partial(_power_sums, order=order), _exact_terms)
        return [math.sqrt(total) if order == 2 else total ** (1 / order) for total in map(_total, powers)]

    def sum(self, tensor: torch.Tensor) -> float:
        """Return the sum of a sharded tensor's elements, with the same bits on any number of workers. Collective."""
        (terms,) = self._reduce_all_rows(
            "computes a sum", [[tensor]], partial(_concat_per_row, _row_sums), _exact_terms
        )
        return _total(terms)

    def _reduce_all_rows(
        self,
        description: str,
        groups: Sequence[Sequence[torch.Tensor]],
        by_row: Callable[[Sequence[torch.Tensor]], torch.Tensor],
        compress: Callable[[np.ndarray], list[float]],
    ) -> list[list[float]]:
        """Reduce each group of tensors over all workers to a few numbers, from which a norm or sum follows.

        The numbers don't depend on the sharding, which never divides a row. Collective.

        Args:
            description: describes the script's call, for errors and to check that all workers make it.
            by_row: returns one number for each row of some tensors.
            compress: reduces many such numbers to a few.
        """
        engine = self._engine

        def local_values() -> list[list[float]]:
            shards_by_group = [self._local_values(group) for group in groups]
            all_shards = [*chain(*shards_by_group)]
            (on_host,) = engine.member.communicator.read([by_row(all_shards) if all_shards else torch.empty(0)])
            sizes = [sum([shard.shape[0] for shard in tensors]) for tensors in shards_by_group]
            return [compress(values.numpy()) for values in on_host.split(sizes)]

        def merge(values_by_rank: list[list[list[float]]]) -> list[list[float]]:
            return [compress(np.array([*chain(*values)], np.float64)) for values in zip(*values_by_rank, strict=True)]

        def all_reduce() -> list[list[float]]:
            activity = f"{description} of sharded tensors"
            reports = self._collectives.communicate(
                lambda: engine.loop.workers.exchange(activity, numbers=Summary(local_values(), merge))
            )
            if reports is None:
                return [[1.0] for _ in groups]  # invalid, but a script may divide by it
            return reports.summaries["numbers"]

        if engine.loop.status.is_computing and any(unit.mesh_info.is_spmd_mesh for _, unit in self._registered.units):
            reason = f"{description} of the batches of all workers, which depends on their number"
            raise NotElastic("dp_mesh_dims", "the model", reason, "compute it of to_local()")
        self._collectives.check_not_ended("the norm or sum of a sharded tensor")
        return local_values() if engine.member.has_finished else self._run_with_retries(all_reduce)

    def _local_values(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the non-empty local values that this worker contributes to a norm or sum of these tensors."""
        counted = self._registered.counted_by_this_rank(tensors)
        local_tensors = [
            local_of(tensor) if is_sharded(tensor) else torch.atleast_1d(tensor.detach()) for tensor in counted
        ]
        return [local.detach() if local.requires_grad else local for local in filter(torch.Tensor.numel, local_tensors)]

    def gather[Result](self, work: Callable[[], Result], *, only_first_gets: bool = False) -> Result:
        """Run `work`, which gathers unsharded tensors; outside of steps, repeat it after a failure.

        `only_first_gets`: only the first worker receives the tensors.
        """
        workers = self._engine.loop.workers

        def attempt() -> tuple[set[str], Result]:
            self._collectives.check_all_do("gathers whole tensors")
            return {*workers.ids[:1]} if only_first_gets else set(), work()

        receivers, result = self._run_with_retries(attempt)
        while not receivers <= {*workers.ids}:  # the only worker that got the tensors has failed since
            receivers, result = self._run_with_retries(attempt)
        self.receivers |= receivers
        return result

    def write_checkpoint[Result](self, write: Callable[[], Result]) -> Result | None:
        """Run `write` on all workers, and return its result.

        Return None if a worker fails within a step: the script writes again when that step is offered again.
        """
        engine = self._engine

        def attempt() -> Result | None:
            self._collectives.check_all_do("writes a distributed checkpoint")
            if not engine.can_communicate:
                return None
            self.writes = True
            try:
                return write()
            except Exception:
                if engine.can_communicate:
                    raise
                return None
            finally:
                self.writes = False

        self._collectives.check_not_ended("dcp.save")
        if self._has_ended_early and engine.grid.size > 1:
            why = "needs the other workers, but an error has ended the job: use the checkpoint that the job has saved"
            raise ConfigError("a sharded model", "dcp.save", why)
        if engine.member.has_finished or self._has_ended_early:
            return write()
        if not engine.has_begun:
            reason = "needs the other workers, who meet only when the training loop begins"
            raise NotElastic("a sharded model", "dcp.save", reason, "save in the first step, or after the loop")
        return self._run_with_retries(attempt)

    def _run_with_retries[Result](self, work: Callable[[], Result]) -> Result:
        """Run `work` together with the others; outside of steps, repeat it until no worker fails in it."""
        engine = self._engine
        # Just run it if an outer call or a loop over batches handles failures, or if no other worker answers.
        if (
            self.repeats
            or engine.loop.assignment.all_batches
            or not (engine.can_communicate or engine.loop.replay.is_following)
        ):
            return work()
        engine.loop.close_left_step()  # ends a step that the script has left, as by `break`
        if engine.loop.status.is_in_step or not engine.can_communicate:
            return work()

        def attempt() -> Result:
            result = work()
            engine.after_batch()  # raises PeerLost if a worker has failed
            return result

        with assigned(self, repeats=True):
            return engine.loop.workers.run_together(attempt)


def _concat_per_row(by_row: Callable[[torch.Tensor], torch.Tensor], tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Apply `by_row`, which gives a number for each row, to all tensors, and concatenate the results."""
    return torch.cat([*map(by_row, tensors)])


def _row_maxima(shard: torch.Tensor) -> torch.Tensor:
    return shard.abs().reshape(len(shard), -1).amax(1).double()


def _row_sums(shard: torch.Tensor) -> torch.Tensor:
    return shard.double().reshape(len(shard), -1).sum(1)


def _power_sums(tensors: Sequence[torch.Tensor], order: float) -> torch.Tensor:
    """Return for each row the sum of a power of its absolute values; a device squares all tensors in one launch."""
    kinds = {(shard.is_cpu, shard.dtype) for shard in tensors}
    if order == 2 and not any(is_cpu or dtype is torch.float64 for is_cpu, dtype in kinds):
        return in_torch.square_sums_of_rows([*map(torch.Tensor.float, tensors)])
    return _concat_per_row(partial(_power_sums_of, order=order), tensors)


def _power_sums_of(shard: torch.Tensor, order: float) -> torch.Tensor:
    """Return for each row of a tensor the sum of its absolute values to the power of `order`."""
    if order != 2 or shard.dtype is torch.float64:
        return _row_sums(shard.double().abs().pow(order))
    values = flat(shard).float()
    starts = torch.arange(0, shard.numel(), shard[0].numel())
    return torch.from_numpy(loops.square_sums(values, starts)) if shard.is_cpu else in_torch.square_sums(values, starts)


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
