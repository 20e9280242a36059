"""A standby takes the very place of a failed worker: the survivors keep their layout, and only the lost state travels.

Every step is bitwise identical to that of one worker without failures.
"""

from itertools import product

import pytest
from support.training import fault, with_standbys

from elaswave.config import SnapshotMode
from elaswave.run.events import Kind, Phase, StepPart

WORKERS = 4
GRIDS = [2, *(pytest.param(stages, marks=pytest.mark.slow) for stages in (1, 4))]


@pytest.mark.parametrize("mode", [SnapshotMode.STATE, pytest.param(SnapshotMode.GRADIENT, marks=pytest.mark.slow)])
@pytest.mark.parametrize("parts", [[*StepPart][1::2], pytest.param([*StepPart][::2], marks=pytest.mark.slow)])
@pytest.mark.parametrize("stages", GRIDS)
def test_in_every_part_of_a_step(starter, folder, reference, stages, parts, mode):
    faults = "".join(fault([(number + 1) % WORKERS], part, number + 2) for number, part in enumerate(parts))
    trained, events = with_standbys(
        starter, folder, faults, f"--parallelism.stages={stages}", f"--snapshot.mode={mode}"
    )
    assert trained == reference
    assert {event["choice"] for event in events if event["kind"] == Kind.RECOVERY and event["lost"]} == {"swap"}


def test_survivors_send_no_snapshot_that_its_holder_has(starter, folder, reference):
    """At the vote all snapshots are complete. With one for each shard, only the victim's neighbour sends again."""
    trained, events = with_standbys(starter, folder, fault([1], "vote", 4), "--snapshot.copies=1")
    assert trained == reference
    sent = {(event["step"], event["rank"]): event["copied_bytes"] for event in events if "copied_bytes" in event}
    assert sum(sent[4, rank] > sent[3, rank] for rank in (0, 2, 3)) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("second", "point"), [*product([3], Phase), *product([1, 3], ["reduce", "gather"])])
@pytest.mark.parametrize("first", [StepPart.FORWARD, StepPart.COMMIT])
def test_another_failure_before_the_next_commit(starter, folder, reference, first, point, second):
    """The second victim is a survivor, or the replacement."""
    step = 4 if first is StepPart.COMMIT and not isinstance(point, Phase) else 3
    trained, _ = with_standbys(
        starter, folder, fault([1], first) + fault([second], point, step), "--parallelism.stages=2"
    )
    assert trained == reference


@pytest.mark.slow
@pytest.mark.parametrize("part", StepPart)
def test_two_at_once(starter, folder, reference, part):
    assert with_standbys(starter, folder, fault([1, 2], part), "--parallelism.stages=2")[0] == reference


@pytest.mark.slow
@pytest.mark.parametrize("target", ["shard", "copy", "weights"])
@pytest.mark.parametrize("point", [StepPart.BACKWARD, Phase.MIGRATE])
def test_with_a_flipped_bit_at_a_survivor(starter, folder, reference, target, point):
    faults = fault([1], "vote") + fault([3], point, what="flip", target=target)
    assert with_standbys(starter, folder, faults, "--parallelism.stages=2", "--snapshot.scrub_steps=1")[0] == reference
