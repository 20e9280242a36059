"""Buffers that change in the forward pass, and the comparison of all workers' state in every step.

Every batch starts with the buffers of the last step. Then running statistics of batch norms become the mean over the
step's batches, summed exactly; any other buffer takes its value from the first batch, as DistributedDataParallel takes
it from rank 0, unless the script has given it a rule. Nothing tells a count from a position in a queue, so none is
guessed. `F.batch_norm` changes its statistics without raising their `_version`, so values are compared.
"""

import sys
import zlib
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import nn
from torch.nn.modules.batchnorm import _NormBase

from elaswave.base.device import PendingRead, bring
from elaswave.engines.loop.crew import DIFFERS
from elaswave.errors import ConfigError, Differs, WorkersDiffer
from elaswave.script.kept import LOOSE, is_cut, put_beside
from elaswave.state import states
from elaswave.state.numerics.digests import Digests, combine, flat

if TYPE_CHECKING:
    from elaswave.engines.loop.loop import Loop


class Renormed:
    """Embeddings with `max_norm`, whose forward renormalises the rows that it looks up, where a batch is computed.

    After the step's batches, all workers renormalise the rows that any of them has looked up: `rows` has for each the
    number of this worker's batches that have done so.
    """

    def __init__(self, modules: Iterable[nn.Module]) -> None:
        found = [one for module in modules for one in module.modules()]
        self._layers = [one for one in found if isinstance(one, nn.Embedding | nn.EmbeddingBag) and one.max_norm]
        self.begin()

    @property
    def weights(self) -> list[nn.Parameter]:
        return [layer.weight for layer in self._layers if isinstance(layer.weight, nn.Parameter)]

    def begin(self) -> None:
        self._base = [layer.weight.detach().clone() for layer in self._layers]
        self.forget()

    def forget(self) -> None:
        self.moved = False
        self.rows = torch.zeros(sum(len(one) for one in self._base), dtype=torch.int64)

    def _each(self, rows: torch.Tensor) -> Iterable[tuple[Any, torch.Tensor, torch.Tensor]]:
        return zip(self._layers, self._base, rows.split([len(one) for one in self._base]), strict=True)

    @torch.no_grad()
    def fold(self, *, counts: bool) -> None:
        for layer, base, rows in self._each(self.rows):
            changed = (layer.weight != base).any(1)
            if changed.any():
                layer.weight.copy_(base)
                if counts:
                    self.moved = True
                    rows.add_(changed.cpu())

    @torch.no_grad()
    def commit(self, rows: torch.Tensor) -> None:
        """Renormalise the rows whose count, summed over all workers, is not 0."""
        for layer, base, own in self._each(rows):
            some = own.nonzero().view(-1).to(base.device)
            if len(some):
                torch.embedding_renorm_(layer.weight.detach(), some, layer.max_norm, layer.norm_type)


SHARE = 2
"""Untrained parameters may have so many times the size of the trained ones: their copies take the memory of an
optimizer's state, which does not exist in the first step.
"""


class Teachers:
    """Parameters that forward() changes though no optimizer trains them, such as a teacher that follows its student.

    As for buffers, the step's first batch decides, so they move once in a step, whichever worker computes what. If any
    moves in the first batch of a loop, all are taken to do so: new ones may only be equal to those that they follow.

    `first` has their values after the first batch of the step, if this worker computed it, and they move.
    """

    def __init__(self, modules: Iterable[nn.Module], others: Iterable[nn.Parameter]) -> None:
        left_out = set(others)
        every = {one: name for module in modules for name, one in module.named_parameters()}
        self._names = {one: name for one, name in every.items() if one not in left_out and not is_cut(one)}
        self._fit = sum(one.nbytes for one in self._names) <= SHARE * sum(one.nbytes for one in left_out)
        self._move: bool | None = None if self._fit else False
        self._base: list[torch.Tensor] = []
        self.begin()

    def _marks(self) -> list[tuple[int, int]]:
        """Tell which parameters were written to, or have got other memory, as the first use may bring about."""
        return [(one._version, one.data_ptr() if self._fit else 0) for one in self._names]

    def begin(self) -> None:
        if self._base:
            torch._foreach_copy_(self._base, [one.detach() for one in self._names])
        elif self._move is not False:
            self._base = [one.detach().clone() for one in self._names]
        self._before = self._marks()
        self.first: list[torch.Tensor] = []

    def fold(self, number: int) -> None:
        """Take the result of a batch, and restore the parameters; `number` as in `Buffers.fold`."""
        now = self._marks()
        if self._move is False:
            for name, mark, before in zip(self._names.values(), now, self._before, strict=True):
                if mark != before:
                    raise self._refuse(name)
            return
        if self._move is None and now == self._before and all(map(torch.equal, self._names, self._base)):
            if number >= 0:  # others may be computed by a model in eval() mode
                self._move = False
                self._base = []
            return
        self._move = True
        if number == 0:
            self.first = [one.detach().clone() for one in self._names]
        self._set(self._base)

    def _refuse(self, name: str) -> ConfigError:
        why = "and not from the first batch on" if self._fit else "and is too large to be copied for every batch"
        text = f"is changed in the loop over the batches, {why}: update it after that loop, once in a step"
        return ConfigError("model", name, text)

    @torch.no_grad()
    def _set(self, values: Sequence[torch.Tensor]) -> None:
        for one, value in zip(self._names, values, strict=True):
            one.copy_(value, non_blocking=True)
        self._before = self._marks()

    def commit(self, first: Sequence[torch.Tensor]) -> None:
        if first:
            self._move = True
            self._set(first)


