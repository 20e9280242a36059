"""Buffers that change in the forward pass.

Every batch starts with the buffers of the last step. Then running statistics of batch norms become the mean over the
step's batches, summed exactly; any other buffer takes its value from the first batch, as DistributedDataParallel takes
it from rank 0, unless the script has given it a rule. Nothing tells a count from a position in a queue, so none is
guessed. `F.batch_norm` changes its statistics without raising their `_version`, so values are compared.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from elaswave.base.device import PendingRead, bring
from elaswave.errors import ConfigError
from elaswave.script.kept import set_buffer
from elaswave.script.loop.changed_parameters import ForwardUpdatedParameters, RenormalizedEmbeddings
from elaswave.state.numerics.digests import Digests, combine, flat

if TYPE_CHECKING:
    pass


HIGH = 2.0**20
LOW = 2.0**60
"""Scales of two fixed-point numbers that together hold a float32 between 1e-12 and 1e9 exactly."""
LARGE = 1 << 16  # for larger buffers only the version is checked, except in a batch norm
SMALL = "small buffers"  # key of the digest of the others

BufferRef = tuple[nn.Module, str]  # the buffer may become another tensor later

FIRST, MEAN, SUM = RULES = "first", "mean", "sum"


def rules_by_place(modules: Sequence[nn.Module], rules: Mapping[str, str]) -> dict[BufferRef, str]:
    """The rule of each buffer that the script has named, see `Job.keep`; raises ConfigError for one that can't hold."""
    named = [
        (f"{path}.{name}".removeprefix("."), (owner, name))
        for module in modules
        for path, owner in module.named_modules()
        for name in owner._buffers
    ]
    by_place = dict[BufferRef, str]()
    for pattern, rule in rules.items():
        places = [place for name, place in named if fnmatchcase(name, pattern)]
        if rule not in RULES:
            raise ConfigError(f"buffers[{pattern!r}]", rule, f"give one of {', '.join(RULES)}")
        if not places:
            raise ConfigError("buffers", pattern, "is no buffer of a kept model; see model.named_buffers()")
        for buffer in map(_now, places) if rule != FIRST else ():
            if buffer is None or buffer.is_complex() or (rule == MEAN and not buffer.is_floating_point()):
                why = "needs a buffer that has real numbers before the loop begins, and for a mean floating-point ones"
                raise ConfigError(f"buffers[{pattern!r}]", rule, why)
        by_place |= dict.fromkeys(places, rule)
    return by_place


