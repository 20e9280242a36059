"""Members that compute segments for one another have the sums and losses of one that computes all of them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field
from functools import cache, partial

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st
from support.fake_group import FakeGroup
from support.planning import config_of, model_of, view_of
from support.stages import LAYERS, MICRO_BATCHES, Sums, alone, empty_stage, hold, layers_of, same_sums, sums_of
from support.turns import Turns

from elaswave.config import Config, Schedule
from elaswave.engines.pipeline.build import Parts
from elaswave.engines.pipeline.execution.executor import Executor, Operation
from elaswave.engines.pipeline.phases.open_step import LocalSchedule
from elaswave.engines.pipeline.planner.microbatch_resharding import remaining_tasks
from elaswave.engines.pipeline.planner.plan import Plan, Task
from elaswave.engines.pipeline.planner.scheduler import make_plan
from elaswave.errors import ConfigError, DeadlineExceeded, PeerLost
from elaswave.run.events import StepPart

COSTS = layers_of().profile().costs


reference = cache(alone)


@dataclass
class Crew:
    """All members of a plan in one process.

    Attributes:
        spans: per member what it has computed, in order: `F`, `I` or `W` with micro-batch and first layer.
    """

    plan: Plan
    config: Config
    stages: list[Parts] = field(default_factory=list)
    spans: list[list[str]] = field(default_factory=list)

    def __post_init__(self) -> None:
        layers = layers_of()
        for member, held in enumerate(self.plan.layers):
            keys = [bucket.units for bucket in self.plan.buckets if member in bucket.members]
            self.stages.append(hold(empty_stage(layers), held, keys))
            self.spans.append([])

    def operations(self, tasks: tuple[Task, ...]) -> list[tuple[Operation, ...]]:
        how = self.config.parallelism
        return [LocalSchedule(self.plan, tasks, member, how, COSTS).operations for member in range(len(self.stages))]

    def compute(
        self,
        tasks: tuple[Task, ...],
        turns: Turns | None = None,
        poll: Callable[[int, FakeGroup], None] = lambda member, group: group.network.progress(),
        on_summed: Callable[[int, int], None] | None = None,
    ) -> None:
        """Compute tasks; every look-up between operations delivers what is on its way."""

        def body(member: int, ops: Sequence[Operation]) -> Callable[[FakeGroup], None]:
            def run(group: FakeGroup) -> None:
                Executor(
                    self.stages[member].stage,
                    group,  # type: ignore[arg-type]
                    1,
                    lambda part, **fields: self._mark(member, part, **fields),
                    lambda: poll(member, group),
                    on_summed=on_summed and partial(on_summed, member),
                ).run(ops)

            return run

        (turns or Turns(len(self.stages))).run([body(*pair) for pair in enumerate(self.operations(tasks))])

    def _mark(
        self, member: int, worker: StepPart, micro_batch: int, layer: int, weights: int = 0
    ) -> AbstractContextManager[None]:
        @contextmanager
        def mark() -> Iterator[None]:
            yield
            kind = "F" if worker is StepPart.FORWARD else "W" if weights else "I"
            self.spans[member].append(f"{kind}{micro_batch}.{layer}")

        return mark()

    def losses(self) -> dict[int, float]:
        found: dict[int, float] = {}
        for worker in self.stages:
            assert not found.keys() & worker.gradients.losses.keys()
            found |= worker.gradients.losses
        return found

    def sums(self) -> Sums:
        return sums_of(self.stages)


def crew_of(ranks: Sequence[int], **parallelism: object) -> Crew:
    config = config_of(MICRO_BATCHES, **parallelism)
    return Crew(make_plan(config, None, view_of(ranks), model_of(COSTS, [(0, LAYERS - 1)])), config)


def listed(ops: Sequence[Operation]) -> list[str]:
    """What is computed, in the order of the list."""
    return [f"{op.kind}{op.micro_batch}.{op.start}" for op in ops]


@settings(deadline=None, max_examples=25)
@given(
    st.sets(st.integers(0, 6), min_size=1, max_size=5),
    st.sampled_from([(2, 1), (3, 1), (2, 2), (5, 1)]),
    st.sampled_from(Schedule),
    st.booleans(),
)
def test_any_survivors_of_any_grid_have_the_bits_of_one_worker(ranks, grid, schedule, fluid):
    stages, virtual_stages = grid
    crew = crew_of(ranks, stages=stages, virtual_stages=virtual_stages, schedule=schedule, fluid=fluid)
    crew.compute(crew.plan.tasks)
    losses, sums = reference()
    assert crew.losses() == losses
    assert same_sums(crew.sums(), sums)
    for worker in crew.stages:
        assert not worker.stage._passes, "nothing is left under way"


@settings(deadline=None, max_examples=15)
@given(
    st.sampled_from(Schedule),
    st.sampled_from([[0, 1], [0, 1, 2], [0, 1, 3]]),
    st.dictionaries(st.integers(0, MICRO_BATCHES - 1), st.sets(st.integers(0, LAYERS - 1)), max_size=4),
)
def test_a_part_of_a_step_and_the_rest_of_it_make_the_whole(schedule, ranks, part):
    crew = crew_of(ranks, stages=2, schedule=schedule)
    everything = set(range(LAYERS))
    rest = {m: everything - part.get(m, set()) for m in range(MICRO_BATCHES)}
    for missing in part, rest:
        crew.compute(remaining_tasks(crew.plan, missing, COSTS))
    losses, sums = reference()
    assert crew.losses() == losses
    assert same_sums(crew.sums(), sums)
    recorded = sorted(
        (m, n) for worker in crew.stages for m, layers in worker.gradients.summed_layers.items() for n in layers
    )
    assert recorded == [(m, n) for m in range(MICRO_BATCHES) for n in range(LAYERS)]


@pytest.mark.parametrize("schedule", Schedule)
@pytest.mark.parametrize(("workers", "stages", "virtual_stages"), [(1, 1, 1), (3, 2, 1), (4, 2, 2)])
def test_the_last_pass_tells_layer_by_layer_which_sums_are_complete(workers, stages, virtual_stages, schedule):
    crew = crew_of(range(workers), stages=stages, virtual_stages=virtual_stages, schedule=schedule)
    told: list[list[tuple[int, Sums]]] = [[] for _ in crew.stages]
    crew.compute(crew.plan.tasks, on_summed=lambda n, layer: told[n].append((layer, sums_of([crew.stages[n]]))))
    assert crew.losses() == reference()[0]
    assert same_sums(crew.sums(), reference()[1])
    for worker, calls, ops in zip(crew.stages, told, crew.operations(crew.plan.tasks), strict=True):
        assert not worker.stage._passes
        assert [layer for layer, _ in calls] == [*range(ops[-1].stop, ops[-1].start, -1), 0]
        final, users = sums_of([worker]), worker.layers.parameter_table.layers_by_unit
        for layer, sums in calls:
            assert all(torch.equal(sums[unit], final[unit]) for unit in final if users[unit][0] >= layer)
        assert not same_sums(calls[-2][1], final), "it has told while there was work left"


@pytest.mark.parametrize("squares", [False, True])
@pytest.mark.parametrize("checkpointing", [False, True])
def test_a_pass_by_layers_has_the_same_bits_when_it_is_recomputed_or_squared(checkpointing: bool, squares: bool):
    def sums(on_summed: Callable[[int, int], None] | None) -> Sums:
        crew = crew_of(range(2), stages=2)
        for member, worker in enumerate(crew.stages):
            other = empty_stage(worker.layers, checkpointing=checkpointing)
            other.loss.has_single_samples = squares
            crew.stages[member] = hold(other, worker.held.numbers, worker.weights.buckets.keys)
        crew.compute(crew.plan.tasks, on_summed=on_summed)
        return crew.sums()

    assert same_sums(sums(lambda *_: None), sums(None))


@pytest.mark.parametrize("polls_left", range(1, 7))
def test_a_loss_around_the_last_pass_leaves_sums_that_the_rest_completes(polls_left: int):
    crew = crew_of(range(2), stages=2, schedule=Schedule.SPLIT)
    last_poll = len(crew.operations(crew.plan.tasks)[1]) - polls_left

    def poll(member: int, group: FakeGroup) -> None:
        group.network.progress()
        if member == 1 and len(crew.spans[1]) >= last_poll:
            group.network.lost = {1}
            raise PeerLost(2)

    with pytest.raises(PeerLost):
        crew.compute(crew.plan.tasks, poll=poll, on_summed=lambda *_: None)
    missing = {micro_batch: set(range(LAYERS)) for micro_batch in range(MICRO_BATCHES)}
    for worker in crew.stages:
        worker.stage.drop_passes()
        for micro_batch, layers in worker.gradients.summed_layers.items():
            missing[micro_batch] -= layers
    crew.compute(remaining_tasks(crew.plan, missing, COSTS))
    assert crew.losses() == reference()[0]
    assert same_sums(crew.sums(), reference()[1])


def test_a_member_alone_computes_its_list_as_it_stands():
    crew = crew_of([0], schedule=Schedule.SPLIT)
    crew.compute(crew.plan.tasks)
    assert crew.spans == [listed(ops) for ops in crew.operations(crew.plan.tasks)]


@pytest.mark.parametrize("schedule", [Schedule.GPIPE, Schedule.ONE_F_ONE_B, Schedule.SPLIT])
def test_gradients_of_weights_fill_the_time_of_waiting(schedule):
    """Nothing has arrived when a member gets to a message: what was put off is computed first."""
    crew = crew_of(range(3), stages=3, schedule=schedule)
    crew.compute(crew.plan.tasks)
    orders = [listed(ops) for ops in crew.operations(crew.plan.tasks)]
    pulled = 0
    for found, order in zip(crew.spans, orders, strict=True):
        assert sorted(found) == sorted(order)
        of_inputs = [word for word in order if word[0] != "W"]
        assert [word for word in found if word[0] != "W"] == of_inputs
        weights = [word[1:] for word in found if word[0] == "W"]
        assert weights == [word[1:] for word in of_inputs if word[0] == "I"]
        pulled += any(found.index(word) < order.index(word) for word in found if word[0] == "W")
    assert (pulled > 0) == (schedule is Schedule.SPLIT)
    assert same_sums(crew.sums(), reference()[1])


def test_no_weight_gradient_runs_early_if_the_message_has_arrived():
    """The first member only sends, and runs before the second."""
    crew = crew_of(range(2), stages=2, schedule=Schedule.SPLIT)
    tasks = remaining_tasks(crew.plan, {m: [LAYERS - 1] for m in range(MICRO_BATCHES)}, COSTS)
    crew.compute(tasks)
    assert crew.spans == [listed(ops) for ops in crew.operations(tasks)]
    assert [word[0] for word in crew.spans[0]] == ["F"] * MICRO_BATCHES
    assert crew.spans[1].count(crew.spans[1][0].replace("F", "W")) == 1


def test_every_member_polls_after_every_operation():
    crew, seen = crew_of(range(2), stages=2), [0, 0]

    def poll(member: int, group: FakeGroup) -> None:
        seen[member] += 1
        group.network.progress()

    crew.compute(crew.plan.tasks, poll=poll)
    assert all(count >= len(spans) for count, spans in zip(seen, crew.spans, strict=True))


def test_a_pass_sends_its_result_before_a_poll_can_fill_the_sockets(monkeypatch):
    crew, sent = crew_of(range(2), stages=2), [0, 0]
    isend = FakeGroup.isend

    def count(group: FakeGroup, *arguments):
        sent[group.rank] += 1
        return isend(group, *arguments)

    def poll(member: int, group: FakeGroup) -> None:
        passes = sum(word[0] == "FI"[member] for word in crew.spans[member])  # activations go on, and gradients back
        assert sent[member] == 2 * passes, "a header and a payload for each"
        group.network.progress()

    monkeypatch.setattr(FakeGroup, "isend", count)
    crew.compute(crew.plan.tasks, poll=poll)
    assert sent == [2 * MICRO_BATCHES] * 2


def test_after_a_loss_sums_and_records_hold_what_was_completed():
    crew = crew_of(range(2), stages=2)

    def poll(member: int, group: FakeGroup) -> None:
        group.network.progress()
        if member == 1 and len(crew.spans[1]) == 8:
            group.network.lost = {1}
            raise PeerLost(2)

    with pytest.raises(PeerLost):
        crew.compute(crew.plan.tasks, poll=poll)
    partial = [{m: sorted(layers) for m, layers in worker.gradients.summed_layers.items()} for worker in crew.stages]
    assert partial[1]
    assert len(partial[1]) < MICRO_BATCHES
    assert set(crew.stages[1].gradients.losses) == set(partial[1])
    done = [
        {n for n in range(LAYERS) for worker in crew.stages if n in worker.gradients.summed_layers.get(m, ())}
        for m in range(6)
    ]
    for worker in crew.stages:
        worker.stage.drop_passes()
    crew.compute(remaining_tasks(crew.plan, {m: set(range(LAYERS)) - layers for m, layers in enumerate(done)}, COSTS))
    assert crew.losses() == reference()[0]
    assert same_sums(crew.sums(), reference()[1])


def test_a_message_that_nobody_sends_is_not_waited_for_in_these_tests():
    crew = crew_of(range(2), stages=2)
    half = [crew.operations(crew.plan.tasks)[0], ()]
    crew.operations = lambda tasks: half  # type: ignore[method-assign]
    with pytest.raises(DeadlineExceeded):
        crew.compute(crew.plan.tasks)


def test_an_output_that_cannot_travel_is_refused_by_the_sender():
    crew = crew_of(range(2), stages=2)
    crew.stages[0].held.modules[crew.plan.layers[0][-1]].forward = lambda parts: (
        parts[0].to(torch.float8_e5m2),
        parts[1],
    )  # type: ignore[method-assign]
    with pytest.raises(ConfigError, match=r"can't be sent.*float8_e5m2"):
        crew.compute(crew.plan.tasks)