HIGH = 2.0**20
LOW = 2.0**60
"""Scales of two fixed-point numbers that together hold a float32 between 1e-12 and 1e9 exactly."""
LARGE = 1 << 16  # for larger buffers only the version is checked, except in a batch norm
SMALL = "small buffers"  # key of the digest of the others

Place = tuple[nn.Module, str]  # the buffer may become another tensor later

FIRST, MEAN, SUM = RULES = "first", "mean", "sum"


def rules_by_place(modules: Sequence[nn.Module], rules: Mapping[str, str]) -> dict[Place, str]:
    """The rule of each buffer that the script has named, see `Job.keep`; raises ConfigError for one that can't hold."""
    named = [
        (f"{path}.{name}".removeprefix("."), (owner, name))
        for module in modules
        for path, owner in module.named_modules()
        for name in owner._buffers
    ]
    by_place = dict[Place, str]()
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
        self._renormed = Renormed(modules)
        self._teachers = Teachers(modules, [*(one for one in trained if one.requires_grad), *self._renormed.weights])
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
        self.moving: list[Place] = []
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
        self._renormed.begin()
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
        self._renormed.forget()
        self.first: dict[int, torch.Tensor | None] = {}

    def pending_reads(self) -> list[PendingRead]:
        """What the host must read from a device before `moved`, `part` and `first` are used."""
        others = [(one, partial(self.first.__setitem__, index)) for index, one in self.first.items() if one is not None]
        return [*(owed for statistics in self._statistics for owed in statistics.pending_reads()), *others]

    @property
    def moved(self) -> bool:
        return any(statistics.moved for statistics in self._statistics) or self._renormed.moved

    @torch.no_grad()
    def fold(self, number: int) -> None:
        """Take the result of a batch, and restore the buffers for the next one; `number` -1 discards the result."""
        for statistics in self._statistics:
            statistics.fold(counts=number >= 0)
        self._renormed.fold(counts=number >= 0)
        for index in filter(self._differs, range(len(self._places))):
            if number == 0:
                now = _now(self._places[index])
                self.first[index] = now if now is None else now.detach().clone()
            self._put_back(index)
        self._teachers.fold(number)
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
        return torch.cat([*(statistics.told.view(-1) for statistics in self._statistics), self._renormed.rows])

    @torch.no_grad()
    def commit(self, total: torch.Tensor | None, batches: int, first: Mapping[int, torch.Tensor | None]) -> None:
        """Set the buffers to the step's result; `total`: sum of all workers' `part`, None if nothing has changed."""
        if total is not None:
            sizes = [statistics.total.numel() for statistics in self._statistics]
            *parts, rows = total.split([*sizes, len(self._renormed.rows)])
            for statistics, part in zip(self._statistics, parts, strict=True):
                statistics.commit(part.view(2, -1), batches)
            self._renormed.commit(rows)
        teachers = list[torch.Tensor]()
        for index, value in sorted(first.items()):
            if index < len(self._places):
                put_beside(*self._places[index], value)
                self._take(index)
            elif value is not None:
                teachers.append(value)
        self._teachers.commit(teachers)
        again = [self._places[index] for index in sorted(self._changed & first.keys()) if index < len(self._places)]
        self.moving = [place for place in again if place not in self._rules]
        self._changed = {*first}

    def tell(self, digests: Digests) -> None:
        """Add digests of all buffers as every batch finds them; `digest` combines the results."""
        small = defaultdict[Any, list[torch.Tensor]](list)
        for index, base in enumerate(self._base):
            if base is None or base.layout is not torch.strided or index in self._large:
                continue
            if base.numel() <= LARGE:
                small[base.dtype, base.device].append(flat(base))
            else:
                digests.add((LARGE, index), ((0, flat(base).numel()),), {str(index): flat(base)})
        every = [torch.cat(found) for found in small.values()]
        for one in (*every, *(statistics.base for statistics in self._statistics)):
            digests.add(SMALL, ((0, one.numel()),), {str(one.dtype): one})

    def digest(self, results: Mapping[Any, int]) -> int:
        self._large |= {key[1]: value for key, value in results.items() if isinstance(key, tuple) and key[0] == LARGE}
        return combine([results.get(SMALL, 0), *self._large.values()])

    def values(self) -> list[torch.Tensor | None]:
        return [_now(place) for place in self._all_places]

    def differing(self, values: Sequence[torch.Tensor | None]) -> Place | None:
        for place, value in zip(self._all_places, values, strict=True):
            now = _now(place)
            if now is not value and (now is None or value is None or not torch.equal(now.cpu(), value.cpu())):
                return place
        return None

    @torch.no_grad()
    def adopt(self, values: Sequence[torch.Tensor | None]) -> None:
        for place, value in zip(self._all_places, values, strict=True):
            put_beside(*place, value)
        self.begin()


