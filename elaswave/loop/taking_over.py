"""A new worker, or a resumed run, takes over what the script has changed in steps that it has not computed.

`places` finds, chooses and sets it; here the workers exchange it.
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime
from operator import is_not
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from elaswave import seal
from elaswave.clock import Clock
from elaswave.communicator.group import Group
from elaswave.config import ScriptState
from elaswave.errors import Differs
from elaswave.loop import checkpoints, states
from elaswave.loop.kept import Kept, Values
from elaswave.loop.place_values import GENERATORS, ITEMS, ORDER, STATE, VALUES, Way, contents, is_flat, is_open, put
from elaswave.loop.places import Met, Row, Survey, choose, message, number_of, roots_of_script, take, text_of, walk
from elaswave.member.carrier import gather_json, gather_rows

if TYPE_CHECKING:
    from elaswave.loop.crew import Crew
    from elaswave.loop.whole_state import WholeState


FILE = "ended.pt"
"""State at the end of a training, in the run folder: new workers run through the script's code behind it, too."""
COPIED_MAX = 16 << 20  # size of the tensors that `Undo` copies at most
CLOCK_MAX_S = 1e12
NAMES_MAX = 12  # places that one line of output names
FREE_S = 0.25  # what all comparisons may take together in a short job
SHARE = 0.01  # the same as a part of a longer job's time


def leaver(state: "WholeState", folder: Path) -> Callable[[], None]:
    """Returns what writes the state in which a training has just ended, unless the script has changed it since."""
    digest = state.kept.digest()

    def leave() -> None:
        if state.kept.digest() == digest:
            checkpoints.save(folder / FILE, states.storable(state.state()))

    return leave


def find(state: "WholeState", folder: Path) -> None:
    """Load the state of a training that the others have ended; raises Differs if it is not there."""
    try:
        state.load(checkpoints.load(folder / FILE))
    except OSError as error:
        raise Differs(
            f"lacks the weights of a training that the others have ended, which the script may use behind it: "
            f"{folder / FILE}: {error.strerror}"
        ) from None


class Undo:
    """What places hold now, to put it back after code that must leave no trace; arguments as for `walk`."""

    def __init__(self, roots: Mapping[str, Any], known: Collection[str] = (), settled: Collection[int] = ()) -> None:
        self._room = COPIED_MAX
        found = walk(roots, known, settled)
        self._met = [self._copied(one) for one in found if STATE not in one.held or isinstance(one.thing, GENERATORS)]

    def _copied(self, met: Met) -> Met:
        """Copy the numbers of a tensor or array, unless it is large: then they stay as they will be."""
        if VALUES in met.held:
            if met.thing.nbytes > self._room:
                del met.held[VALUES]
            else:
                self._room -= met.thing.nbytes
                is_tensor = isinstance(met.thing, torch.Tensor)
                met.held[VALUES] = met.thing.detach().clone() if is_tensor else met.thing.copy()
        return met

    def put_back(self) -> set[str]:
        """Set all places to what they held; returns the numbers of those that held something else."""
        changed = set[str]()
        for name, thing, _, held, _ in self._met:
            now = contents(thing) if held else {}
            for way, old in held.items():
                if _differs(way, old, now.get(way, held)):
                    put(thing, way, old)
                    changed.add(number_of(text_of(name, way), way))
        return changed


def _differs(way: Way, old: Any, now: Any) -> bool:
    if way == VALUES and old is not now:
        return not (torch.equal(old, now) if isinstance(old, torch.Tensor) else np.array_equal(old, now))
    if way in (ITEMS, ORDER):
        before, after = ([*one, *one.values()] if isinstance(one, dict) else one for one in (old, now))
        return len(before) != len(after) or any(map(is_not, before, after))
    return old is not now and not (is_flat(old) and old == now)


