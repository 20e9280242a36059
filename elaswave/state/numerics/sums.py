"""Sums of gradients: exact, whichever worker computes which batch; or fast.

Exact sums are int64 fixed point. Integer addition is associative, so the bits are the same however the batches are
distributed over workers. The resolution of 2**-44 is finer than the rounding of a float32 sum; gradients that are too
large or too small for it are first multiplied by a power of two, see `numerics.scales`. This is the simplest form of
ReproBLAS's fixed-point reductions (https://doi.org/10.1145/3389360).
"""

import math
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.base.device import CPU, PendingRead, allocate, bring, finish_reads, pinned, scratch
from elaswave.base.kernels import in_torch, loops
from elaswave.base.ranges import Range
from elaswave.config import Numerics
from elaswave.links.background_reader import BackgroundReader
from elaswave.links.collectives import ExposedTensors, table_of
from elaswave.links.group import Group
from elaswave.links.link import PIECES_MAX
from elaswave.links.spans import equal_spans
from elaswave.links.torch_group import TorchGroup
from elaswave.state.numerics.collectives import Collectives
from elaswave.state.numerics.digests import flat
from elaswave.state.numerics.overlapped_reduction import OverlappedReduction, on
from elaswave.state.numerics.scales import COMPACT_BITS, SMALLEST, bound_of, compact_limits, exponent_for, top_of
from elaswave.state.numerics.threads import has_idle_core

SPARE = 4  # 1/SPARE of a sum's memory is kept free for more layers; pages that are never written take no space