class Statistics:
    """Running means and variances, combined in one flat tensor.

    Attributes:
        total: fixed-point sums over the batches, (2, n) int64; `told` is the same on the host, once nothing is `owed`.
        base: the values with which every batch starts.
    """

    def __init__(self, places: Sequence[Place]) -> None:
        self.places = places
        self._dtype = self._common_dtype()
        self.begin()

    def _common_dtype(self) -> torch.dtype:
        return torch.float64 if any(one.dtype is torch.float64 for one in self._now()) else torch.float32

    def _now(self) -> list[torch.Tensor]:
        return [owner._buffers[name] for owner, name in self.places]  # type: ignore[misc]

    def _flat(self) -> torch.Tensor:
        parts = [one.detach().reshape(-1) for one in self._now()]
        return torch.cat(parts).to(self._dtype) if parts else torch.empty(0, dtype=self._dtype)

    def begin(self) -> None:
        self._known = self._now()
        self.base = self._flat()
        self.forget()

    def forget(self) -> None:
        self.moved: bool | torch.Tensor = False
        self.total = torch.zeros(2, len(self.base), dtype=torch.int64, device=self.base.device)
        self.told = self.total if self.total.is_cpu else torch.zeros(self.total.shape, dtype=torch.int64)

    def pending_reads(self) -> list[PendingRead]:
        if isinstance(self.moved, bool):
            return []

        def take(moved: torch.Tensor) -> None:
            self.moved = bool(moved)

        return [(self.moved, take), (self.total, partial(setattr, self, "told"))]

    def fold(self, *, counts: bool) -> None:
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
        torch._foreach_copy_(self._known, [part.view_as(one) for part, one in zip(parts, self._known, strict=True)])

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


def _rule_in_norm(place: Place) -> str:
    buffer = _now(place)
    return MEAN if buffer is not None and buffer.is_floating_point() else FIRST


def _now(place: Place) -> torch.Tensor | None:
    owner, name = place
    return owner._buffers[name]


def _fixed(values: torch.Tensor) -> torch.Tensor:
    wide = values.double()
    high = torch.round(wide * HIGH)
    return torch.stack([high, torch.round((wide - high / HIGH) * LOW)]).long()


