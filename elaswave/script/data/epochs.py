"""Which batches of the data make up a step, which worker computes them, and with which random numbers.

Epochs may differ in length, so only the present one is known exactly.
"""

import math
import random
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch

from elaswave.base import device
from elaswave.config import ENDLESS
from elaswave.errors import ConfigError
from elaswave.script.data import generators
from elaswave.state.rng import key_of

if TYPE_CHECKING:
    from elaswave.engines.loop.crew import Crew

Place = tuple[int, int]  # epoch, and number of the batch in it


@dataclass(frozen=True, slots=True, kw_only=True)
class Epochs:
    """The steps of one loop, from a known position on."""

    before: int  # number of the last step before the loop; 0 when there was none
    per_step: int
    done: int  # number of the last step before `place`
    place: Place  # of the next batch
    size: int | None  # batches of this epoch, also assumed of later ones; None when the length of the data is unknown
    until: int | None = None  # the loop ends before this epoch; None if it ends with step `final`
    final: int | None = None
    by_end: bool = False  # the loop is one pass over data of unknown length

    @property
    def last(self) -> int:
        """Number of the last step; an estimate while epochs that may differ in length are to come."""
        if self.until is None:
            return self.before + ENDLESS if self.final is None else self.final
        epoch, number = self.place
        if epoch >= self.until or self.size is None:
            return self.done
        here, later = (math.ceil(size / self.per_step) for size in (self.size - number, self.size))
        return self.done + here + (self.until - epoch - 1) * later

    def places(self, step: int) -> tuple[int, range]:
        """Epoch of a step of the present epoch, and the numbers of its batches there; the last step may have fewer."""
        epoch, number = self.place
        start = number + (step - self.done - 1) * self.per_step
        stop = start + self.per_step
        return epoch, range(start, stop if self.size is None else min(self.size, stop))

    def ahead(
        self, step: int, place: Place, missing: Callable[[], Sequence[int]], even: Callable[[int], Sequence[int]]
    ) -> Iterator[Place]:
        """Places of the batches needed after `place`, up to the epoch's end: there the script may change the data.

        Args:
            missing: returns the numbers of its remaining batches in this step.
            even: number of batches -> the worker's share of them, for later steps.
        """
        epoch, numbers = self.places(step)
        yield from ((epoch, numbers[one]) for one in missing() if numbers[one] > place[1])
        while step < self.last and numbers.stop != self.size:
            step += 1
            epoch, numbers = self.places(step)
            yield from ((epoch, numbers[one]) for one in even(len(numbers)))

    def ends(self, step: int) -> bool:
        return step == self.last if self.size is None else self.places(step)[1].stop == self.size


@dataclass(frozen=True, slots=True, kw_only=True)
class Wanted:
    """The arguments of `Job.steps`."""

    batches_per_step: int
    epochs: int | None
    steps: int | None
    after: int
    epoch: int | None
    limit: int | None

    @property
    def first(self) -> int:
        return self.epoch or 0

    def sized(self, size: int | None) -> int | None:
        return size if size is None or self.limit is None else min(size, self.limit)

    def begun(self, before: int, size: int | None) -> Epochs:
        """The steps of the loop if it begins after step `before`; by default one epoch."""
        epochs = self.epochs
        steps = self.steps
        size = self.sized(size)
        if epochs is not None and steps is not None:
            raise ConfigError("job.steps", f"epochs={epochs}, steps={steps}", "give one of them")
        if min(epochs or 0, steps or 0) < 0:
            raise ConfigError("job.steps", min(epochs or 0, steps or 0), "give the number of steps or epochs to train")
        if steps is None and size is None and epochs not in (None, 1):
            why = "iterable data does not tell its length; give steps=, or write a loop of one epoch for each"
            raise ConfigError("job.steps", f"epochs={epochs}", why)
        return Epochs(
            before=before,
            per_step=self.batches_per_step,
            done=before,
            place=(self.first, 0),
            size=size,
            until=None if steps is not None or size is None else self.first + (1 if epochs is None else epochs),
            final=None if steps is None else before + steps,
            by_end=steps is None and size is None,
        )

    def place_after(self, steps: int, per_step: int, size_of: Callable[[int, range], int | None]) -> Place:
        """Place of the batch after the first `steps` steps of the loop, of `per_step` batches each."""
        epoch = self.first
        while True:
            number = steps * per_step
            size = self.sized(size_of(epoch, range(number, number + per_step)))
            if not size or steps < math.ceil(size / per_step):
                return epoch, number
            epoch = epoch + 1
            steps = steps - math.ceil(size / per_step)


