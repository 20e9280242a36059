"""Snapshots of a script's variables: a worker goes back to them, and new workers and checkpoints get them."""

import json
import random
from collections.abc import Generator, Iterable, Sequence
from contextlib import contextmanager
from enum import IntEnum
from functools import partial
from types import GeneratorType, SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import nn
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle

from elaswave.base.heap import live_instances
from elaswave.base.log import worker_log
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json
from elaswave.config import ScriptState
from elaswave.core.member import Member
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.run import event_fields
from elaswave.script.variables import counters, stack
from elaswave.script.variables.changes import RECORDED_MAX, Changes, format_paths, within
from elaswave.script.variables.large_values import LargeValues
from elaswave.script.variables.losses import ALL, LOST, Losses, refuse
from elaswave.script.variables.main_values import MainValues
from elaswave.script.variables.objects import ARRAYS, is_of_product, readable, roots_of_script, with_script_modules
from elaswave.script.variables.tracking import transfer
from elaswave.script.variables.tracking.nodes import Node, Opaque
from elaswave.script.variables.tracking.tracker import DATA, Snapshot, Tracker
from elaswave.script.variables.tracking.transfer import Decoder, Lacking
from elaswave.state import states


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
    """The variables of one worker's script and the objects that it has given to the job, at its last two steps.

    Attributes:
        of_main: the values that only the main worker changes.
    """

    def __init__(self, member: Member, given: Sequence[object]) -> None:
        """Take the baseline, when the loop begins; `given` are the script's objects that the job works with."""
        assert isinstance(member.engine, PipelineEngine)
        self._member = member
        self._batches = member.engine.parts.batches
        layers = member.engine.parts.layers
        given = [*given, layers.whole.loss_sum, layers.modes]
        models = [thing for thing in given if isinstance(thing, nn.Module)]
        optimizers = [thing for thing in given if isinstance(thing, Optimizer)]
        parts = [part for model in models for part in (*model.modules(), *model.parameters(), *model.buffers())]
        parts += [each for optimizer in optimizers for group in optimizer.param_groups for each in group["params"]]
        self._of_job = of_job = {*map(id, (*given, *parts))}
        trained = layers.script_modules.parameters()  # those of a loss may be plain tensors
        self._weights = [*{part: None for part in parts if isinstance(part, nn.Parameter)} | dict.fromkeys(trained)]
        absent = member.engine.parts.held.script_parameters.nan.untyped_storage()  # which can't be read
        self._script_roots = script_roots = roots_of_script()
        stack.LOOP_INSPECTION.check()
        self._counters = [*filter(_counts_attempts, live_instances(enumerate))]
        self._loop = SimpleNamespace(counts=[*map(counters.position_of, self._counters)])
        generators = SimpleNamespace(torch=torch.default_generator, python=random.random.__self__)
        generators.numpy = np.random.random.__self__
        self._job_roots = {"global generators": generators, "enumerate": self._loop}
        self._tracker = Tracker(
            {
                "generators": generators,
                "model": SimpleNamespace(modules=tuple(models)),
                DATA: SimpleNamespace(**self._batches.ahead.sources),
                "job": SimpleNamespace(loop=self._loop, given=tuple(given)),
                **script_roots,
            },
            [*self._weights, *(vars(optimizer).get("state") for optimizer in optimizers)],
            lambda: {memory.data_ptr() for memory in {weight.untyped_storage() for weight in self._weights} - {absent}},
        )
        self._snapshots = dict[Point, Snapshot]()
        self._num_bodies = 0  # that this process has begun
        self._doubts = dict[Node, int]()  # fingerprints of objects that a repeated body may change a second time
        self._lost = set[str]()
        self._losses = Losses(self._lost, member.config.elasticity.may_lose)
        self.of_main = MainValues(lambda: with_script_modules(script_roots), lambda: of_job, self._lost.update)
        self.of_main.note_question(is_main=False)  # the baseline, by which it knows its own changes
        self._large_values = LargeValues(self.of_main)
        self._batches.ahead.around_loading = self._loading

    @property
    def roots(self) -> dict[str, Any]:
        """The script's modules, and the functions that ran at the loop's start, which stay readable for good."""
        return with_script_modules(self._script_roots)

    def __contains__(self, point: Point) -> bool:
        return point in self._snapshots

    # -- a body ------------------------------------------------------------------------------------------------

    def note_counts(self) -> None:
        """Read the count of an `enumerate` around the attempts into a variable, so that snapshots have it."""
        if self._counters:
            self._loop.counts = [*map(counters.position_of, self._counters)]

    def begin_body(self) -> None:
        """Begin a body; such an `enumerate` goes on from that variable, which a recovery may have set."""
        for counter, position in zip(self._counters, self._loop.counts, strict=False):
            counters.move(counter, position, by_rest=False)
        self._tracker.scan_data(is_of_loading=True)
        self._tracker.run += 1
        self._num_bodies += 1

    @contextmanager
    def _loading(self) -> Generator[None]:
        """Let the job load samples, which is no change of the script's; first drop those that are outdated."""
        is_thorough = self._num_bodies <= 2  # caches show themselves early
        stream = self._batches.ahead.stream
        if stream is not None:
            stream.place = self._batches.ids(self._member.step + 1, 0)[0]
        self._tracker.scan_data(is_of_loading=False, is_thorough=is_thorough)
        if self._tracker.has_other_data:
            self._tracker.has_other_data = False
            self._batches.forget()
        try:
            yield
            if stream is not None:
                stream.read_on(self._batches.sample_schedule.ramp.batch_of(self._member.step + 1)[1])
        finally:
            self._tracker.scan_data(is_of_loading=True, is_thorough=is_thorough)

    def take(self, point: Point) -> None:
        """Take a snapshot, and drop those that no rollback of one step can need."""
        step, place = point
        oldest = step - 1 - (place == Place.UPDATE), Place.END
        self._snapshots = {earlier: snapshot for earlier, snapshot in self._snapshots.items() if earlier >= oldest}
        self._tracker.add_roots(self.roots)
        self._tracker.scan(is_thorough=place == Place.END and self._num_bodies.bit_count() == 1)
        self._snapshots[point] = self._tracker.snapshot()
        if place == Place.UPDATE:
            self._tracker.run += 1
            self._settle_doubts(is_over=step > self._member.step)

    def end_body(self, step: int) -> None:
        self.take((step, Place.END))
        self._settle_doubts(is_over=True)

    def _settle_doubts(self, *, is_over: bool) -> None:
        """Note as lost what repeated code has changed, perhaps a second time; `is_over`: no more is repeated."""
        self._lost.update(readable(node.path) for node, before in self._doubts.items() if node.fingerprint() != before)
        if is_over:
            self._doubts = {}

    def report(self) -> Any:
        """Return what this worker tells the others when they meet after a body, as plain values."""
        changed_values = self.of_main.report(is_last=self._member.client.is_leaving)
        large = self._large_values.report() if self._member.size > 1 else []
        return [changed_values, large, self._losses.report()]

    def learn(self, reports: Sequence[Any], main: int) -> None:
        """Take the `report` of each worker; `main` is the index of the main one. Collective."""
        self._lost.update(path for report in reports for path in report[2])  # so that a checkpoint has them
        self.of_main.learn(reports[main][0])
        gather = partial(gather_json, self._member.world())
        if self._large_values.review([report[1] for report in reports], gather):
            self.of_main.learn(gather(self.of_main.report())[main])

    def review(self, reports: Sequence[Any]) -> None:
        """Refuse what a failure has cost, given each worker's `report`."""
        self._losses.review(report[2] for report in reports)

    # -- a repeated body ---------------------------------------------------------------------------------------

    def go_back(self, point: Point) -> None:
        """Set the variables to those of a snapshot."""
        snapshot = self._snapshots[point]
        self._lost.update(self._tracker.put_back(snapshot))
        self._doubts |= {node: node.fingerprint() for node in snapshot.unsure}

    def go_forward(self, point: Point) -> None:
        """Set the values of a snapshot, after code that has run again with other weights than the first time.

        What this code has opened stays, such as a file, an iterator, or the object of a `with` statement.
        """

        def stays(present: Any, earlier: Any) -> bool:
            is_value = states.is_immutable(present) or issubclass(type(present), ARRAYS)
            is_open = hasattr(type(present), "__exit__") or type(self._tracker.node_of(present)) in (Node, Opaque)
            return type(earlier) is Lacking or (is_open and not is_value)

        if point in self:
            self._tracker.put_back(self._snapshots[point], stays)

    # -- other processes ---------------------------------------------------------------------------------------

    def points_up_to(self, last: Point) -> list[Point]:
        """Return the points of the snapshots up to `last`, oldest first, as plain values."""
        return sorted((step, Place(place).value) for step, place in self._snapshots if (step, place) <= last)

    def pass_on(self, group: Group, source: int, newcomers: Sequence[int], points: Sequence[Point]) -> None:
        """Give new workers the snapshots of the worker `source`, and the values of the last one. Collective."""
        if not newcomers or group.rank not in (source, *newcomers):
            return
        tensors = list[torch.Tensor]()
        if group.rank == source:  # as a tensor, a long history isn't bound by the limit for a message's structure
            text = json.dumps(states.pack(self.stored(points), tensors))
            tensors.append(torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8))
        *tensors, text = states.send_to(group, tensors, source, newcomers)
        if group.rank != source:
            self.restore(states.unpack(json.loads(text.numpy().tobytes()), tensors), tells=True)

    def stored(self, points: Sequence[Point]) -> dict[str, Any]:
        """Return all changes up to each of these snapshots, in plain values that later steps leave as they are."""
        changes = transfer.encode(self._tracker, [self._snapshots[point] for point in points])
        return changes | {"points": [*points], "lost": sorted(self._lost)}

    def restore(self, stored: Any, *, tells: bool) -> None:
        """Take the snapshots that `stored` has returned; a worker that `tells` records what it has set."""
        self._snapshots = {}
        if isinstance(stored, list):
            self._restore_values(stored, tells=tells)
            return
        member = self._member
        lacking = list[str]()
        decoder = Decoder(self._tracker, stored, member.device, partial(self._stand_in, lacking))
        is_applied = member.config.elasticity.script_state is not ScriptState.NAME
        for (step, place), changes in zip(stored["points"], stored["changes"], strict=True):
            unsure = decoder.apply(changes) if is_applied else ()
            self.take((step, place))
            self._snapshots[step, place].unsure.update(map(self._tracker.node_of, unsure))
        RemovableHandle.next_id = max(
            RemovableHandle.next_id, stored["num_hooks"]
        )  # no new hook replaces a carried one
        self._lost.update(stored["lost"], decoder.lost)
        if not is_applied and (names := transfer.paths_in(stored)):
            worker_log.warning(f"this worker keeps its own {format_paths(names)}, as elasticity.script_state says")
        if tells:
            restored, different = (_recorded(paths) for paths in (decoder.restored, [*lacking, *decoder.lost]))
            member.recorder.emit(event_fields.Variables, restored=restored, different=different)

    def _stand_in(self, noted: list[str], path: str) -> Lacking | None:
        """Return what this worker has in place of an object that can't be passed on; None if it `may_lose` that."""
        may_lose = self._member.config.elasticity.may_lose
        noted.append(path)

        def refuse_use() -> None:
            self._lost.add(path)
            refuse(LOST, [path], may_lose)

        return None if ALL in may_lose or within([path], may_lose) else Lacking(refuse_use)

    def _restore_values(self, stored: Sequence[Any], *, tells: bool) -> None:
        """Take the snapshots of a checkpoint that has values by their paths, as those up to release 0.7 have."""
        changes = Changes(self._member.config.elasticity.script_state)
        changes.begin(self.roots | self._job_roots, self._of_job)
        initial = self._tracker.snapshot()
        for (step, place), values in stored:
            self._tracker.run += 1
            self._tracker.put_back(initial)
            recorder = self._member.recorder if tells and values is stored[-1][1] else None
            changes.restore(values, self.roots | self._job_roots, self._of_job, recorder)
            self.take((step, place))
        self._lost.update(changes.lost)


def _recorded(paths: Iterable[str]) -> list[str]:
    return [*dict.fromkeys(map(readable, paths))][:RECORDED_MAX]
