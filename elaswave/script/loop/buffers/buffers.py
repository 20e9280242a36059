"""Buffers that change in the forward pass.

Every batch starts with the buffers of the last step. Then running statistics of batch norms become the mean over the
step's batches, summed exactly; any other buffer takes its value from the first batch, as DistributedDataParallel takes
it from rank 0, unless the script has given it a rule. Nothing tells a count from a position in a queue, so none is
guessed: where a rank has several batches, a buffer that keeps changing without a rule is refused.

Under a framework, batch norms keep the statistics of rank 0 instead, as with DDP; see `StatisticsOfFirstRank`.

`F.batch_norm` changes its statistics without raising their `_version`, so values are compared.

Of tensor-parallel workers, only the first one's counts enter a buffer with the rule "sum".
"""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase
from torch.nn.utils import parametrizations
from torch.nn.utils.spectral_norm import SpectralNorm

from elaswave.base.device_copies import PendingRead, copy_to_device
from elaswave.errors import ConfigError
from elaswave.script.kept import set_buffer
from elaswave.script.loop.buffers.caches import Attributes, CacheAttributes, is_cache
from elaswave.script.loop.buffers.changed_parameters import ForwardUpdatedParameters, RenormalizedEmbeddings
from elaswave.state.numerics.digests import Digests, combine, flat

HIGH_SCALE = 2.0**20
LOW_SCALE = 2.0**60
"""Scales of two fixed-point numbers that together hold a float32 between 1e-12 and 1e9 exactly."""
LARGE_ELEMENTS = 1 << 16  # for larger buffers only the version is checked, except in a batch norm
SMALL_KEY = "small buffers"  # key of the digest of the others

BufferRef = tuple[nn.Module, str]  # the buffer may become another tensor later

FIRST = "first"
MEAN = "mean"
SUM = "sum"
RULES = (FIRST, MEAN, SUM)
FIRST_RANK = "first rank"  # no script gives this rule
COUNT = "num_batches_tracked"
RUNNING = ("running_mean", "running_var", COUNT)  # the buffers of torch's norm layers


class AccumulationIndex(NamedTuple):
    """The place of a batch among those that its rank has in a step."""

    number: int
    total: int


class FirstBatch(NamedTuple):
    """The buffer values that the first batch of a step has left, by number.

    Attributes:
        buffers: the buffers that are no statistics; the numbers after theirs belong to parameters that forward()
            updates.
        attributes: for each of these buffers, the attributes that the batch has set with it, see `caches`.
    """

    buffers: dict[int, torch.Tensor | None]
    attributes: dict[int, Attributes]


def rules_by_buffer(modules: Sequence[nn.Module], rules: Mapping[str, str]) -> dict[BufferRef, str]:
    """Return the rule of each buffer that the script has named; see `Job.keep`.

    Raises ConfigError for a rule that can't hold.
    """
    named = [
        (f"{path}.{name}".removeprefix("."), (owner, name))
        for module in modules
        for path, owner in module.named_modules()
        for name in owner._buffers
    ]
    by_buffer = dict[BufferRef, str]()
    for pattern, rule in rules.items():
        refs = [ref for name, ref in named if fnmatchcase(name, pattern)]
        if rule not in RULES:
            raise ConfigError(f"buffers[{pattern!r}]", rule, f"give one of {', '.join(RULES)}")
        if not refs:
            raise ConfigError("buffers", pattern, "is no buffer of a kept model; see model.named_buffers()")
        for buffer in map(_tensor_of, refs) if rule != FIRST else ():
            if buffer is None or buffer.is_complex() or (rule == MEAN and not buffer.is_floating_point()):
                why = "needs a buffer that has real numbers before the loop begins, and for a mean floating-point ones"
                raise ConfigError(f"buffers[{pattern!r}]", rule, why)
        by_buffer |= dict.fromkeys(refs, rule)
    return by_buffer