class Buffers:
    """The buffers of a script's modules, and the parameters that change as buffers do.

    Attributes:
        first: after the step's first batch, the buffers by number that are no statistics, and behind them `Teachers`.
        moving: buffers without a rule that the first batch has changed in the last two passes; caches change once.
    """

    def __init__(self, modules: Sequence[nn.Module], trained: Sequence[nn.Parameter], rules: Mapping[str, str]) -> None:
        self._embeddings = RenormalizedEmbeddings(modules)
        self._teachers = ForwardUpdatedParameters(
            modules, [*(parameter for parameter in trained if parameter.requires_grad), *self._embeddings.weights]
        )
        owners = dict.fromkeys(owner for module in modules for owner in module.modules())
        places = [(owner, name) for owner in owners for name in owner._buffers]
        self._rules = {place: _rule_in_norm(place) for place in places if isinstance(place[0], _NormBase)}
        self._rules |= rules_by_place(modules, rules)
        self._statistics = [Statistics([place for place in places if self._rules.get(place) == MEAN])]
        if summed := [place for place in places if self._rules.get(place) == SUM]:
            self._statistics.append(Counts(summed))
        self._places = [place for place in places if self._rules.get(place, FIRST) == FIRST]
        self._all_places = [*(place for statistics in self._statistics for place in statistics.places), *self._places]
        self._changed: set[int] = set()  # by the first batch of the last pass
        self.moving: list[BufferRef] = []
        self._known: list[torch.Tensor | None] = [None] * len(self._places)
        self._base = list(self._known)
        self._versions = [0] * len(self._places)
        self._large: dict[int, int] = {}  # digests of large buffers that have not changed since
        self.begin()

    def _differs(self, index: int) -> bool:
        now = _now(self._places[index])
        known = self._known[index]
        base = self._base[index]
        if now is None or known is None or base is None or now is not known:
            return now is not known
        if now._version == self._versions[index] and (now.numel() > LARGE or not now.is_cpu):
            return False  # on a device, a comparison would block the host
        return not now.is_cpu or not torch.equal(now, base)

    def begin(self) -> None:
        for statistics in self._statistics:
            statistics.begin()
        self._embeddings.begin()
        self._teachers.begin()
        for index in filter(self._differs, range(len(self._places))):
            self._take(index)
        self.forget()

    def _take(self, index: int) -> None:
        now = self._known[index] = _now(self._places[index])
        self._base[index], self._versions[index] = (None, 0) if now is None else (now.detach().clone(), now._version)
        self._large.pop(index, None)

    def forget(self) -> None:
        for statistics in self._statistics:
            statistics.forget()
        self._embeddings.forget()
        self.first: dict[int, torch.Tensor | None] = {}

    def pending_reads(self) -> list[PendingRead]:
        """What the host must read from a device before `moved`, `part` and `first` are used."""
        others = [
            (buffer, partial(self.first.__setitem__, index))
            for index, buffer in self.first.items()
            if buffer is not None
        ]
        return [*(read for statistics in self._statistics for read in statistics.pending_reads()), *others]

    @property
    def moved(self) -> bool:
        return any(statistics.moved for statistics in self._statistics) or self._embeddings.moved

    @torch.no_grad()
    def end_batch(self, number: int | None) -> None:
        """Take the result of a batch, and restore the buffers for the next one; `number` None discards the result."""
        for statistics in self._statistics:
            statistics.end_batch(counts=number is not None)
        self._embeddings.end_batch(counts=number is not None)
        for index in filter(self._differs, range(len(self._places))):
            if number == 0:
                now = _now(self._places[index])
                self.first[index] = now if now is None else now.detach().clone()
            self._put_back(index)
        self._teachers.end_batch(number)
        if number == 0:
            self.first |= dict(enumerate(self._teachers.first, len(self._places)))

    def _put_back(self, index: int) -> None:
        owner, name = self._places[index]
        known = self._known[index]
        base = self._base[index]
        owner._buffers[name] = known
        if known is not None and base is not None:
            known.copy_(base)
            self._versions[index] = known._version

    def part(self) -> torch.Tensor:
        return torch.cat(
            [*(statistics.total_on_host.view(-1) for statistics in self._statistics), self._embeddings.rows]
        )

    @torch.no_grad()
    def commit(self, total: torch.Tensor | None, batches: int, first: Mapping[int, torch.Tensor | None]) -> None:
        """Set the buffers to the step's result; `total`: sum of all workers' `part`, None if nothing has changed."""
        if total is not None:
            sizes = [statistics.total.numel() for statistics in self._statistics]
            *parts, rows = total.split([*sizes, len(self._embeddings.rows)])
            for statistics, part in zip(self._statistics, parts, strict=True):
                statistics.commit(part.view(2, -1), batches)
            self._embeddings.commit(rows)
        teachers = list[torch.Tensor]()
        for index, value in sorted(first.items()):
            if index < len(self._places):
                set_buffer(*self._places[index], value)
                self._take(index)
            elif value is not None:
                teachers.append(value)
        self._teachers.commit(teachers)
        again = [self._places[index] for index in sorted(self._changed & first.keys()) if index < len(self._places)]
        self.moving = [place for place in again if place not in self._rules]
        self._changed = {*first}

    def add_digests(self, digests: Digests) -> None:
        """Add digests of all buffers as every batch finds them; `digest` combines the results."""
        small = defaultdict[Any, list[torch.Tensor]](list)
        for index, base in enumerate(self._base):
            if base is None or base.layout is not torch.strided or index in self._large:
                continue
            if base.numel() <= LARGE:
                small[base.dtype, base.device].append(flat(base))
            else:
                digests.add((LARGE, index), ((0, flat(base).numel()),), {str(index): flat(base)})
        every = [torch.cat(of_one_type) for of_one_type in small.values()]
        for values in (*every, *(statistics.base for statistics in self._statistics)):
            digests.add(SMALL, ((0, values.numel()),), {str(values.dtype): values})

    def digest(self, results: Mapping[Any, int]) -> int:
        self._large |= {key[1]: value for key, value in results.items() if isinstance(key, tuple) and key[0] == LARGE}
        return combine([results.get(SMALL, 0), *self._large.values()])

    def values(self) -> list[torch.Tensor | None]:
        return [_now(place) for place in self._all_places]

    def differing(self, values: Sequence[torch.Tensor | None]) -> BufferRef | None:
        for place, value in zip(self._all_places, values, strict=True):
            now = _now(place)
            if now is not value and (now is None or value is None or not torch.equal(now.cpu(), value.cpu())):
                return place
        return None

    @torch.no_grad()
    def adopt(self, values: Sequence[torch.Tensor | None]) -> None:
        for place, value in zip(self._all_places, values, strict=True):
            set_buffer(*place, value)
        self.begin()


