"""Compiles all layers of the model ahead, so that no recovery waits for the compiler.

A *warm-up* takes one micro-batch forward and backward through blank copies of the layers, one layer at a time, and
without the other workers. torch shares its code among layers of one kind, so any later copy finds it. All layers get
their turn, as only torch's guards can tell which are of one kind.

Each worker warms up with the first micro-batch before it joins. If a pass compiles nevertheless, as for another shape,
its worker reports the samples with the commit, and all warm up with them in the next step. The run folder lists them
for standbys and newcomers, which compile for themselves.
"""

import copy
import gc
import json
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from fractions import Fraction
from functools import partial
from itertools import chain, pairwise
from typing import Any, NamedTuple, Self

import torch

from elaswave.base.allocation import release_freed_memory
from elaswave.base.background_writes import background
from elaswave.base.device import CPU
from elaswave.base.files import write_file
from elaswave.base.log import log
from elaswave.base.user_code import is_of_product
from elaswave.core.liveness import SHAPES_MAX
from elaswave.core.member import Member
from elaswave.engines.pipeline.build import Parts, connect_parts
from elaswave.engines.pipeline.data.microbatch import SampleIds, in_dataset
from elaswave.engines.pipeline.execution.meters import Meters
from elaswave.engines.pipeline.layers.contents import Contents, restoring_contents
from elaswave.engines.pipeline.layers.messages import ActivationMessage
from elaswave.engines.pipeline.layers.modules import tensors_in
from elaswave.engines.pipeline.losses.loss import Loss
from elaswave.errors import ConfigError, ElasWaveError
from elaswave.state.rng_resharding import restoring

BATCHES_FILE = "compiled_batches.json"  # in the run folder
BATCHES_MAX = 2 * SHAPES_MAX  # a number that the script anneals would cause a warm-up in each step


class Samples(NamedTuple):
    """Names a micro-batch by JSON values; see `SampleIds`."""

    ids: Sequence[str]
    seed: int
    first: int

    @classmethod
    def of(cls, ids: Sequence[int]) -> Self:
        ids = in_dataset(ids)
        return cls([*map(str, ids)], getattr(ids, "seed", 0), getattr(ids, "first", 0))

    def sample_ids(self) -> SampleIds:
        numbers: list[Any] = [Fraction(text) if "/" in text else int(text) for text in self.ids]
        return SampleIds(numbers, self.seed, self.first)