class Buffers:
    """The buffers of a script's modules, and the parameters that change as buffers do.

    Attributes:
        statistics: the groups of buffers whose changes a step combines, by rule.
        changing_without_rule: buffers that the first batch has changed in the last two passes, and that are no caches.
        moved_statistics: the buffers of `statistics`, if the last pass has changed one of them.
    """

    def __init__(
        self,
        modules: Sequence[nn.Module],
        trained: Sequence[nn.Parameter],
        rules: Mapping[str, str],
        derived: Sequence[nn.Parameter] = (),
        turn_of: Callable[[int], AccumulationIndex | None] | None = None,
    ) -> None:
        """Sort the buffers by how a step combines its batches' changes, and record their present values.

        `rules` has the script's rules by name pattern. `trained` and `derived` are parameters that an optimizer or the
        engine changes, and that are therefore not treated like buffers. With `turn_of`, norm layers follow rank 0: it
        returns that rank's turn for a batch's number, or None for another rank's batch.
        """
        self._modules = modules
        self._embeddings = RenormalizedEmbeddings(modules)
        self._updated_parameters = ForwardUpdatedParameters(
            modules,
            [*(parameter for parameter in trained if parameter.requires_grad), *derived, *self._embeddings.weights],
        )
        owners = dict.fromkeys(owner for module in modules for owner in module.modules())
        refs = [(owner, name) for owner in owners for name in owner._buffers]
        in_norms = [ref for ref in refs if isinstance(ref[0], _NormBase)]
        self._rules = {ref: _rule_in_norm(ref, follows_first_rank=turn_of is not None) for ref in in_norms}
        self._rules |= {ref: FIRST for ref in refs if _is_of_spectral_norm(ref)}
        self._rules |= rules_by_buffer(modules, rules)
        kinds = {MEAN: Statistics, SUM: Counts, FIRST_RANK: partial(StatisticsOfFirstRank, turn_of=turn_of)}
        self.statistics = [
            kind(its_refs)
            for rule, kind in kinds.items()
            if (its_refs := [ref for ref in refs if self._rules.get(ref) == rule])
        ]
        self._refs = [ref for ref in refs if self._rules.get(ref, FIRST) == FIRST]
        self._all_refs = [*(ref for statistics in self.statistics for ref in statistics.refs), *self._refs]
        self._cache_attributes = CacheAttributes(owner for owner, _ in self._refs)
        self._changed_by_first_batch: set[int] = set()  # indices into `_refs`, from the last pass
        self.changing_without_rule: list[BufferRef] = []
        self.moved_statistics: list[BufferRef] = []
        self._tensors: list[torch.Tensor | None] = [None] * len(self._refs)
        self._start_values = list(self._tensors)
        self._versions = [0] * len(self._refs)
        self._large_digests: dict[int, int] = {}  # digests of large buffers that have not changed since
        self.begin()

    def _has_changed(self, index: int) -> bool:
        """Return whether a buffer was replaced or written to since its start value was recorded.

        For a large buffer, or one on a device, an unchanged version counter is taken as no change.
        """
        present = _tensor_of(self._refs[index])
        start_tensor = self._tensors[index]
        start_value = self._start_values[index]
        if present is None or start_tensor is None or start_value is None or present is not start_tensor:
            return present is not start_tensor
        if present._version == self._versions[index] and (present.numel() > LARGE_ELEMENTS or not present.is_cpu):
            return False  # on a device, a comparison would block the host
        return not present.is_cpu or not torch.equal(present, start_value)

    def begin(self) -> None:
        """Record the buffers' present values, with which every micro-batch of this gradient accumulation starts."""
        for statistics in self.statistics:
            statistics.begin()
        self._embeddings.begin()
        self._cache_attributes.begin()
        self.adopt_changes()
        self.discard_batches()

    def adopt_changes(self) -> None:
        """Let later batches start with what a hook has left in untrained parameters, and in buffers without a rule."""
        self._updated_parameters.note_start_values()
        for index in filter(self._has_changed, range(len(self._refs))):
            self._note_start_value(index)

    def _note_start_value(self, index: int) -> None:
        """Record a buffer's present tensor, value and version, as what every batch is to start with."""
        present = _tensor_of(self._refs[index])
        self._tensors[index] = present
        self._start_values[index] = None if present is None else present.detach().clone()
        self._versions[index] = 0 if present is None else present._version
        self._large_digests.pop(index, None)

    def discard_batches(self) -> None:
        """Forget what the micro-batches so far have done to the buffers, as when they are computed again."""
        for statistics in self.statistics:
            statistics.discard_batches()
        self._embeddings.discard_batches()
        self.of_first_batch = FirstBatch({}, {})

    def pending_reads(self) -> list[PendingRead]:
        """Return what the host must read from a device before `has_moved`, `own_sums` and `of_first_batch` are used."""
        others = [
            (buffer, partial(self.of_first_batch.buffers.__setitem__, index))
            for index, buffer in self.of_first_batch.buffers.items()
            if buffer is not None
        ]
        return [*(read for statistics in self.statistics for read in statistics.pending_reads()), *others]

    @property
    def has_moved(self) -> bool:
        """Whether a batch of this worker has changed statistics, or renormalised rows of an embedding."""
        has_renormalised = any(map(torch.any, self._embeddings.row_counts))
        return has_renormalised or any(statistics.has_moved for statistics in self.statistics)

    @torch.no_grad()
    def end_batch(self, number: int | None) -> None:
        """Record what a batch has done to the buffers, and restore them for the next batch.

        `number` is the batch's number in its step; with None, its changes are discarded.
        """
        for statistics in self.statistics:
            statistics.end_batch(number)
        self._embeddings.end_batch(counts=number is not None)
        for index in filter(self._has_changed, range(len(self._refs))):
            owner, name = self._refs[index]
            attributes = self._cache_attributes.put_back(owner) if is_cache(owner, name, self._tensors[index]) else {}
            if number == 0:
                present = owner._buffers[name]
                self.of_first_batch.buffers[index] = present if present is None else present.detach().clone()
                self.of_first_batch.attributes[index] = attributes
            self._put_back(index)
        parameter_values = self._updated_parameters.end_batch(number)
        self.of_first_batch.buffers.update(enumerate(parameter_values, len(self._refs)))

    def _put_back(self, index: int) -> None:
        """Restore a module's original buffer tensor, and its value from before the first micro-batch."""
        owner, name = self._refs[index]
        start_tensor = self._tensors[index]
        start_value = self._start_values[index]
        owner._buffers[name] = start_tensor
        if start_tensor is not None and start_value is not None:
            start_tensor.copy_(start_value)
            self._versions[index] = start_tensor._version

    def own_sums(self) -> torch.Tensor:
        """Return this worker's sums of statistics and counts of renormalised rows, as one tensor to all-reduce."""
        return torch.cat(
            [*(statistics.total_on_host.view(-1) for statistics in self.statistics), *self._embeddings.row_counts]
        )

    @torch.no_grad()
    def commit(self, total: torch.Tensor | None, batches: int, first: FirstBatch) -> None:
        """Set the model's buffers to their values after a step, combined over the micro-batches of all workers.

        Args:
            total: the sum of all workers' `own_sums`, or None if nothing has changed.
            batches: the number of batches that `total` covers.
            first: what the step's first batch has left in the buffers that are no statistics.
        """
        self.moved_statistics = [ref for statistics in self.statistics if total is not None for ref in statistics.refs]
        if total is not None:
            sizes = [statistics.total.numel() for statistics in self.statistics]
            parts = total.split([*sizes, *map(len, self._embeddings.row_counts)])
            for statistics, part in zip(self.statistics, parts, strict=False):
                statistics.commit(part.view(2, -1), batches)  # the high and the low fixed-point parts
            self._embeddings.commit(parts[len(sizes) :])
        changed = {index for index in first.buffers if index < len(self._refs) and not self._is_cache(index, first)}
        parameter_values = list[torch.Tensor]()
        for index, value in sorted(first.buffers.items()):
            if index < len(self._refs):
                set_buffer(*self._refs[index], value, self._modules)
                vars(self._refs[index][0]).update(first.attributes[index])
                self._note_start_value(index)
            elif value is not None:
                parameter_values.append(value)
        self._updated_parameters.commit(parameter_values)
        changed_twice = [self._refs[index] for index in sorted(self._changed_by_first_batch & changed)]
        self.changing_without_rule = [ref for ref in changed_twice if ref not in self._rules]
        self._changed_by_first_batch = changed

    def _is_cache(self, index: int, first: FirstBatch) -> bool:
        """Return whether the first batch has made a buffer anew: in another shape, or together with attributes."""
        before = self._start_values[index]
        after = first.buffers[index]
        return before is None or after is None or before.shape != after.shape or bool(first.attributes[index])

    def add_digests(self, digests: Digests) -> None:
        """Add digests of all buffers as every batch finds them; `digest` combines the results."""
        small = defaultdict[Any, list[torch.Tensor]](list)
        for index, start_value in enumerate(self._start_values):
            if start_value is None or start_value.layout is not torch.strided or index in self._large_digests:
                continue
            if start_value.numel() <= LARGE_ELEMENTS:
                small[start_value.dtype, start_value.device].append(flat(start_value))
            else:
                digests.add((LARGE_ELEMENTS, index), ((0, flat(start_value).numel()),), {str(index): flat(start_value)})
        joined = [torch.cat(of_one_type) for of_one_type in small.values()]
        for values in (*joined, *(statistics.start_values for statistics in self.statistics)):
            digests.add(SMALL_KEY, ((0, values.numel()),), {str(values.dtype): values})

    def digest(self, results: Mapping[Any, int]) -> int:
        """Return one digest of all buffers, given the results of `add_digests`."""
        self._large_digests |= {
            # `add_digests` gives a large buffer the key (LARGE_ELEMENTS, its index).
            key[1]: value
            for key, value in results.items()
            if isinstance(key, tuple) and key[0] == LARGE_ELEMENTS
        }
        return combine([results.get(SMALL_KEY, 0), *self._large_digests.values()])

    def values(self) -> list[torch.Tensor | None]:
        return [_tensor_of(ref) for ref in self._all_refs]

    def start_values(self) -> list[torch.Tensor | None]:
        """Return the buffers in the order of `values`, as every batch of the present pass finds them."""
        return [*(value for statistics in self.statistics for value in statistics.start_tensors()), *self._start_values]

    def first_differing(self, values: Sequence[torch.Tensor | None]) -> BufferRef | None:
        """Return the first buffer that differs from another worker's `values`, to name it in a warning; or None."""
        for ref, value in zip(self._all_refs, values, strict=True):
            present = _tensor_of(ref)
            if present is not value and (
                present is None or value is None or not torch.equal(present.cpu(), value.cpu())
            ):
                return ref
        return None

    @torch.no_grad()
    def adopt(self, values: Sequence[torch.Tensor | None]) -> None:
        """Set all buffers to another worker's `values`, and let the next batches start with these."""
        for ref, value in zip(self._all_refs, values, strict=True):
            set_buffer(*ref, value, self._modules)
        self.begin()


