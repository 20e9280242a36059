"""Snapshots of a script's variables: a worker goes back to them, and new workers and checkpoints get them."""

import random
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from enum import IntEnum
from functools import partial
from types import GeneratorType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.base import omissions
from elaswave.base.heap import live_instances
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.core.member import Member
from elaswave.script.variables import counters, stack
from elaswave.script.variables.changes import Changes, holders_of
from elaswave.script.variables.losses import LargeValues, Loss, Suspects, refuse
from elaswave.script.variables.main_values import MainValues
from elaswave.script.variables.objects import is_of_product, readable, roots_of_script, with_script_modules
from elaswave.script.variables.undo import ABSENT, Undo
from elaswave.script.variables.values import UNSENDABLE, to_send

NEW_OBJECT = Loss("a new worker or a resumed run would lack {}", "Make that object before the loop")
CHANGED_TWICE = Loss(
    "a step that a failure repeats would change {} twice, as that can't be set back",
    "Compute it from attempt.step, or keep less than 16 MB of tensors",
)


class Place(IntEnum):
    """Where in a step's body a snapshot is taken."""

    UPDATE = 0  # at the optimizer's `step()`
    END = 1
    EXIT = 2  # where the script has left its loop in the next body, before that one's update


Point = tuple[int, int]  # a step, and a `Place`


def _counts_attempts(counter: Any) -> bool:
    """Return whether an `enumerate` is asking the job for an attempt, directly or through a progress bar."""
    source = counter.__reduce__()[1][0]  # its constructor's first argument
    if not (counters.is_counter(counter) and type(source) is GeneratorType and source.gi_running):
        return False
    module = str(source.gi_frame and source.gi_frame.f_globals.get("__name__"))
    return is_of_product(module) or module.startswith(stack.PROGRESS_BARS)