class Accumulator:
    """A flat sum of gradients, with room for more elements: int64 fixed point, or float32 for fast sums."""

    def __init__(self, num_elements: int, device: torch.device = CPU, numerics: Numerics = Numerics.EXACT) -> None:
        self.dtype = torch.float32 if numerics is Numerics.FAST else torch.int64
        self._size = num_elements
        if device == CPU:
            self._flat = allocate(num_elements, self.dtype, spare=num_elements // SPARE)
        else:
            self._flat = torch.zeros(num_elements, dtype=self.dtype, device=device)
        self._used = 0  # elements from the start that may not be zero
        self._near = torch.empty(0, dtype=self.dtype)

    @property
    def source(self) -> torch.Tensor:
        return self._flat[: self._size]

    @property
    def buffer(self) -> torch.Tensor:
        """The whole sum on the host; from a device a copy, complete on return, whose memory the next copy reuses."""
        if self._flat.is_cpu:
            return self.source
        if len(self._near) < self._size:
            self._near = pinned(self._size, self.dtype, device=self._flat.device)
        return self._near[: self._size].copy_(self.source)

    def zero(self) -> None:
        self._flat[: self._used].zero_()
        self._used = 0

    def resize(self, num_elements: int) -> bool:
        """Change the number of elements, in the same memory, and set them to zero; False if there is no room."""
        if num_elements > len(self._flat):
            return False
        self.zero()
        self._size = num_elements
        return True

    def add(self, gradient: torch.Tensor, at: int = 0, exponent: int = 0) -> float | torch.Tensor:
        """Add a flat gradient, times 2**exponent, to the elements from `at` on.

        Returns the largest magnitude in it, perhaps on the device; 0 for fast sums. If that is too large for the scale,
        or no number, the sum is unusable.
        """
        stop = at + gradient.numel()
        part = self._flat[at:stop]
        self._used = max(self._used, stop)
        if self.dtype is not torch.int64:
            part.add_(gradient)
            return 0.0
        if part.is_cpu:
            return loops.add_fixed(gradient.float().contiguous(), part, exponent)
        return in_torch.add_fixed(gradient, part, exponent)


def to_float(
    part: torch.Tensor, places: Sequence[Range], out: torch.Tensor, scales: Sequence[tuple[int, int, int]]
) -> None:
    """Convert fixed-point sums to float32, each by its own scale.

    `part` has the elements of `places` in `out`; `scales`, (start, stop, exponent), cover all elements.
    """
    starts = [start for start, *_ in scales]
    at = 0
    pieces = list[tuple[torch.Tensor, torch.Tensor, int]]()
    for start, stop in places:
        for first, last, exponent in scales[bisect_right(starts, start) - 1 : bisect_left(starts, stop)]:
            low = max(first, start)
            high = min(last, stop)
            pieces.append((part[at : at + high - low], out[low:high], exponent))
            at += high - low
    if part.is_cpu:
        for sums, place, exponent in pieces:
            loops.to_float(sums.long(), place, exponent)
    elif pieces:
        in_torch.convert_all(*zip(*pieces, strict=True))


BLOCK = 1 << 16  # elements that are summed at a time, so that they stay in the cache
ALIGNED = 16  # float32 elements in the widest vector that a kernel loads
WIDEST = 8  # largest size of an element in bytes
Largest = tuple[list[int], torch.Tensor]  # the largest magnitudes in the gradients of some parameters


@dataclass(frozen=True, slots=True)
class Cut:
    """A range of elements, divided into pieces of single parameters, which are grouped in blocks.

    Attributes:
        parameters, offsets, sizes: for each piece its parameter, its offset there, and its size.
        firsts: for each piece, the first piece in the same block.
        blocks: for each block, its first piece and its last piece + 1.
    """

    parameters: np.ndarray
    offsets: np.ndarray
    sizes: np.ndarray
    firsts: np.ndarray
    blocks: list[tuple[int, int]]


def cut(bounds: Sequence[Range], start: int, stop: int) -> Cut:
    pieces = list[tuple[int, int, int, int]]()
    blocks = list[tuple[int, int]]()
    at = start
    first = 0
    for index, (low, high) in enumerate(bounds):
        place = max(low, start)
        while place < min(high, stop):
            if place - at == BLOCK or len(pieces) - first == PIECES_MAX:
                blocks.append((first, len(pieces)))
                at = place
                first = len(pieces)
            end = min(high, stop, at + BLOCK)
            pieces.append((index, place - low, end - place, first))
            place = end
    if len(pieces) > first:
        blocks.append((first, len(pieces)))
    parameters, offsets, sizes, firsts = np.array(pieces, np.int64).reshape(-1, 4).T
    return Cut(parameters, offsets, sizes, firsts, blocks)


class Scaled:
    """Scales of exact sums, and how well the gradients of a step fit them.

    Attributes:
        exponents: for exact sums, gradients are multiplied by 2**exponent.
        largest: for exact sums, per parameter the largest gradient of this worker's batches. It is complete when
            nothing is `owed`.
    """

    exponents: list[int]
    largest: list[float]
    _bound: float
    _smallest = SMALLEST

    def _note(self, index: int, largest: float) -> None:
        self.largest[index] = max(self.largest[index], largest) if largest == largest else math.inf

    def needs_rescaling(self, largest: Sequence[float]) -> bool:
        """Whether some scale was wrong, given the largest gradients of all workers; infinite ones fit none."""
        scaled = [math.ldexp(one, exponent) for one, exponent in zip(largest, self.exponents, strict=True)]
        return any(0 < one < self._smallest or self._bound <= one < math.inf for one in scaled)

    def rescale(self, largest: Sequence[float]) -> None:
        for index, magnitude in enumerate(largest):
            if 0 < magnitude < math.inf:
                self.exponents[index] = exponent_for(top_of(magnitude), self._bound)


def _places(cut: Cut, table: np.ndarray) -> np.ndarray:
    """Memory of pieces in a worker's tensors, see `ExposedTensors`: (p, 2), address and number of bytes, 0 for none."""
    addresses, widths = table[cut.parameters].T
    return np.stack([np.where(addresses, addresses + widths * cut.offsets, 0), widths * cut.sizes], 1)


class Sums(Scaled):
    """Gradient sums of this worker's batches; exact ones have the same bits, whichever worker computes what.

    Memory traffic is most of the cost. So the gradients of a worker's last batch stay where backward has put them, and
    workers on one host read them there. Only a worker with several batches adds up the others.

    Attributes:
        touched: per parameter, whether it had a gradient in some batch of this worker.
    """

    dtype = torch.float32

    def __init__(
        self,
        numerics: Numerics,
        parameters: Sequence[nn.Parameter],
        exponents: Sequence[int],
        device: torch.device = CPU,
    ) -> None:
        self.parameters = list(parameters)
        self.exponents = list(exponents)
        self.device = device
        self._bounds = list[Range]()
        at = 0
        for parameter in parameters:
            self._bounds.append((at, at + parameter.numel() * (1 + parameter.is_complex())))
            at = self._bounds[-1][1]
        self._size = at
        self._is_exact = numerics is not Numerics.FAST
        self._every = range(len(parameters))
        self._kind = torch.int64 if self._is_exact else torch.float32
        self._is_compact = numerics is Numerics.COMPACT
        if self._is_compact and device != CPU:
            self._kind = torch.int32
        self._cuts: dict[tuple[range, int], list[Cut]] = {}
        self._behind: OverlappedReduction | None = None
        self._beside: BackgroundReader | None = None
        self._expected = {*self._every}
        self._is_early = True
        self._is_plain = False
        self.begin()

    @cached_property
    def _total(self) -> torch.Tensor:
        """Sums over all batches but the last; a worker with one batch in each step never needs this memory."""
        if self.device == CPU:
            return allocate(self._size, self._kind)
        return torch.empty(self._size, dtype=self._kind, device=self.device)

    @cached_property
    def _stream(self) -> torch.Stream | None:
        return None if self.device == CPU else torch.Stream(self.device)

    def begin(self, batches: int = 1) -> None:
        """Discard all sums and gradients, as a script may call zero_grad() anywhere; `batches`: of all workers."""
        self.discard_overlapped()
        self.largest = [0.0] * len(self.parameters)
        self.touched = [False] * len(self.parameters)
        self._bound = bound_of(batches)
        self._batches = batches
        if self._is_compact:
            self._bound, self._smallest = compact_limits(batches)
        self._summed = list(self.touched)  # parameters that `_total` has something of
        self._held: dict[int, torch.Tensor] = {}
        self._open: list[Largest] = []  # that are still on a device
        self._means: list[torch.Tensor] = []
        for parameter in self.parameters:
            parameter.grad = None

    @torch.no_grad()
    def accumulate(self, weight: float, *, is_last: bool = False) -> None:
        """Add the parameters' gradients, times a weight, and remove them; `more`: further batches follow here."""
        found = dict[int, torch.Tensor]()
        early = self._behind.taken(weight) if self._behind else {}
        for index, parameter in enumerate(self.parameters):
            gradient = parameter.grad
            parameter.grad = None
            if gradient is None:
                continue
            found[index] = early[index] if index in early else self._flat(gradient, weight, in_place=True)
        self._add(found, keep=is_last and (self.device == CPU or self._behind is not None))
        self._expected = {*found}
        for index in found:
            self.touched[index] = True

    def _flat(self, gradient: torch.Tensor, weight: float, *, in_place: bool = False) -> torch.Tensor:
        own = flat(gradient).to(self.device, self.dtype)
        if weight != 1.0:
            own = own.mul_(weight) if in_place and self.device == CPU else own * weight
        return own

    def _add(self, gradients: dict[int, torch.Tensor], *, keep: bool) -> None:
        if keep:
            self._held = gradients
            if self.device == CPU and self._is_exact:
                for index, largest in zip(gradients, loops.largest(list(gradients.values())), strict=True):
                    self._note(index, largest)
            return
        self._accumulate(gradients)

    def _scale(self, index: int) -> int:
        """A parameter's exponent for the kernels; compact sums are rounded as exact ones of far smaller values."""
        return self.exponents[index] - self._is_compact * (in_torch.FRACTION_BITS - COMPACT_BITS)

    def _accumulate(self, gradients: Mapping[int, torch.Tensor]) -> None:
        if not gradients:
            return
        self._open += self._put(gradients, self._total, 0)
        for index in gradients:
            self._summed[index] = True
        if self.device == CPU:
            finish_reads(self.pending_reads())

    def _put(self, gradients: Mapping[int, torch.Tensor], out: torch.Tensor, start: int) -> list[Largest]:
        """Write the sums with some flat gradients added to `out`, which begins with element `start`."""
        places = [out[low - start : high - start] for low, high in (self._bounds[index] for index in gradients)]
        before = [self._total[slice(*self._bounds[index])] if self._summed[index] else None for index in gradients]
        scales = [self._scale(index) for index in gradients]
        if self._is_exact and self.device != CPU and gradients:
            return [([*gradients], in_torch.add_all([*gradients.values()], before, places, scales))]
        rows = [*zip(places, before, gradients.values(), scales, strict=True)]
        for place, old, gradient, _ in rows:
            if old is not None and place.data_ptr() != old.data_ptr():
                place.copy_(old)
            elif old is None and not self._is_exact:
                place.copy_(gradient)
        if self._is_exact:
            found = [loops.add_fixed(one, at, scale, is_first=old is None) for at, old, one, scale in rows]
            return [([*gradients], torch.tensor(found, dtype=torch.float32))]
        if some := [(place, gradient) for place, old, gradient, _ in rows if old is not None]:
            torch._foreach_add_(*map(list, zip(*some, strict=True)))
        return []

    def pending_reads(self) -> list[PendingRead]:
        found: list[PendingRead] = [(torch.cat([one for _, one in self._open]), self._take)] if self._open else []
        if self._behind is not None and not self._behind.changed.is_cpu:
            found.append((self._behind.changed, partial(setattr, self._behind, "changed")))
        return found

    @property
    def has_stale_overlap(self) -> bool:
        """Whether the script has changed gradients unseen after their reduction began: the step must be repeated."""
        found = self._behind is not None and bool(self._behind.changed)
        self._is_early &= not found
        return found

    def _take(self, values: torch.Tensor) -> None:
        found = [index for some, _ in self._open for index in some]
        self._open = []
        for index, largest in zip(found, values.tolist(), strict=True):
            self._note(index, largest)

    def prepare_batch(self) -> None:
        """Called before a further batch: accumulate gradients that were kept as they are."""
        self.discard_overlapped()
        self._accumulate_held()

    def _accumulate_held(self) -> None:
        held = self._held
        self._held = {}
        self._accumulate(held)

    # -- behind the last batch, see `numerics.behind` ---------------------------------------------------------------

    def overlap_last_batch(self, via: Collectives | None, weight: Callable[[], float]) -> None:
        """This worker's last batch follows: reduce each gradient as soon as it is there, if that is possible.

        `via` transports it, if there are other workers; `weight` returns that of the batch.
        """
        self._behind = self._open_behind(via)
        if self._behind is not None and self._is_early:
            self._behind.listen(self.parameters, self._expected, weight)

    def overlap_remaining(self, via: Collectives | None) -> float | None:
        """All batches are computed here: reduce what isn't yet, while the workers vote.

        Returns what the results are divided by; None if there are none, or a gradient has changed since it was reduced.
        """
        if self._behind is None or self._behind.is_over:
            self._behind = self._open_behind(via)
        if self._behind is not None:
            self._behind.finish(self._held)
            self._is_early &= self._behind.is_right  # otherwise the script does so in each step
        if self._behind is None or not self._behind.is_right:
            if self.device != CPU:
                self._accumulate_held()  # for the largest gradients
            return None
        if self.device != CPU:
            self._open += self._early
        return self._behind.divisor

    def discard_overlapped(self) -> None:
        """Discard what was reduced behind the batches."""
        behind = self._behind
        self._behind = None
        if behind is not None:
            behind.close()

    def _open_behind(self, via: Collectives | None) -> OverlappedReduction | None:
        """What reduces gradients while workers compute others; the same on all workers."""
        crew: Any = via if isinstance(via, TorchGroup) and via.device == self.device else None
        if isinstance(via, Group) and self._beside is not None and self._beside.serves(via):
            crew = self._beside
        if crew is None:
            return None
        self._early = list[Largest]()
        divisor = float(self._batches) if self._is_plain else 1.0  # nobody knows the weights of later batches
        return OverlappedReduction(
            via, self._bounds, divisor, self._flat, partial(self._reduce, crew, divisor), self._stream
        )

    # -- the sums of all workers -----------------------------------------------------------------------------------

    @torch.no_grad()
    def reduce(self, crew: Collectives, weight: float) -> None:
        """Compute the mean over the batches of all workers, of this weight. After PeerLost, sums are unchanged."""
        behind = self._behind
        self._behind = None
        found = behind.results() if behind is not None else {}
        if behind is not None and behind.via is crew and behind.divisor in (1.0, weight):
            self._means = [found[index] for index in self._every]
            if behind.divisor != weight:
                torch._foreach_div_(self._means, self._divisor(weight))
        else:
            self._means = []  # from an interrupted attempt
            self._means = self._reduce(crew, weight, self._every, self._held)
        self._is_plain = weight == self._batches

    def _reduce(
        self, crew: Collectives, weight: float, some: range, held: Mapping[int, torch.Tensor]
    ) -> list[torch.Tensor]:
        """The means of some neighbouring parameters; `held`: the gradients of this worker's last batch."""
        if self.device != CPU:
            return self._reduce_apart(crew, weight, some, held)
        # separate memory for each, as bits of an optimizer's kernels may depend on the alignment
        means = [scratch(stop - start) for start, stop in self._bounds[some.start : some.stop]]
        totals = [self._total[slice(*self._bounds[index])] if self._summed[index] else None for index in some]
        board = torch.zeros(3, dtype=torch.int64) if isinstance(crew, Group) and has_idle_core(crew.size) else None
        shown = [*totals, *map(held.get, some), *means, board]
        if (some, crew.size) not in self._cuts:
            bounds = self._bounds[some.start : some.stop]
            shares = equal_spans(bounds[-1][1] - bounds[0][0], crew.size) if bounds else []
            self._cuts[some, crew.size] = [cut(bounds, *(bounds[0][0] + at for at in share)) for (share,) in shares]
        cuts = self._cuts[some, crew.size]
        if crew.size == 1:
            self._add_up(cuts[0], weight, some, table_of(shown)[None])
            return means
        with crew.exposing(shown) as others:
            if others is None:
                every = self._reduce_apart(crew, weight, some, held)
                for mean, one in zip(means, every, strict=True):
                    mean.copy_(one)
                return means
            self._add_up(cuts[crew.rank], weight, some, others.tables, others, crew.rank)
            others.meet()
            for rank in set(range(crew.size)) - {crew.rank}:
                mine, theirs = (_places(cuts[rank], others.tables[one, 2 * len(some) :]) for one in (crew.rank, rank))
                for first in range(0, len(mine), PIECES_MAX):
                    others.copy(rank, theirs[first : first + PIECES_MAX], mine[first : first + PIECES_MAX])
        if isinstance(crew, Group):
            boards = others.tables[:, -1, 0]  # none where all cores compute
            self._beside = (
                BackgroundReader(crew, board, boards.tolist()) if board is not None and boards.all() else None
            )
        return means

    def _add_up(
        self,
        cut: Cut,
        weight: float,
        some: range,
        tables: np.ndarray,
        others: ExposedTensors | None = None,
        me: int = 0,
    ) -> None:
        """Compute the mean of a range of elements; `tables` are those of `others`, which can read from them."""
        size = len(some)
        reads = list[tuple[int, np.ndarray, np.ndarray]]()
        parts = list[tuple[np.ndarray, ...]]()
        for rank, start in ((rank, start) for rank in range(len(tables)) for start in (0, size)):
            wanted = _places(cut, tables[rank, start : start + size])
            places, num_bytes = wanted.T
            if not num_bytes.any():
                continue
            if rank != me:
                near = np.empty(WIDEST * BLOCK, np.uint8)
                reads.append((rank, wanted, near))
                behind = np.cumsum(num_bytes) - num_bytes
                places = np.where(num_bytes, near.ctypes.data + behind - behind[cut.firsts], 0)
            parts.append((places, num_bytes // cut.sizes))
        pieces = np.zeros((len(cut.sizes), 4 + 2 * len(parts)), np.int64)
        if self._is_exact:
            exponents = [*map(self._scale, some)]
            scales = [(in_torch.magic(exponent), in_torch.resolution(exponent)) for exponent in exponents]
            pieces[:, 1:3] = np.array(scales).reshape(-1, 2).view(np.int64)[cut.parameters]
        pieces[:, 0] = cut.sizes
        pieces[:, 3] = _places(cut, tables[me, 2 * size :])[:, 0]
        for number, part in enumerate(parts):
            pieces[:, 4 + 2 * number], pieces[:, 5 + 2 * number] = part
        for first, last in cut.blocks:
            for rank, wanted, near in reads:
                assert others is not None
                room = np.array([[near.ctypes.data, wanted[first:last, 1].sum()]])
                others.copy(rank, wanted[first:last], room)
            loops.mean(pieces[first:last], weight)

    def _reduce_apart(
        self, crew: Collectives, weight: float, some: range, held: Mapping[int, torch.Tensor]
    ) -> list[torch.Tensor]:
        stream = self._stream if held is not self._held else None
        total = self._packed(some, held, crew.size)
        bounds = self._bounds[some.start : some.stop]
        with on(stream, total):
            spans = equal_spans(len(total), crew.size)
            # kernels such as that of the norm add in an order that depends on the address, whatever the bucket
            offset = bounds[0][0] % ALIGNED if bounds else 0
            every = torch.empty(offset + len(total), dtype=torch.float32, device=self.device)[offset:]
            part = total
            ((start, stop),) = spans[crew.rank]
            if crew.size > 1:
                total = total.int() if self._is_compact else total
                part = total.new_empty(stop - start)
                crew.reduce_scatter(total, part, spans)
            out = every[start:stop]
            places = [(low - bounds[0][0], high - bounds[0][0]) for low, high in bounds]
            if self._is_exact:
                scales = [(*place, self._scale(index)) for place, index in zip(places, some, strict=True)]
                padding = (places[-1][1] if places else 0, len(every), 0)
                to_float(part, [(start, stop)], every, [*scales, padding])
            else:
                out.copy_(part)
            if weight != 1.0:
                out.div_(self._divisor(weight))
            if crew.size > 1:
                crew.all_gather(out, every, spans)
        return [every[low:high] for low, high in places]

    def _packed(self, some: range, held: Mapping[int, torch.Tensor], parts: int) -> torch.Tensor:
        """The sums of some neighbouring parameters, in one piece; a bucket is padded to so many equal `parts`."""
        if held is self._held:  # all parameters, in the main thread
            self._accumulate_held()
            for index in some:
                if not self._summed[index]:
                    self._total[slice(*self._bounds[index])].zero_()
            return self._total
        first = self._bounds[some.start][0]
        last = self._bounds[some.stop - 1][1]
        found = torch.empty(last - first + (first - last) % parts, dtype=self._kind, device=self.device)
        if len(found) > last - first:
            found[last - first :].zero_()
        self._early += self._put(held, found, first)
        for index in set(some) - held.keys():
            start, stop = self._bounds[index]
            found[start - first : stop - first] = self._total[start:stop] if self._summed[index] else 0
        return found

    def _divisor(self, weight: float) -> torch.Tensor:
        """A tensor, as a division by a number is a product with its reciprocal on some devices."""
        return bring(torch.tensor(weight, dtype=torch.float32), self.device)

    @torch.no_grad()
    def set_gradients(self, touched: Sequence[bool], largest: Sequence[float]) -> None:
        """Set the mean as every parameter's gradient; None if no batch of any worker had one."""
        self._held = {}
        for index, parameter in enumerate(self.parameters):
            if not touched[index]:
                parameter.grad = None
                continue
            mean = self._means[index]
            if math.isinf(largest[index]):
                mean.fill_(math.nan)  # as in a plain sum; a GradScaler skips such a step
            parameter.grad = _like(parameter, mean)


def _like(parameter: nn.Parameter, mean: torch.Tensor) -> torch.Tensor:
    """A flat mean as the gradient of a parameter, with its layout: fused optimizers walk over the memory of both."""
    if parameter.is_complex():
        mean = torch.view_as_complex(mean.view(-1, 2))
    mean = mean.to(parameter.device, parameter.dtype)
    if parameter.is_contiguous():
        return mean.as_strided(parameter.shape, parameter.stride())
    return torch.empty_like(parameter, requires_grad=False).copy_(mean.view(parameter.shape))


def magnitudes_as_json(magnitudes: Sequence[float]) -> list[Any]:
    """Encode magnitudes for JSON, which has no infinity."""
    return [None if math.isinf(magnitude) else magnitude for magnitude in magnitudes]


def largest_of_workers(rows: Sequence[Sequence[Any]]) -> list[float]:
    return [max(math.inf if one is None else one for one in column) for column in zip(*rows, strict=True)]


BITS = 44  # fractional bits of a scaled float64 in the first of its two integers; the second has as many again
FAINT = 2.0**-900  # smaller gradients get no scale of their own, as its inverse would be infinite


class WideSums(Sums):
    """Sums for float64 parameters: two int64 per element, on the host, rounded once. They are always exact."""

    dtype = torch.float64

    def __init__(self, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> None:
        super().__init__(Numerics.EXACT, parameters, exponents)
        self._pairs = torch.zeros(self._size, 2, dtype=torch.int64)

    def _open_behind(self, via: Collectives | None) -> None:
        """All is reduced at the end."""

    def _add(self, gradients: Mapping[int, torch.Tensor], *, keep: bool) -> None:
        for index, values in gradients.items():
            place = self._pairs[slice(*self._bounds[index])]
            found = float(values.abs().max()) if len(values) else 0.0
            self._note(index, found if not found <= FAINT else 0.0)
            scaled = values * 2.0 ** (self.exponents[index] + BITS)
            high = scaled.round()
            pair = torch.stack([high, ((scaled - high) * 2.0**BITS).round()], 1).long()
            place.copy_(place + pair if self.touched[index] else pair)

    def reduce(self, crew: Collectives, weight: float) -> None:
        for (start, stop), touched in zip(self._bounds, self.touched, strict=True):
            if not touched:
                self._pairs[start:stop] = 0
        shares = [share for (share,) in equal_spans(self._size, crew.size)]
        start, stop = shares[crew.rank]
        pairs = self._pairs
        every = torch.empty(self._size, dtype=self.dtype)
        if crew.size > 1:
            pairs = torch.empty(stop - start, 2, dtype=torch.int64)
            crew.reduce_scatter(self._pairs.view(-1), pairs.view(-1), [[(2 * low, 2 * high)] for low, high in shares])
        high, low = pairs.double().unbind(1)
        torch.div(high + low * 2.0**-BITS, weight, out=every[start:stop])
        if crew.size > 1:
            crew.all_gather(every[start:stop], every, [[share] for share in shares])
        scales = [2.0 ** (-exponent - BITS) for exponent in self.exponents]
        self._means = [every[slice(*one)] * scale for one, scale in zip(self._bounds, scales, strict=True)]


def make_sums(numerics: Numerics, parameters: Sequence[nn.Parameter], exponents: Sequence[int]) -> Sums:
    """The gradient sums that suit these parameters; the host sums if they are on several devices."""
    if any(one.dtype in (torch.float64, torch.complex128) for one in parameters):
        return WideSums(parameters, exponents)
    places = {one.device for one in parameters}
    return Sums(numerics, parameters, exponents, places.pop() if len(places) == 1 else CPU)