class Statistics:
    """Running means and variances, combined in one flat tensor.

    `Buffers` begins each pass with `begin` and `discard_batches`.

    Attributes:
        total: fixed-point sums over the batches, (2, n) int64.
        total_on_host: the host's copy of `total`, once `pending_reads` are finished.
        start_values: the values with which every batch starts.
    """

    def __init__(self, refs: Sequence[BufferRef]) -> None:
        self.refs = refs
        has_doubles = any(buffer.dtype is torch.float64 for buffer in self._present_tensors())
        self._dtype = torch.float64 if has_doubles else torch.float32

    def _present_tensors(self) -> list[torch.Tensor]:
        return [owner._buffers[name] for owner, name in self.refs]  # type: ignore[misc]

    def _flat(self) -> torch.Tensor:
        return torch.cat([buffer.detach().reshape(-1) for buffer in self._present_tensors()]).to(self._dtype)

    def begin(self) -> None:
        self._tensors = self._present_tensors()
        self.start_values = self._flat()

    def discard_batches(self) -> None:
        self.has_moved: bool | torch.Tensor = False
        self.total = torch.zeros(2, len(self.start_values), dtype=torch.int64, device=self.start_values.device)
        self.total_on_host = self.total if self.total.is_cpu else torch.zeros(self.total.shape, dtype=torch.int64)

    def pending_reads(self) -> list[PendingRead]:
        """Return the reads that bring `has_moved` and `total` from a device to the host; none if not needed."""
        if isinstance(self.has_moved, bool):
            return []

        def take(moved: torch.Tensor) -> None:
            self.has_moved = bool(moved)

        return [(self.has_moved, take), (self.total, partial(setattr, self, "total_on_host"))]

    def end_batch(self, number: int | None) -> None:
        """Add the statistics that a batch has left to the total if it has a `number`, and restore the start values."""
        present = self._flat()
        moved = not torch.equal(present, self.start_values) if present.is_cpu else (present != self.start_values).any()
        if number is not None:
            self.total += _to_fixed_point(self._summand(present, number))
            self.has_moved = moved | self.has_moved
        if moved is not False:  # on a device it is a tensor, and reading it would block the host
            self._put_back()

    def _summand(self, present: torch.Tensor, number: int) -> torch.Tensor:
        """Return what a batch adds to the step's total, given the values that it has left in the buffers."""
        return present

    def start_tensors(self) -> list[torch.Tensor]:
        """Return the values with which every batch starts, as one tensor for each buffer, in its shape and dtype."""
        parts = self.start_values.split([start_tensor.numel() for start_tensor in self._tensors])
        return [part.view_as(buffer).to(buffer.dtype) for part, buffer in zip(parts, self._tensors, strict=True)]

    def _put_back(self) -> None:
        """Give the modules their original buffer tensors back, filled with `start_values`."""
        parts = self.start_values.split([start_tensor.numel() for start_tensor in self._tensors])
        for (owner, name), start_tensor in zip(self.refs, self._tensors, strict=True):
            owner._buffers[name] = start_tensor
        torch._foreach_copy_(
            self._tensors, [part.view_as(buffer) for part, buffer in zip(parts, self._tensors, strict=True)]
        )

    def commit(self, total: torch.Tensor, batches: int) -> None:
        """Set the statistics to the mean over the batches; unchanged ones keep their bits."""
        total = copy_to_device(total, self.start_values.device)
        high, low = total.double()
        mean = ((high / HIGH_SCALE + low / LOW_SCALE) / batches).to(self._dtype)
        self.start_values = torch.where(
            (total == batches * _to_fixed_point(self.start_values)).all(0), self.start_values, mean
        )
        self._put_back()