class Variables:
    """The variables of one worker's script, with the snapshots of its last two steps.

    Attributes:
        of_main: the values that only the main worker changes.
        large_values: refuses those of them that are too large for the next main worker.
    """

    def __init__(self, member: Member, given: Sequence[object]) -> None:
        """Take the baseline, when the loop begins; `given` are the objects that belong to the job."""
        self._member = member
        models = [thing for thing in given if isinstance(thing, nn.Module)]
        parts = [part for model in models for part in (*model.modules(), *model.parameters(), *model.buffers())]
        self._left_out = left_out = {*map(id, (*given, *parts))}
        self._losses: tuple[list[str], list[str]] = [], []  # see `losses_in`
        script_roots = roots_of_script()
        generators = SimpleNamespace(torch=torch.default_generator, python=random.random.__self__)
        generators.numpy = np.random.random.__self__
        stack.LOOP_INSPECTION.check()
        self._counters = [*filter(_counts_attempts, live_instances(enumerate))]
        self._loop = SimpleNamespace(counts=[*map(counters.position_of, self._counters)])
        self._roots = {**script_roots, "global generators": generators, "enumerate": self._loop}
        self._changes = Changes(member.config.elasticity.script_state)
        self.of_main = MainValues(
            lambda: with_script_modules(script_roots), lambda: left_out, self._changes.lost.update
        )
        self._changes.begin(self.roots, left_out)
        self._snapshots: dict[Point, Undo] = {}
        may_lose = member.config.elasticity.may_lose
        self.large_values = LargeValues(lambda: self._changes.read(self.roots, left_out), may_lose, self._changes.lost)
        self._kinds = set[tuple[str, type]]()  # of the script's objects, at the last search for new ones
        self._new_objects = dict[str, bool]()  # see `Changes.unsendable`

    @property
    def roots(self) -> dict[str, Any]:
        """The script's modules, and the functions that ran at the loop's start, which stay readable for good."""
        return with_script_modules(self._roots)

    def __contains__(self, point: Point) -> bool:
        return point in self._snapshots

    def note_counts(self) -> None:
        """Read the count of an `enumerate` around the attempts into a variable, so that snapshots have it."""
        self._loop.counts = [*map(counters.position_of, self._counters)]

    def set_counts(self) -> None:
        """Let such an `enumerate` go on from that variable, which a recovery or a checkpoint may have set."""
        for counter, position in zip(self._counters, self._loop.counts, strict=False):
            counters.move(counter, position, by_rest=False)

    def _snapshot(self) -> Undo:
        return Undo(self.roots, self._left_out, has_training_state=True)

    def take(self, point: Point) -> None:
        """Take a snapshot, and drop those that no rollback of one step can need."""
        step, place = point
        oldest = step - 1 - (place == Place.UPDATE), Place.END
        self._snapshots = {earlier: undo for earlier, undo in self._snapshots.items() if earlier >= oldest}
        self._snapshots[point] = self._snapshot()
        self._snapshots[point].note_iterators()

    def end_body(self, step: int) -> None:
        """Take the snapshot after a step's body; the last worker notes what a failure or a resume would lose."""
        member = self._member
        self.take((step, Place.END))
        may_need_them = member.size > 1 or member.checkpoints.are_on
        if may_need_them and member.index == member.size - 1:
            with omissions.tolerated("the script's variables are not searched for what a new worker would lack"):
                self._losses = self.losses_in(step)

    def report(self) -> Any:
        """Return what this worker tells the others when they meet after a body, as plain values."""
        changed_values = self.of_main.report()
        suspects = self.large_values.report(Suspects(self.of_main.too_large)) if self._member.size > 1 else None
        return [changed_values, suspects, self._losses]

    def learn(self, reports: Sequence[Any], main: int) -> None:
        """Take the `report` of each worker; `main` is the index of the main one."""
        self.of_main.learn(reports[main][0])

    def review(self, reports: Sequence[Any]) -> None:
        """Refuse what a failure would lose, given each worker's `report`. Collective."""
        member = self._member
        _, suspects, losses = zip(*reports, strict=True)
        self.large_values.review(suspects, partial(gather_json, member.world()))
        for loss, paths in zip((NEW_OBJECT, CHANGED_TWICE), losses[-1], strict=True):
            refuse(loss, paths, member.config.elasticity.may_lose)

    def go_back(self, point: Point) -> None:
        """Set the variables to those of a snapshot."""
        self._snapshots[point].put_back()

    def go_forward(self, point: Point) -> None:
        """Set the values of a snapshot, after code that has run again with other weights than the first time.

        Objects that this code has made stay, such as a file that it has opened.
        """
        for part, value in [*self._snapshots[point].changed_parts()] if point in self else ():
            if value is not ABSENT and to_send(value, self._left_out) is not UNSENDABLE:
                part.write(value)

    def losses_in(self, step: int) -> tuple[list[str], list[str]]:
        """Return the paths of the `NEW_OBJECT`s after a step's body, and of what would be `CHANGED_TWICE`.

        A new object counts if it has replaced an earlier value, or if a later step has changed it. Others are taken for
        those of a single step.
        """
        before = self._snapshots[step - 1, Place.END]
        kinds = self._snapshots[step, Place.END].kinds()
        if kinds != self._kinds or step.bit_count() == 1:  # a snapshot doesn't note all kinds of objects
            self._kinds = kinds
            self._new_objects = self._changes.unsendable(self.roots, self._left_out)
        parts = before.changed_parts() if self._new_objects else ()
        in_place = {holder for part, _ in parts for holder in holders_of(part.path)[1:]}
        lacking = [path for path, is_outdated in self._new_objects.items() if is_outdated or readable(path) in in_place]
        return lacking, [*before.too_large(), *before.changed_library_objects(), *before.moved_iterators().values()]

    @contextmanager
    def _as_at(self, point: Point) -> Generator[None]:
        """Give the variables the values of a snapshot within this context."""
        present = self._snapshot()
        self.go_back(point)
        try:
            yield
        finally:
            present.put_back()

    def points_up_to(self, last: Point) -> list[Point]:
        """Return the points of the snapshots up to `last`, oldest first, as plain values."""
        return sorted((step, Place(place).value) for step, place in self._snapshots if (step, place) <= last)

    def _taking_each(self, points: Iterable[Point]) -> Iterator[Point]:
        """Yield each point with the variables as the loop began, and take its snapshot when the caller has set them."""
        initial = self._snapshot()
        self._snapshots = {}
        for point in points:
            initial.put_back()  # what is received only tells the changes since then
            yield point
            self.take(point)

    def pass_on(self, group: Group, source: int, newcomers: Sequence[int], points: Sequence[Point]) -> None:
        """Give new workers the snapshots of the worker `source`, and the values of the last one. Collective."""
        member = self._member

        def compare(point: Point) -> None:
            recorder = member.recorder if point == points[-1] else None
            self._changes.compare(group, [source], newcomers, self.roots, self._left_out, member.device, recorder)

        for point in self._taking_each(points) if group.rank in newcomers else points:
            with self._as_at(point) if group.rank == source else nullcontext():
                compare(point)

    def stored(self, points: Sequence[Point]) -> list[Any]:
        """Return the values of these snapshots for a checkpoint; equal values are one object, and so stored once."""
        known = dict[tuple[str, int], Any]()  # by path and digest
        stored = []
        for point in points:
            with self._as_at(point):
                changes = self._changes.stored(self.roots, self._left_out) or ()
            stored.append([point, [known.setdefault(change[:2], change) for change in changes]])
        return stored

    def restore(self, stored: Sequence[Any], *, tells: bool) -> None:
        """Take the snapshots that `stored` has returned; one worker `tells` what can't be set."""
        values = {(step, place): changes for (step, place), changes in stored}
        for point in self._taking_each(values):
            recorder = self._member.recorder if tells and point == max(values) else None
            self._changes.restore(values[point], self.roots, self._left_out, recorder)