class WarmUp:
    """The warm-ups of one worker. They leave no trace in its layers, sums, generators or measurements."""

    def __init__(self, member: Member, parts: Parts) -> None:
        assert parts.held.options.compiler is not None
        self._member = member
        self._parts = parts
        self._compiler = parts.held.options.compiler
        self._batches = [Samples.of(parts.batches.ids(1, 0))]  # for which the job has compiled
        self._reported: list[Samples] = []  # by all members with the last commit
        self._done: dict[int, int] = {}  # by rank in the group, with how many of them this worker has warmed up
        self._file = None if member.run_folder is None else member.run_folder / BATCHES_FILE

    def prepare(self, ranks: Iterable[int]) -> None:
        """Before this worker takes part, warm up for these ranks of a group with all that the job has seen."""
        with suppress(OSError, ValueError, TypeError):  # without the list, a pass compiles what it lacks
            listed = [] if self._file is None else [Samples(*x) for x in json.loads(self._file.read_bytes())]
            self._batches += [samples for samples in listed[:BATCHES_MAX] if samples not in self._batches]
        for rank in ranks:
            if self._done.get(rank, 0) < len(self._batches):
                self._parts.layers.enter(rank)
                self.catch_up()

    def catch_up(self, poll: Callable[[], None] = lambda: None) -> None:
        """Warm up with the batches that are new to this worker; `poll` is called between layers, and may raise."""
        if self._reported:
            self._list_reported()
        rank = self._parts.group.rank
        while (done := self._done.get(rank, 0)) < len(self._batches):
            try:
                self._warm_up(self._batches[done].sample_ids(), poll)
            except Exception as error:  # blank weights may cause it; any other cause meets the step's pass, too
                if isinstance(error, ElasWaveError) and not isinstance(error, ConfigError):
                    raise
                log.info(f"not all layers could be compiled ahead, so a recovery may wait for that: {error}")
            self._done[rank] = done + 1
            gc.collect()
            release_freed_memory()

    def report(self) -> list[Samples]:
        """Return the micro-batches for which this worker's passes have compiled, to be sent with a commit."""
        return [*map(Samples.of, self._parts.trials.compiled_for[: max(0, BATCHES_MAX - len(self._batches))])]

    def learn(self, reports: Sequence[Sequence[Any]]) -> None:
        """Note each member's `report`, for the next `catch_up`."""
        self._parts.trials.compiled_for.clear()
        self._reported += [Samples(*values) for values in chain.from_iterable(reports)]

    def _list_reported(self) -> None:
        """Keep one reported micro-batch of each shape, and list them for the workers that come later."""
        by_shapes: dict[object, Samples] = {}
        for samples in self._reported:
            if samples not in by_shapes.values():  # all stages may have reported it
                batch = self._parts.batches.batch(samples.sample_ids())
                by_shapes.setdefault(tuple(tensor.shape for tensor in tensors_in(batch)), samples)
        self._reported = []
        self._batches += [*by_shapes.values()][: max(0, BATCHES_MAX - len(self._batches))]
        client = self._member.client
        writer = next(peer for peer in self._member.entered_view.members if peer.node_id == client.node_id)
        if self._file is not None and writer.worker_id == client.worker_id:  # nodes may have folders of their own
            background.write(self._file, partial(write_file, self._file, json.dumps(self._batches)), retries=True)

    def _warm_up(self, ids: SampleIds, poll: Callable[[], None]) -> None:
        """Take a micro-batch through all layers."""
        num_layers = self._parts.layers.num_layers
        try:
            self._through(ids, range(num_layers + 1), poll)
        except ConfigError:
            if self._parts.calls.may_be_cut:
                raise
            self._through(ids, (0, num_layers), poll)  # with one stage, layers may pass on what can't cross a cut

    def _through(self, ids: SampleIds, cuts: Sequence[int], poll: Callable[[], None]) -> None:
        """Compute the segments between `cuts` one after the other, each as a stage of its own would."""
        parts = self._parts
        blank = self._blank_parts(ids)
        blank.calls.may_be_cut = len(cuts) > 2
        script_objects = Contents({}) if parts.held.follower is None else parts.held.follower.look()
        message = ActivationMessage()
        for start, stop in pairwise(cuts):
            poll()
            self._compiler.on_compile()  # the last steps don't predict this work, even if it compiles nothing
            with restoring(blank.calls.seeded.generators), restoring_contents(script_objects), parts.group.alone():
                blank.held.hold_blank(range(start, stop))
                message = blank.stage.forward(1, 0, start, stop, message, ((0, cuts[-1]),))
                pairs = zip(message.tensors, message.takes_gradient, strict=True)
                zeros = tuple(torch.zeros_like(tensor) for tensor, takes_gradient in pairs if takes_gradient)
                # torch compiles a backward pass only when it first runs
                blank.stage.backward_input(1, 0, start, stop, ActivationMessage(zeros, form=[]))
                blank.stage.drop_passes()

    def _blank_parts(self, ids: SampleIds) -> Parts:
        """Return further parts with the same model and compiler, each of whose micro-batches has these samples."""
        parts = self._parts
        batches = copy.copy(parts.batches)
        vars(batches)["ids"] = lambda step, micro_batch: ids
        meters = Meters(parts.layers.num_layers)
        blank = connect_parts(self._member.config, parts.layers, parts.group, batches, meters, parts.held.options)
        if not is_of_product(getattr(parts.layers.whole.loss_sum, "__module__", None)):
            blank.stage.loss = Loss(_sum_of_outputs)  # a script's loss isn't compiled, and must see no blank outputs
        if parts.held.device != CPU:
            blank.set_device(parts.held.device)
        if parts.held.follower is not None:
            blank.follow_script()
        return blank


def _sum_of_outputs(output: Any, targets: object) -> tuple[Any, int]:
    """Return a sum that depends on all outputs of the last layer, and the count 1."""
    return sum(tensor.real.float().sum() for tensor in tensors_in(output)), 1