class Counts(Statistics):
    """Buffers to which every batch adds something: a step adds what all its batches have added."""

    def _flat(self) -> torch.Tensor:
        return torch.cat([buffer.detach().reshape(-1).double() for buffer in self._present_tensors()])

    def _summand(self, present: torch.Tensor, number: int) -> torch.Tensor:
        return present - self.start_values

    def commit(self, total: torch.Tensor, batches: int) -> None:
        """Add to the buffers what all batches of the step have added."""
        high, low = copy_to_device(total, self.start_values.device).double()
        self.start_values = self.start_values + (high / HIGH_SCALE + low / LOW_SCALE)
        self._put_back()


class StatisticsOfFirstRank(Counts):
    """The running statistics of norm layers, as the batches of rank 0 leave them one after the other.

    Any worker may compute such a batch, from the step's start values. Running statistics are linear in those, so a
    step adds each batch's change, weighted by how much of it the later batches keep. That takes a layer to be called
    equally often in each batch.
    """

    def __init__(self, refs: Sequence[BufferRef], turn_of: Any) -> None:
        super().__init__(refs)
        self._turn_of = turn_of

    def _summand(self, present: torch.Tensor, number: int) -> torch.Tensor:
        """Return what a batch adds to the step's change of the running statistics; zeros unless it is rank 0's.

        With gradient accumulation, the change is scaled by the decay that rank 0's later batches would apply to it.
        """
        if (turn := self._turn_of(number)) is None:
            return torch.zeros_like(present)
        change = present - self.start_values
        if turn.total > 1:
            before = dict(zip(self.refs, self.start_tensors(), strict=True))
            parts = change.split([start_tensor.numel() for start_tensor in self._tensors])
            for (norm, name), part in zip(self.refs, parts, strict=True):
                part *= 1 if name == COUNT else _decay_factor(norm, before.get((norm, COUNT), 0), turn)
        return change


