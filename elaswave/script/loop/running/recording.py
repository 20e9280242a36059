"""Turns what one batch does to the script's variables into a record that any worker can apply."""

import sys
from collections import deque
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass, field
from functools import partial
from operator import is_
from typing import Any, NamedTuple

import torch
from torch import nn

from elaswave.errors import NotElastic
from elaswave.script.loop.running import tracing
from elaswave.script.loop.running.places import (
    Array,
    Namespace,
    Path,
    Place,
    Seen,
    Site,
    contents_of,
    parts_of,
    readable,
)
from elaswave.script.loop.running.tracing import Operation, Term, Trace, Tracer, Unsendable, is_traceable, plain
from elaswave.script.variables import objects
from elaswave.script.variables.objects import ARRAYS
from elaswave.script.variables.undo import ABSENT
from elaswave.state.states import is_immutable

SMALL_BYTES = 1 << 10  # a larger tensor that a batch merely leaves in a place is no result, but a cache or a temporary
PARTS_OF_CACHES = (int, str, tuple, torch.Size, torch.dtype, torch.device, *ARRAYS)  # a table, and what it was made for
SET = "set"
EXTEND = "extend"
ADDING = ("iadd", "isub", "imul", "itruediv", "Tensor.add_", "Tensor.index_add_", "Tensor.scatter_add_")
TOO_LARGE = "is too large for each worker to take back what its own batches have added to it"


class Write(NamedTuple):
    """A batch has `SET` a place, or made a container `EXTEND`.

    `expected` has the place's earlier value if the write may depend on it, and is empty for a new place.
    """

    kind: str
    path: Path
    term: Term
    expected: Sequence[Any] | None = None


class Record(NamedTuple):
    operations: Sequence[Operation]
    writes: Sequence[Write]


@dataclass(slots=True)
class Knowledge:
    """What a worker has learnt of one loop over batches. It decides how fast values become true, never what they are.

    Attributes:
        traced: the places that batches have changed.
        holders: the paths that lead to these.
        scratch: the places of temporaries and caches, which stay each worker's own.
        replaced: the places in which the last batch has left something large.
        uncopied: arrays that a batch has written to before there was a copy of them.
        is_opaque: a batch's record has depended on running values in a way that no tracer has seen.
        idle_roots: the variables that the loop and its functions read, if they set none, and none leads to a holder.
        idle_kinds: their `Site.kinds`.
    """

    traced: set[Path] = field(default_factory=set)
    holders: set[Path] = field(default_factory=set)
    scratch: set[Path] = field(default_factory=set)
    replaced: set[Path] = field(default_factory=set)
    uncopied: set[Path] = field(default_factory=set)
    is_opaque: bool = False
    num_passes: int = 0
    idle_roots: Sequence[tuple[str, Collection[str]]] = ()
    idle_kinds: list[Any] | None = None

    def derived_in(self, site: Site) -> list[Place]:
        """Return the variables that a loop's body computes from running values, and that the code after it reads."""
        names = {path[-1][0] if type(path[-1]) is tuple else path[-1] for path in self.traced}
        return [site.place_of(variable) for variable, sources in site.body.results.items() if names & sources]

    def learn(self, path: Path) -> None:
        self.traced.add(path)
        self.holders.update(path[:length] for length in range(2, len(path) + 1))


class StartValues:
    """What the places that have changed in a pass held at its start."""

    def __init__(self) -> None:
        self.places = dict[Path, tuple[Place, Any]]()
        self.contents = dict[Path, tuple[Any, Any]]()  # of containers and arrays

    def keep_place(self, place: Place, value: Any) -> None:
        self.places.setdefault(place.path, (place, value))

    def keep_contents(self, path: Path, thing: Any, contents: Callable[[], Any]) -> None:
        if path not in self.contents:
            self.contents[path] = thing, contents()

    def restore(self) -> None:
        """Give all places their start values again, and forget them."""
        for thing, contents in reversed(self.contents.values()):
            set_contents(thing, contents)
        for place, value in reversed(self.places.values()):
            place.write(value)
        self.places.clear()
        self.contents.clear()


def set_contents(thing: Any, contents: Any) -> None:
    """Give an array its values, a container its entries, or a list its earlier length."""
    if isinstance(thing, ARRAYS):
        with torch.inference_mode(isinstance(thing, torch.Tensor) and thing.is_inference()), torch.no_grad():
            thing[...] = contents
    elif type(contents) is int:
        del thing[contents:]
    else:
        objects.set_entries(thing, contents)