class Shares:
    """This worker's batches of the current pass: an even share; batches of lost workers go to the least loaded ones.

    Attributes:
        open: numbers of all batches of the pass.
        done: this worker's results by number.
        current: number of the batch that the script computes.
        counts: that batch is this worker's own.
    """

    def __init__(self, crew: "Crew") -> None:
        self._crew = crew
        self.open = range(0)
        self.current = 0
        self.counts = True
        self.done: dict[int, dict[str, Any]] = {}
        self._plan: tuple[int, list[int] | None] = (-1, None)

    def begin(self, batches: int) -> None:
        self.open = range(batches)
        self.done = {}

    def end(self) -> None:
        self.begin(0)

    def turns(self) -> Iterator[bool]:
        """Go through this worker's batches: sets `current`, and yields whether more follow."""
        while missing := self.missing():
            self.current = missing[0]
            yield len(missing) > 1

    def missing(self) -> list[int]:
        agreed, planned = self._plan
        if agreed != self._crew.agreed or planned is None:
            planned = list(self.even(len(self.open)))
        return [number for number in planned if number not in self.done]

    def even(self, batches: int) -> range:
        """This worker's share of `batches` batches, if members stay the same."""
        return range(self._crew.turn, batches, len(self._crew.worker_ids))

    def redistribute(self, reports: Mapping[str, Any]) -> None:
        """Distribute the batches that no member has computed; `reports`: what each has, None for one that is behind."""
        have = {worker_id: set(done or ()) for worker_id, done in reports.items()}
        kept = set[int]().union(*have.values())
        mine = []
        for number in [number for number in self.open if number not in kept]:
            worker_id = min(have, key=lambda one: (len(have[one]), one))
            have[worker_id].add(number)
            mine += [number] if worker_id == self._crew.me else []
        self._plan = (self._crew.agreed, mine if kept else None)


KEY = "elaswave"
"""Key of the job's position in the state of a loader that has one, as torchdata's `StatefulDataLoader`.

It replaces the loader's own state, as no worker reads all batches.
"""


def place(loader: Any, tell: Callable[[], Mapping[str, Any]]) -> None:
    if hasattr(loader, "load_state_dict"):
        loader.state_dict = lambda: {KEY: dict(tell())}


def resume(loader: Any, position: Mapping[str, Any]) -> None:
    """Let the next loop over a loader begin at a position of `Job.position`, as `load_state_dict` would."""
    loader.next_iter_state = {KEY: position}


def read(loader: Any) -> Mapping[str, Any] | None:
    """The position that a script has loaded into its loader, if any; only the first call returns it."""
    state = getattr(loader, "next_iter_state", None)
    if state is None:
        return None
    loader.next_iter_state = None
    if KEY not in state:
        why = (
            "is of a loader outside of a job, whose order differs; give the number of steps done: job.steps(after=...)"
        )
        raise ConfigError("loader.load_state_dict", "this state", why)
    return state[KEY]


# Random numbers belong to a batch, whichever worker computes it: generators are seeded by place in the script.

BEHIND = -1  # in place of a batch's number: the code after the loop over a step's batches
BEFORE = -4  # in place of a pass: the code before that loop
SEEDS = 1 << 32  # scripts set smaller seeds, as numpy takes no others; by itself, torch draws one of 64 bits
DATA = -2  # in place of a step: the loading of data
EVALUATION = -3  # in place of a pass

Generator = torch.Generator | random.Random | np.random.Generator


def seed_all(seed: int, *place: int, own: Iterable[Generator] = ()) -> None:
    """Seed the generators of torch, `random` and numpy, and some of the script's `own`, by the place of the draws."""
    key = key_of(seed, *place)
    torch.default_generator.manual_seed(key)  # torch.manual_seed takes a millisecond
    device.seed(key)
    random.seed(key)
    np.random.seed(key & 0xFFFFFFFF)
    for number, generator in enumerate(own):
        generators.seed(generator, key_of(key, number))


def remember(seed: int) -> None:
    """Let `torch.initial_seed()` return the script's own seed, also after the present state was saved and restored."""
    state = torch.default_generator.get_state()
    state[:8].view(torch.int64)[0] = seed - (1 << 64 if seed >= 1 << 63 else 0)
    torch.default_generator.set_state(state)


def kept_by(things: Iterable[Any]) -> Iterator[Generator]:
    """Generators among the attributes of modules, data sets and similar objects, each once.

    These are seeded together with the global ones, also between the batches; for all others see `generators`.
    """
    seen = set()
    for thing in things:
        for part in thing.modules() if isinstance(thing, torch.nn.Module) else (thing,):
            for value in getattr(part, "__dict__", {}).values():
                if isinstance(value, Generator) and id(value) not in seen:
                    seen.add(id(value))
                    yield value
