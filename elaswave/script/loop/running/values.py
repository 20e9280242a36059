"""Gives every worker the values that one process would have accumulated in a loop over batches, with the same bits.

Each worker records what its batches do to the script's variables. After the loop, all go back to the values from before
it, and apply the records of all batches in order. If a record doesn't hold for the true values, as the batch has taken
another branch, or if no record can tell a change, each worker computes that batch itself, without its gradients.

One worker alone computes as plain PyTorch does. In the scripts of frameworks, each rank keeps its own sums.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import Any

import torch

from elaswave.script.loop.checks.hints import Hints
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.running import tracing
from elaswave.script.loop.running.places import Path, Place, Site, contents_of, readable, site_of
from elaswave.script.loop.running.recording import (
    EXTEND,
    Knowledge,
    Record,
    Recording,
    StartValues,
    is_result,
    set_contents,
)
from elaswave.script.loop.running.tracing import MISSING, Trace, Unsendable, copy_of
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.objects import ARRAYS
from elaswave.script.variables.undo import ABSENT, COPIED_MAX
from elaswave.state import states

THOROUGH_BATCHES = 2  # of a pass that looks at all that the loop can reach
JOURNAL_BYTES_MAX = 1 << 16
SLOW_PASSES = 8  # in a row, before the user is told
SLOW = (
    "every worker computes batches of the others, too, to get {} right. To save that time, use step.log or "
    "step.collect in the loop over batches"
)


class RunningValues:
    """One worker's part in making the running values of the present loop over batches true."""

    def __init__(self, loop: LoopCore, hints: Hints) -> None:
        self._loop = loop
        self._of_replay = dict[tuple[int, Any], tuple[Place, Any]]()  # see `replaying_batches`
        self._hints = hints
        self._known = dict[tuple[Any, int], Knowledge]()  # by the loop's place in the script
        self._knowledge = Knowledge()
        self._num_slow_passes = 0
        self.end()

    def end(self) -> None:
        """Forget the pass, so that nothing of the script is kept alive."""
        self._site: Site | None = None
        self._found: Site | None = None  # also if its batches need no record
        self._start = StartValues()
        self._alone: Recording | None = None  # of a whole pass, only to know what it has changed
        self._own = dict[int, Record | None]()  # by batch; None: every worker must compute it
        self._all = dict[int, Any]()
        self._first_of_two: tuple[int, Record | None] | None = None
        self._causes = list[Path]()
        self._num_thorough = 0
        self._due_in: int | None = None  # the view in which the workers have found that they must `settle`
        self._settled_in: int | None = None

    def begin(self, *, is_of_step: bool) -> None:
        """Begin a pass, or an evaluation, whose first batch the script is asking for."""
        self.end()
        if self._loop.assignment.pieces > 1 or (site := self._find_site()) is None:
            return
        self._site = self._found = site
        if (key := (site.frame.f_code.co_qualname, site.frame.f_lasti)) not in self._known:
            self._known[key] = Knowledge()
            for variable in site.body.live & site.body.stored:
                self._known[key].learn(site.place_of(variable).path)
        self._knowledge = self._known[key]
        self._knowledge.num_passes += 1
        self._num_thorough = THOROUGH_BATCHES * (not is_of_step or self._knowledge.num_passes.bit_count() == 1)
        if not self._num_thorough and self._knowledge.idle_kinds == site.kinds(self._knowledge.idle_roots):
            self._site = None
        elif len(self._loop.workers.ids) == 1:
            self._alone = Recording(
                site, self._knowledge, self._start, is_thorough=self._num_thorough > 0, is_traced=False
            )
            self._site = None

    def _find_site(self) -> Site | None:
        """Return the script's own loop that is asking for a batch; None under a framework."""
        loop = self._loop
        is_own = loop.status.kind.driver is Driver.JOB_STEPS and not (loop.ranks.size or loop.ranks.sharded.size)
        is_set = not loop.member.config.elasticity.script_state.is_off
        return site_of(loop.script.frames()) if is_own and is_set else None

    # -- a batch -----------------------------------------------------------------------------------------------

    def recording(self, number: int) -> AbstractContextManager[None]:
        """Return the context in which the script computes a batch."""
        return nullcontext() if self._site is None else self._recording(self._site, number)

    @contextmanager
    def _recording(self, site: Site, number: int) -> Generator[None]:
        loop = self._loop
        is_own = loop.assignment.counts
        is_thorough = self._num_thorough > 0 or not is_own
        self._num_thorough -= is_own
        recording = Recording(site, self._knowledge, self._start, is_thorough=is_thorough, is_traced=is_own)
        try:
            yield
        finally:
            record = recording.finish(self._is_kept)
        if not is_own:
            return
        self._causes += recording.causes
        if self._first_of_two is not None and self._first_of_two[0] == number:
            self._compare(self._first_of_two[1], record, has_noise=partial(site.reads_clock, recording.holders))
            self._first_of_two = None
        elif record is not None or recording.causes:
            self._own[number] = None if recording.causes else record
        if self._knowledge.is_opaque and number in self._own:
            self._own[number] = None
            self._causes += self._knowledge.traced
        if loop.gradients.is_first_of_two:
            self._first_of_two = number, self._own.get(number)

    def _compare(self, first: Record | None, second: Record | None, has_noise: Callable[[], bool]) -> None:
        """Check the records of a batch that was computed twice: only the running values may have told them apart."""
        if first is not None and second is not None and _outline(first) == _outline(second):
            have_other_constants = _constants(first) != _constants(second)
            is_exact = self._loop.are_kernels_exact and not self._loop.gradients.is_noisy
            self._knowledge.is_opaque = have_other_constants and is_exact and not has_noise()

    # -- after the batches -------------------------------------------------------------------------------------

    def report(self, tensors: list[torch.Tensor]) -> Any:
        """Return the records of this worker's batches for `combine`, and append their tensors; None without any."""
        if not self._own or self._settled_in == self._view:
            return None
        return states.pack(
            [(number, self._own[number]) for number in self._loop.assignment.done if number in self._own], tensors
        )

    @property
    def _view(self) -> int:
        return self._loop.member.entered_view.epoch

    def combine(self, reports: Sequence[Any], tensors: Sequence[torch.Tensor]) -> bool:
        """Apply the records of all workers, and return False if they must `settle` the values. Collective."""
        if not any(reports):
            return True
        workers = self._loop.workers
        skeletons = [report or states.pack([], []) for report in reports]
        of_workers = states.gather_packed(workers.group, skeletons, tensors, self._loop.member.device)
        self._all = dict(sorted((pair for pairs in of_workers for pair in pairs), key=lambda pair: pair[0]))
        self._start.restore()
        is_applied = all(map(self._apply, self._all.values()))
        if any(map(_may_fail, self._all.values())):  # the values may differ between the workers, as after a reset
            is_applied = all(workers.gather("combines its running values", is_applied))
        self._due_in = None if is_applied else self._view
        self._num_slow_passes = 0 if is_applied else self._num_slow_passes + 1
        if self._num_slow_passes >= SLOW_PASSES and self._causes:
            self._hints.tell("running values", SLOW.format(format_paths(map(readable, self._causes))))
        return is_applied

    def settle(self, compute: Callable[[int], Iterable[Any]]) -> Iterator[Any]:
        """Yield the batches whose records don't hold, if `combine` has found some, and apply the others. Collective.

        `compute` yields a batch by its number. Workers that share a model compute the same batches.
        """
        loop = self._loop
        if self._due_in != self._view:
            return
        self._start.restore()
        for number, record in self._all.items():
            is_applied = self._apply(record)
            if not (is_applied if loop.engine.computes_alone else all(loop.workers.gather("settles", is_applied))):
                if is_applied:
                    loop.script.snapshot_before_batch()
                loop.assignment.repeat(number)
                yield from compute(number)
                loop.script.put_back()
        self._settled_in = self._due_in
        self._due_in = None

    def _apply(self, record: Any) -> bool:
        """Do to the variables what a batch has done, and return True; or leave them as they are."""
        self._site = self._site or self._find_site()  # the loop may have nothing to watch on this worker
        if record is None or self._site is None:
            return self._site is None
        operations, writes = record
        places = [self._place_at(path) for _, path, _, _ in writes]
        if not all(_has_expected(place, write[3]) for place, write in zip(places, writes, strict=True) if place):
            return False
        arrays = list[tuple[Any, Any]]()
        results = tracing.repeat(operations, partial(self._read, arrays if _may_fail(record) else None))
        if results is None:
            for array, values in reversed(arrays):
                set_contents(array, values)
            return False
        for place, (kind, path, term, _) in zip(places, writes, strict=True):
            with suppress(LookupError):  # this worker lacks a variable, such as one of the main worker
                self._write(place or self._site.place_at(path), kind, tracing.evaluate(term, results))
        return True

    def _place_at(self, path: Path) -> Place | None:
        assert self._site is not None
        with suppress(LookupError):
            return self._site.place_at(path)
        return None

    def _read(self, arrays: list[tuple[Any, Any]] | None, path: Path) -> Any:
        """Return a place's value for a record's operations; `arrays` gets a copy of one that they may write to."""
        place = self._place_at(path)
        if place is None or not tracing.is_traceable(value := place.read()):
            return MISSING
        if isinstance(value, ARRAYS):
            self._start.keep_contents(path, value, partial(copy_of, value))
            if arrays is not None:
                arrays.append((value, copy_of(value)))
        return value

    def _write(self, place: Place, kind: str, value: Any) -> None:
        old = place.read()
        if kind != EXTEND and place.path not in self._knowledge.scratch:
            if old is not ABSENT or len(place.path) > 2:
                self._start.keep_place(place, old)
            place.write(value)
        elif kind == EXTEND and hasattr(old, "clear"):
            self._start.keep_contents(place.path, old, partial(contents_of, old))
            (old.update if isinstance(old, set) else old.extend)(value)

    def take_back(self) -> None:
        """Undo what the batches of an unfinished pass have done to running values."""
        self._finish_alone()
        self._start.restore()

    def _finish_alone(self) -> None:
        if self._alone is not None:
            self._alone.finish(self._is_kept)
            self._alone = None

    def _is_kept(self, thing: Any) -> bool:
        return id(thing) in self._loop.script.kept_ids()

    # -- for replays -------------------------------------------------------------------------------------------

    def results(self) -> list[str]:
        """Return what the pass has left in running values, for the journal: one text, or none."""
        self._finish_alone()
        found = list[tuple[Path, int | None, Any]]()
        for path, (place, _) in self._start.places.items():
            found += [(path, None, place.read())] if place.read() is not ABSENT else []
        for path, (thing, before) in self._start.contents.items():
            start = (before if type(before) is int else len(before)) if isinstance(thing, list) else 0
            found.append((path, start, thing if isinstance(thing, ARRAYS) else thing[start:] if start else [*thing]))
        if self._found is not None and self._found.body.results:
            derived = self._knowledge.derived_in(self._found)
            found += [(place.path, None, place.read()) for place in derived if is_result(place.read())]
        self._site = self._found = None
        self._own = {}
        self._all = {}
        terms = list[Any]()
        for path, start, value in found:
            with suppress(Unsendable):
                is_large = isinstance(value, ARRAYS) and value.nbytes > JOURNAL_BYTES_MAX
                terms += [] if is_large else [(path, start, Trace().term(value))]
        text = states.as_text(terms, self._loop.replay.limit_of(JOURNAL_BYTES_MAX)) if terms else None
        return [] if text is None else [text]

    @contextmanager
    def replaying_batches(self) -> Generator[None]:
        """Let layers compute with the attributes that fit the replay's own buffers, such as a cache's length.

        Between its batches they have the journal's values, which the script may read.
        """
        of_journal = {key: place.read() for key, (place, _) in self._of_replay.items()}
        for place, own in self._of_replay.values():
            place.write(own)
        try:
            yield
        finally:
            for key, value in of_journal.items():
                place, _ = self._of_replay[key]
                self._of_replay[key] = place, place.read()
                place.write(value)

    def take_results(self, texts: Sequence[str]) -> None:
        """Set running values to the journal's `results` in a replay, so that the script decides as the others have."""
        self._site = self._find_site() if texts else None
        for path, start, term in states.from_text(texts[0], self._loop.member.device) if self._site else ():
            value = tracing.evaluate(term, [])
            if (place := self._place_at(path)) is not None and start is None:
                if isinstance(place.holder, torch.nn.Module) and place.holder._buffers:
                    self._of_replay.setdefault((id(place.holder), path[-1]), (place, place.read()))
                place.write(value)
            elif place is not None:
                with suppress(TypeError, ValueError, RuntimeError):  # an edited script may have something else there
                    set_contents(place.read(), [*place.read()[:start], *value] if start else value)
        self.end()


def _may_fail(record: Any) -> bool:
    """Return whether a record holds only for some values."""
    return record is not None and any(part[3] is not None for parts in record for part in parts)


def _has_expected(place: Place, expected: Sequence[Any] | None) -> bool:
    if expected is None:
        return True
    value = place.read()
    if not expected:
        return value is ABSENT
    return type(value) is type(expected[0]) and states.is_immutable(value) and bool(value == expected[0])


def _constants(record: Record) -> str | None:
    return states.as_text([record.operations, [write.term for write in record.writes]], COPIED_MAX)


def _outline(record: Record) -> list[Any]:
    """Return the course that a batch has taken, without its numbers."""
    operations = [(name, guard) for name, _, _, guard in record.operations]
    return [operations, [(kind, path, expected is None) for kind, path, _, expected in record.writes]]