class Statistics:
    """Running means and variances, combined in one flat tensor.

    Attributes:
        total: fixed-point sums over the batches, (2, n) int64.
        total_on_host: the same, once `pending_reads` are finished.
        base: the values with which every batch starts.
    """

    def __init__(self, places: Sequence[BufferRef]) -> None:
        self.places = places
        self._dtype = self._common_dtype()
        self.begin()

    def _common_dtype(self) -> torch.dtype:
        return torch.float64 if any(buffer.dtype is torch.float64 for buffer in self._now()) else torch.float32

    def _now(self) -> list[torch.Tensor]:
        return [owner._buffers[name] for owner, name in self.places]  # type: ignore[misc]

    def _flat(self) -> torch.Tensor:
        parts = [buffer.detach().reshape(-1) for buffer in self._now()]
        return torch.cat(parts).to(self._dtype) if parts else torch.empty(0, dtype=self._dtype)

    def begin(self) -> None:
        self._known = self._now()
        self.base = self._flat()
        self.forget()

    def forget(self) -> None:
        self.moved: bool | torch.Tensor = False
        self.total = torch.zeros(2, len(self.base), dtype=torch.int64, device=self.base.device)
        self.total_on_host = self.total if self.total.is_cpu else torch.zeros(self.total.shape, dtype=torch.int64)

    def pending_reads(self) -> list[PendingRead]:
        if isinstance(self.moved, bool):
            return []

        def take(moved: torch.Tensor) -> None:
            self.moved = bool(moved)

        return [(self.moved, take), (self.total, partial(setattr, self, "total_on_host"))]

    def end_batch(self, *, counts: bool) -> None:
        if not self.places:
            return
        now = self._flat()
        moved = not torch.equal(now, self.base) if now.is_cpu else (now != self.base).any()
        if counts:
            self.total += _fixed(self._summand(now))
            self.moved = moved | self.moved
        if moved is not False:
            self._put_back()

    def _summand(self, now: torch.Tensor) -> torch.Tensor:
        return now

    def _put_back(self) -> None:
        parts = self.base.split([known.numel() for known in self._known])
        for (owner, name), known in zip(self.places, self._known, strict=True):
            if owner._buffers[name] is not known:
                owner._buffers[name] = known
        torch._foreach_copy_(
            self._known, [part.view_as(buffer) for part, buffer in zip(parts, self._known, strict=True)]
        )

    def commit(self, total: torch.Tensor, batches: int) -> None:
        """Set the statistics to the mean over the batches; unchanged ones keep their bits."""
        if not self.places:
            return
        total = bring(total, self.base.device)
        high, low = total.double()
        mean = ((high / HIGH + low / LOW) / batches).to(self._dtype)
        self.base = torch.where((total == batches * _fixed(self.base)).all(0), self.base, mean)
        self._put_back()


class Counts(Statistics):
    """Buffers to which every batch adds something: a step adds what all its batches have added."""

    def _common_dtype(self) -> torch.dtype:
        return torch.float64

    def _flat(self) -> torch.Tensor:
        return torch.cat([buffer.detach().reshape(-1).double() for buffer in self._now()])

    def _summand(self, now: torch.Tensor) -> torch.Tensor:
        return now - self.base

    def commit(self, total: torch.Tensor, batches: int) -> None:
        high, low = bring(total, self.base.device).double()
        self.base = self.base + (high / HIGH + low / LOW)
        self._put_back()


def _rule_in_norm(place: BufferRef) -> str:
    buffer = _now(place)
    return MEAN if buffer is not None and buffer.is_floating_point() else FIRST


def _now(place: BufferRef) -> torch.Tensor | None:
    owner, name = place
    return owner._buffers[name]


def _fixed(values: torch.Tensor) -> torch.Tensor:
    wide = values.double()
    high = torch.round(wide * HIGH)
    return torch.stack([high, torch.round((wide - high / HIGH) * LOW)]).long()