class Alike:
    """Compares one worker's state with that of the others in every step, as a script may change it in between.

    If it does so on one worker only, weights are refused by name. A buffer gets its value on the main worker, as with
    one process: a model in train() mode that draws samples there changes its statistics.
    """

    def __init__(self, loop: "Loop") -> None:
        self._loop = loop
        self._found = Digests()
        self._is_watched = False  # a worker has changed buffers alone before

    def begin(self) -> None:
        loop = self._loop
        self._found = Digests(self._loop.crew.read)
        if len(loop.crew.worker_ids) > 1:
            loop.kept.tell(self._found)
            loop.buffers.tell(self._found)

    def pending_reads(self) -> list[PendingRead]:
        return self._found.pending_reads()

    def row(self) -> dict[str, Any]:
        """What workers compare; a new worker does not know the digest of its weights in its first step."""
        loop = self._loop
        results = self._found.results()
        trained = bytes(one.requires_grad for one in loop.kept.parameters())
        return {
            "weights": loop.weights,
            "others": [results.get(LOOSE, 0), len(trained), zlib.crc32(trained)],
            "buffers": loop.buffers.digest(results),
            "watched": self._is_watched,
            "since": loop.crew.since,
        }

    def check(self, rows: Sequence[dict[str, Any]]) -> bool:
        """Check that all workers have the same weights; false if their buffers differ, which `level` mends."""
        self._is_watched = any(one["watched"] for one in rows)
        weights = {one["weights"] for one in rows} - {""}
        others = {str(one["others"]) for one in rows}
        if len(weights) > 1 or len(others) > 1:
            step = self._loop.member.step
            self._leave_out_new_members(rows)
            why = (
                f"differs between the workers after step {step}. Something that the scripts decide by differs between "
                "workers: keep it, as in job.keep(model, optimizer, scheduler, values) with a dict of your own values, "
                "or decide by a value that is the same on every worker, such as step['loss']"
            )
            raise WorkersDiffer("job.keep", self._first_difference(), why)
        return len({one["buffers"] for one in rows}) == 1

    def _leave_out_new_members(self, rows: Sequence[dict[str, Any]]) -> None:
        """If the oldest members agree, those that differ from them raise Differs, and the others PeerLost."""
        crew = self._loop.crew
        oldest = min(row["since"] for row in rows)
        states_of_oldest = [(row["weights"], row["others"]) for row in rows if row["since"] == oldest]
        weights, others = states_of_oldest[0]
        if any(state != (weights, others) for state in states_of_oldest):
            return
        name = self._first_difference()
        own = rows[crew.group.rank]
        if own["others"] != others or own["weights"] not in ("", weights):
            raise Differs(f"has another {name} than the others after step {self._loop.member.step}. {DIFFERS}")
        crew.group.barrier()  # until those that differ are gone

    def _first_difference(self) -> str:
        crew = self._loop.crew
        mine = self._loop.kept.tell_each()
        first = states.broadcast(crew.group, mine if crew.is_first else None, 0)
        name = next((name for name in {**first, **mine} if first.get(name) != mine.get(name)), "")
        found = next(filter(None, crew.gather("looks for a difference", name)), "0.weights")
        kind, _, short = found.partition(".")
        return f"parameter {int(short) + 1} that belongs to no kept model" if kind == LOOSE else short

    def commit(self) -> None:
        """After the code of a step, share what a worker may have changed alone, as it may be lost.

        This takes a message, so it is only done for scripts that have done such a thing before.
        """
        if self._is_watched:
            self.level()

    def level(self, place: str = "compares its buffers") -> None:
        """Give all workers the buffers of the main one, if some differ; every worker calls this at the same `place`."""
        loop = self._loop
        crew = self._loop.crew
        if len(crew.worker_ids) == 1:
            return

        def attempt() -> tuple[list[torch.Tensor | None], str] | None:
            loop.buffers.begin()
            self.begin()
            if len(set(crew.gather(place, loop.buffers.digest(self._found.results())))) == 1:
                return None
            mine = loop.buffers.values()
            source = crew.worker_ids.index(loop.main)
            values = states.broadcast(crew.group, mine if loop.is_main else None, source, loop.member.device)
            names = crew.gather("looks for a difference", loop.kept.name_of_buffer(loop.buffers.differing(values)))
            return values, next(filter(None, names), "")

        found = crew.together(attempt)
        if found is None:
            return
        values, name = found
        loop.buffers.adopt(values)
        loop.kept.note_buffers()
        self.begin()
        if loop.member.step and not self._is_watched:
            self._is_watched = True
            if loop.is_main:
                sys.stderr.write(
                    f"elaswave: the buffer {name} has changed on some workers only, between two steps. All have its "
                    "value on the main worker now. If that worker is lost just then, the change is lost, too: use the "
                    "model in eval() mode there, or do the same on all workers\n"
                )