class Changes:
    """What the script of one worker has changed since its first loop began.

    New workers get it with the state, and once more when the next loop begins, as their scripts have perhaps decided by
    old values in between.

    Args:
        clock: tells how long comparisons take, and which values are times.
        goes_on: the script has trained in this job before.

    Attributes:
        one_of: a script that gets a step's batches one by one sees only one of so many in a row, those that all workers
            had at the start: so it counts the same on each of them, also when others are lost. 0: it sees all.
        shown: numbers of such rows of which it has seen a batch in this step.
    """

    _loader: Any = None
    _undo: Undo | None = None
    _noted_s = 0.0  # what `note_step` has taken so far
    _first: Survey | None = None  # of the process's first training: a new worker has not seen the steps of any

    def __init__(self, wanted: ScriptState, crew: "Crew", kept: Kept, clock: Clock, *, goes_on: bool) -> None:
        self._wanted, self._crew, self._kept, self._clock = wanted, crew, kept, clock
        self._before = Changes._first if goes_on else None
        self._began = clock.wall(), clock.monotonic()
        self._own, self._next, self._spent_s = frozenset[str](), 1, 0.0
        self.one_of, self.shown = 0, set[int]()
        self.is_recent = False  # this worker has joined the others in the present loop

    def begin(self, loader: Any) -> None:
        """A loop begins; before the first one, note what all places hold."""
        self._loader = loader
        if self._before is None and self._wanted is not ScriptState.OFF:
            Changes._first = self._before = self._survey()
            self._before.forget()

    def roots(self) -> dict[str, Any]:
        return roots_of_script() | {"job.steps(loader)": self._loader}

    def note(self) -> None:
        """A batch is about to be computed a second time: note what the first time has led to."""
        if self._before is not None:
            self._undo = Undo(self.roots(), self._before.names, self.settled())

    def hides(self, number: int) -> bool:
        """Whether the script is not to see that it computes this batch of the step."""
        row, before = number // (self.one_of or 1), len(self.shown)
        self.shown.add(row)
        return self.one_of > 0 and len(self.shown) == before

    @property
    def will_put_back(self) -> bool:
        """Whether what the script changes now will be put back."""
        return self._undo is not None

    def put_back(self) -> None:
        """Let the script not see that computation. What changes there is each worker's own, if it sees all batches."""
        if self._undo is not None:
            changed, self._undo = self._undo.put_back(), None
            self._own |= changed if not self.one_of else set()

    def note_step(self, *, is_lost: bool) -> None:
        """The code behind the loop over a step's batches follows, which runs again if the step is offered again.

        Noting what the script holds takes milliseconds. So if a member is lost later than this, it may be missing.
        """
        now_s = self._clock.monotonic()
        if is_lost or self._noted_s <= max(FREE_S, SHARE * (now_s - self._began[1])):
            self.note()
            self._noted_s += self._clock.monotonic() - now_s

    def end_step(self, *, again: bool) -> None:
        """That code has run; if the step is offered `again`, what it has changed is put back."""
        if again and self._undo is not None:
            self._undo.put_back()
        self._undo = None

    def settled(self) -> set[int]:
        """Ids of objects whose contents new workers get with the state."""
        tensors = [one for module in self._kept.modules for one in (*module.parameters(), *module.buffers())]
        closed = [one.values if isinstance(one, Values) else one for one in self._kept.things if not is_open(one)]
        return {id(one) for one in (*tensors, *self._kept.parameters(), *closed)}

    def _survey(self, *, is_brief: bool = False) -> Survey:
        return Survey(self.roots(), self._before, self.settled(), is_brief=is_brief)

    def share(self, group: Group, source: int, *, is_new: bool, loop: int, begun: bool = True) -> None:
        """Give new workers what the others have changed; every member of a group calls it.

        Args:
            source: number of a member that is not new.
            is_new: this worker lacks what the others have changed.
            loop: number of this worker's loop; new workers in another one get nothing.
            begun: this worker has done steps; otherwise all have just run the same code.
        """
        if self._wanted is ScriptState.OFF or not any(one for (one,) in gather_rows(group, [int(begun)])):
            return
        survey = self._survey()
        rows = gather_json(group, [is_new, loop, survey.row])
        now = rows[source][1]
        survivors = [Row(*row) for was_new, _, row in rows if not was_new]
        newcomers = [Row(*row) for was_new, its_loop, row in rows if was_new and its_loop == now]
        sent = None
        if group.rank == source:
            sent = [*self._chosen(survey, survivors, newcomers), sorted(self._own), self._next, self._spent_s]
        places, left, own, self._next, self._spent_s = states.broadcast(group, sent, source)
        self._own = frozenset(own)
        if is_new and loop == now:
            self._take(survey, places, left, tells=self.is_recent)

    def look_again(self) -> bool:
        """A later loop begins: repeat what came too late for new workers; returns whether this is one of them."""

        def share() -> None:
            recent = [is_recent for (is_recent,) in gather_rows(self._crew.group, [int(self.is_recent)])]
            if any(recent) and not all(recent):
                self.share(self._crew.group, recent.index(0), is_new=self.is_recent, loop=0)

        self._crew.together(share)
        was_recent, self.is_recent = self.is_recent, False
        return was_recent

    def compare(self, step: int) -> None:
        """After some steps, learn which places differ between workers: a sole survivor could not tell."""
        if self._wanted is ScriptState.OFF or step < self._next or len(self._crew.worker_ids) == 1:
            return
        began_s = self._clock.monotonic()
        tokens = self._survey(is_brief=True).row.tokens
        cost_s = self._clock.monotonic() - began_s
        mine = [tokens, cost_s, began_s - self._began[1]]
        found = self._crew.together(lambda: gather_json(self._crew.group, mine))
        every, costs_s, ages_s = zip(*found, strict=True)
        self._own |= differing(every)
        self._spent_s += max(costs_s)
        self._next = next_comparison(step, self._spent_s, max(costs_s), max(ages_s))

    def stored(self) -> Any:
        """For a checkpoint: what a run needs that begins with the script's first line."""
        if self._before is None:
            return None
        survey = self._survey()
        return self._chosen(survey, [survey.row], [self._before.row])

    def restore(self, stored: Any) -> None:
        """Continue with what `stored` returned; older checkpoints have nothing."""
        if stored is not None and self._wanted is not ScriptState.OFF:
            self._take(self._survey(), *stored, tells=True)

    def _chosen(
        self, survey: Survey, survivors: Sequence[Row], newcomers: Sequence[Row]
    ) -> tuple[list[Any], list[str]]:
        """What new workers get, and names of what they don't get, with the reason."""
        clocks = {place for place, part in survey.parts.items() if self._is_clock(part.value)}
        measured = {place for place, part in survey.parts.items() if self.one_of and is_measured(part.value)}
        parts, left = choose(survey, survivors, newcomers, self._own | clocks, measured - clocks)
        if self._wanted is ScriptState.NAME:
            return [], [f"{one.name} (elasticity.script_state)" for one in parts] + left
        places, unsent = message(survey, parts)
        return places, left + unsent

    def _is_clock(self, value: Any) -> bool:
        """Whether a value is what a clock has shown since the first loop began; such values are a worker's own."""
        value = value.timestamp() if type(value) is datetime else value
        if type(value) is not float or not abs(value) < CLOCK_MAX_S:
            return False
        is_count = abs(value * 1e9 - round(value * 1e9)) < 1e-2  # of nanoseconds
        is_uptime = is_count and self._began[1] <= value <= self._clock.monotonic()
        return is_uptime or self._began[0] <= value <= self._clock.wall()

    def _take(self, survey: Survey, places: Sequence[Any], left: Sequence[str], *, tells: bool) -> None:
        taken, failed = take(survey, places)
        if taken and tells:
            seal.tell(f"takes over what the script has changed: {listed(taken)}")
        if (missing := [*left, *failed]) and tells:
            why = "keep what the training needs of it, as in job.keep(model, optimizer, values)"
            seal.tell(f"can't take over what the script has changed: {listed(missing)}; {why}")


def is_measured(value: Any) -> bool:
    """Whether a value may be a loss, or a sum or list of them: each worker has its own, and a new one needs any."""
    if isinstance(value, torch.Tensor):
        return value.is_floating_point()
    return type(value) is float or (isinstance(value, list) and {*map(type, value)} == {float})


def listed(names: Sequence[str]) -> str:
    once = [*dict.fromkeys(names)]
    more = f" and {len(once) - NAMES_MAX} more" if len(once) > NAMES_MAX else ""
    return ", ".join(once[:NAMES_MAX]) + more


def differing(tokens: Sequence[Mapping[str, int]]) -> set[str]:
    first, *others = tokens
    return {place for place in first if any(place in one and one[place] != first[place] for one in others)}


def next_comparison(step: int, spent_s: float, cost_s: float, age_s: float) -> int:
    """Step after which to compare again, so that comparisons stay a small part of the job's time.

    The times are of all comparisons, of the last one, and since the job began.
    """
    later = 2 * step
    while spent_s + cost_s > max(FREE_S, SHARE * age_s * later / step):
        later *= 2
    return later