def _decay_factor(norm: Any, count_before: torch.Tensor | int, turn: AccumulationIndex) -> torch.Tensor:
    """Return the share of a batch's change to a norm layer's statistics that is left at the end of the step.

    Each later micro-batch of rank 0 decays that change. `turn` is the batch's index among these, and their number.
    """
    calls = (norm.num_batches_tracked - count_before).clamp(min=1).double()  # an instance norm counts none
    if norm.momentum is None:  # a cumulative average
        return (count_before + calls) / (count_before + turn.total * calls)
    return (1 - norm.momentum) ** (calls * (turn.total - 1 - turn.number))


def _rule_in_norm(ref: BufferRef, *, follows_first_rank: bool) -> str:
    """Return how a norm layer's buffer is combined over a step's micro-batches by default.

    Under a framework, running statistics follow rank 0, as with DDP. In a script's own loop, floating-point buffers get
    the mean.
    """
    buffer = _tensor_of(ref)
    if follows_first_rank:
        is_tracked = buffer is not None and ref[0]._buffers.get(COUNT) is not None
        return FIRST_RANK if is_tracked and ref[1] in RUNNING else FIRST
    return MEAN if buffer is not None and buffer.is_floating_point() else FIRST


def _is_of_spectral_norm(ref: BufferRef) -> bool:
    """Return whether a buffer is a vector of torch's power iteration, which depends on no batch."""
    owner, name = ref
    hooks = [hook for hook in owner._forward_pre_hooks.values() if isinstance(hook, SpectralNorm)]
    return type(owner).__module__ == parametrizations.__name__ or any(name.startswith(hook.name) for hook in hooks)


def _tensor_of(ref: BufferRef) -> torch.Tensor | None:
    owner, name = ref
    return owner._buffers[name]


def _to_fixed_point(values: torch.Tensor) -> torch.Tensor:
    """Return the high and low fixed-point parts of values as a (2, n) int64 tensor, whose sums are exact."""
    wide = values.double()
    high = torch.round(wide * HIGH_SCALE)
    return torch.stack([high, torch.round((wide - high / HIGH_SCALE) * LOW_SCALE)]).long()