class Recording:
    """Watches one computation of a batch. Making it puts tracers into the known places, and `finish` takes them out.

    Attributes:
        causes: the places whose change no record can tell, so that every worker must compute the batch itself.
    """

    def __init__(
        self, site: Site, knowledge: Knowledge, start: StartValues, *, is_thorough: bool, is_traced: bool
    ) -> None:
        self._site = site
        self._knowledge = knowledge
        self._start = start
        self._trace = Trace()
        self._writes = list[Write]()
        self._replaced = set[Path]()
        self._traced = dict[Path, tuple[Place, Any]]()
        self._compiled = set[Path]()  # known places without a tracer
        derived = knowledge.derived_in(site) if knowledge.traced and site.body.results else ()
        self._derived = [(place, place.read()) for place in derived]
        self.causes = list[Path]()
        self.holders = [*site.holders(knowledge.holders, knowledge.scratch, is_thorough=is_thorough)]
        may_be_idle = not (is_thorough or knowledge.traced or knowledge.holders)
        is_idle = may_be_idle and all(type(seen) is Seen and seen.is_inert for seen in self.holders)
        roots = [seen for seen in self.holders if type(seen.thing) is Namespace] if is_idle else ()
        knowledge.idle_roots = [(seen.path[0], seen.thing.names) for seen in roots]
        knowledge.idle_kinds = site.kinds(knowledge.idle_roots) if is_idle else None
        for seen in self.holders if is_traced and knowledge.traced else ():
            if type(seen) is Seen and (len(seen.path) == 1 or seen.path in knowledge.holders):
                self._put_tracers(seen)

    def _put_tracers(self, seen: Seen) -> None:
        """Replace the numbers and arrays in a holder's known places by tracers."""
        for name, value in parts_of(seen.thing, seen.contents).items() if type(seen.thing) is not tuple else ():
            place = Place((*seen.path, name), seen.thing)
            if place.path in self._knowledge.traced and is_traceable(value) and place.read() is value:
                if isinstance(seen.thing, nn.Module) and "torch._inductor" in sys.modules:
                    self._compiled.add(place.path)  # the script may compile, and a compiled layer takes no tracer
                    continue
                if isinstance(value, ARRAYS):
                    self._start.keep_contents(place.path, value, partial(tracing.copy_of, value))
                self._traced[place.path] = place, self._trace.read(place.path, value)
                place.write(self._traced[place.path][1])

    def finish(self, is_kept: Callable[[Any], bool]) -> Record | None:
        """Return the batch's record, or None if it has changed nothing. `is_kept` tells the job's own tensors."""
        self._trace.is_open = False
        unchanged = {path for path, (place, tracer) in self._traced.items() if place.read() is tracer}
        for place, tracer in map(self._traced.__getitem__, unchanged):
            place.write(plain(tracer))
        for seen in self.holders:
            if not seen.has_changed():
                continue
            if type(seen) is Array:
                unchanged.discard(seen.path)
                self._note_array(seen, is_kept)
            else:
                self._note_entries(seen)
                self._note_parts(seen)
        for path in filter(self._is_table, unchanged):
            self._knowledge.traced.discard(path)
            self.causes.append(path)  # the record may hold whatever the model has computed from it
        self._knowledge.replaced = self._replaced
        if not self._traced:
            return Record([], self._writes) if self._writes else None
        self._note_temporaries()
        has_constants = any(write.term[0] != "result" for write in self._writes)
        if not self._trace.is_complete or (self._trace.has_escaped and has_constants):
            self.causes += self._traced
        return Record(self._trace.operations, self._writes) if self._writes or self._trace.used else None

    def _is_table(self, path: Path) -> bool:
        """Return whether the batch has computed with an array, or a layer's number, that it has left as it was."""
        place, tracer = self._traced[path]
        return self._trace.has_used(tracer) and (isinstance(tracer, ARRAYS) or isinstance(place.holder, nn.Module))

    def _note_array(self, array: Array, is_kept: Callable[[Any], bool]) -> None:
        """Note that the batch has written into an array, which only a tracer can tell in full."""
        knowledge = self._knowledge
        if array.path in self._traced:
            names = self._trace.names_of_calls(self._traced[array.path][1])
            if names[:1] == ["Tensor.copy_"]:
                self._give_up(array.path)
            elif array.path in knowledge.uncopied and {*names} & {*ADDING}:
                raise NotElastic("the variable", readable(array.path), TOO_LARGE, "Add to it after that loop")
        elif array.path in knowledge.traced or not is_kept(array.thing):
            if array.copy is not None:
                self._start.keep_contents(array.path, array.thing, lambda: array.copy)
            elif array.path not in knowledge.traced:
                knowledge.uncopied.add(array.path)
            self._discover(array.path)
        else:
            self._give_up(array.path)

    def _note_entries(self, seen: Seen) -> None:
        """Note what the batch has added to a list, a deque or a set."""
        thing, before = seen.thing, seen.contents
        if not isinstance(thing, list | deque | set):
            return
        length = before if type(before) is int else len(before)
        self._start.keep_contents(seen.path, thing, lambda: before)
        self._knowledge.holders.update(seen.path[:stop] for stop in range(2, len(seen.path) + 1))
        if len(thing) < length or (isinstance(thing, set) and not thing.issuperset(before)):
            self.causes.append(seen.path)
            return
        added = thing[length:] if isinstance(thing, list) else _added(before, thing)
        if added:
            self._add_write(EXTEND, seen.path, added)
        if tracing.tracers_in(added):
            set_contents(thing, [*map(plain, thing)])

    def _note_parts(self, seen: Seen) -> None:
        """Note the variables, attributes or entries that the batch has set in a holder."""
        before = parts_of(seen.thing, seen.contents)
        now = parts_of(seen.thing, contents_of(seen.thing))
        names = before if isinstance(seen.thing, list | Namespace) else before | now
        changes = [
            (Place((*seen.path, name), seen.thing), before.get(name, ABSENT), now.get(name, ABSENT))
            for name in names
            if before.get(name, ABSENT) is not now.get(name, ABSENT)
            and (*seen.path, name) not in self._knowledge.scratch
        ]
        # Without a tracer, a number that counts looks like one that says what a cache holds.
        may_count = any(place.path in self._compiled and _is_small(new) for place, _, new in changes)
        is_cache = not may_count and any(self._is_scratch(*change) for change in changes)
        for place, old, new in changes:
            if plain(new) is not new:
                place.write(plain(new))
            if is_cache and (type(new) in PARTS_OF_CACHES or self._is_scratch(place, old, new)):
                self._give_up(place.path)
            else:
                self._start.keep_place(place, old)
                self._note_value(place, old, new)

    def _is_scratch(self, place: Place, old: Any, new: Any) -> bool:
        """Return whether a value was made without the old one, and is a layer's, or large and new in every batch."""
        if old is None or old is ABSENT or tracing.tracers_in(new) or _grows_from(old, new):
            return False
        if is_traceable(old) and place.path not in self._traced:
            return place.path in self._compiled and not _is_small(new)
        if is_traceable(old) and self._trace.has_escaped and self._trace.has_used(self._traced[place.path][1]):
            return False
        if type(place.holder) is Namespace and isinstance(new, list | dict):  # the loop is known to read it
            return False
        return isinstance(place.holder, nn.Module) or (place.path in self._knowledge.replaced and not _is_small(new))

    def _note_value(self, place: Place, old: Any, new: Any) -> None:
        """Note that the batch has put a value into a place."""
        path = place.path
        is_constant = not isinstance(new, Tracer)
        is_large = is_constant and not _is_small(new)
        if (old is ABSENT or old is None) and (type(path[-1]) is tuple or not is_large):
            self._add_write(SET, path, new, expected=[] if old is ABSENT else [None])
        elif new is ABSENT or is_large:
            self._replaced.add(path)
            self._discover(path)
        elif path in self._traced:
            # No tracer sees Python compute with an integer if a float comes first, or use one as an index.
            is_indexed = type(path[-1]) is tuple and type(path[-1][0]) is not str
            may_depend = is_constant and (is_indexed or (type(old) is int and type(new) is not int))
            self._add_write(SET, path, new, expected=[old] if may_depend else None)
        elif is_immutable(old) and not is_traceable(old):
            self._add_write(SET, path, new, expected=[old])
        else:
            self._discover(path)

    def _note_temporaries(self) -> None:
        """Take tracers out of the loop's other variables, and note the values that these derive from running ones."""
        for place, old in self._derived:
            if is_result(new := place.read()) and (new is not old or isinstance(new, int)):
                self.causes.append(place.path)  # a function such as `math.exp` has dropped the tracer
        for variable in self._site.body.stored - self._site.body.live:
            place = self._site.place_of(variable)
            value = place.read()
            if (untraced := plain(value)) is not value:
                place.write(untraced)
                if isinstance(value, Tracer) and not getattr(untraced, "requires_grad", False):
                    self._add_write(SET, place.path, value)

    def _add_write(self, kind: str, path: Path, value: Any, expected: Sequence[Any] | None = None) -> None:
        try:
            self._writes.append(Write(kind, path, self._trace.term(value), expected))
        except Unsendable:
            self.causes.append(path)

    def _discover(self, path: Path) -> None:
        self._knowledge.learn(path)
        self.causes.append(path)

    def _give_up(self, path: Path) -> None:
        """Leave a place to each worker from now on."""
        self._knowledge.scratch.add(path)
        self._knowledge.traced.discard(path)
        self._start.places.pop(path, None)
        self._start.contents.pop(path, None)


def is_result(value: Any) -> bool:
    """Return whether a variable holds a text, a number, or a small array without a graph, and no tracer."""
    is_plain = value is not ABSENT and not isinstance(value, Tracer)
    return is_plain and _is_small(value) and not getattr(value, "requires_grad", False)


def _is_small(value: Any) -> bool:
    return is_immutable(value) or (is_traceable(value) and value.nbytes <= SMALL_BYTES)


def _grows_from(old: Any, new: Any) -> bool:
    """Return whether a new sequence holds entries of the old one, as after `losses = losses + [loss]`."""
    if not isinstance(old, list | tuple | str) or type(new) is not type(old):
        return False
    if isinstance(old, str):
        return old in new
    return len(new) > len(old) and all(map(is_, old, new, strict=False))


def _added(before: Sequence[Any], now: Collection[Any]) -> list[Any]:
    """Return the entries that a set or a deque has got; a full deque has dropped as many."""
    if isinstance(now, set):
        return [*now.difference(before)]
    entries = [*now]
    num_dropped = next(
        count for count in range(len(before) + 1) if all(map(is_, before[count:], entries, strict=False))
    )
    return entries[len(before) - num_dropped :]
