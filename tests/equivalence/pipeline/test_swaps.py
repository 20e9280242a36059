"""A standby takes the very place of a failed worker: the survivors keep their layout, and only the lost state travels.

Every step is bitwise identical to that of one worker without failures.
"""

from itertools import product

import pytest
from support.training import digests_alone, fault, in_rounds, with_standbys

from elaswave.run.events import Kind, Phase, StepPart

WORKERS = 4
GRIDS = [2, *(pytest.param(stages, marks=pytest.mark.slow) for stages in (1, 4))]
APART = 3
"""Steps from one round of faults to the next, of which a round may reach into the second."""


@pytest.mark.draw(1)
@pytest.mark.parametrize("parts", [[*StepPart][1::2], pytest.param([*StepPart][::2], marks=pytest.mark.slow)])
@pytest.mark.parametrize("stages", GRIDS)
def test_in_every_part_of_a_step(starter, folder, reference, stages, parts):
    faults = "".join(fault([(number + 1) % WORKERS], part, number + 2) for number, part in enumerate(parts))
    trained, events = with_standbys(starter, folder, faults, f"--parallelism.stages={stages}")
    assert trained == reference
    assert {event["choice"] for event in events if event["kind"] == Kind.RECOVERY and event["lost"]} == {"swap"}


@pytest.mark.slow
def test_survivors_send_no_snapshot_that_its_holder_has(starter, folder, reference):
    """At the vote all snapshots are complete. With one for each shard, only the victim's neighbour sends again."""
    trained, events = with_standbys(starter, folder, fault([1], "vote", 4), "--snapshot.copies=1")
    assert trained == reference
    sent = {(event["step"], event["rank"]): event["copied_bytes"] for event in events if "copied_bytes" in event}
    assert sum(sent[4, rank] > sent[3, rank] for rank in (0, 2, 3)) == 1


def check_swaps(starter, folder, rounds, *overrides):
    """A pipeline takes these scenarios of step 3 after each other, and has the bits of one worker."""
    steps = 3 + APART * len(rounds)
    overrides += ("--parallelism.stages=2", f"--training.steps={steps}")
    assert with_standbys(starter, folder, in_rounds(rounds, APART), *overrides)[0] == digests_alone(starter, steps)


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("first", [StepPart.FORWARD, StepPart.COMMIT])
def test_another_failure_in_every_phase_of_the_recovery(starter, folder, first):
    check_swaps(starter, folder, [fault([1], first) + fault([3], phase) for phase in Phase])


@pytest.mark.slow
def test_another_failure_before_the_next_commit(starter, folder):
    """The second victim is the replacement, or a survivor."""
    firsts = [(StepPart.FORWARD, 3), (StepPart.COMMIT, 4)]
    cases = product(firsts, [1, 3], [StepPart.REDUCE, StepPart.GATHER])
    check_swaps(starter, folder, [fault([1], first) + fault([rank], part, step) for (first, step), rank, part in cases])


@pytest.mark.slow
def test_two_at_once_in_every_part_of_a_step(starter, folder):
    check_swaps(starter, folder, [fault([1, 2], part) for part in StepPart])


@pytest.mark.slow
def test_with_a_flipped_bit_at_a_survivor(starter, folder):
    cases = product([StepPart.BACKWARD, Phase.MIGRATE], ["shard", "copy", "weights"])
    rounds = [fault([1], "vote") + fault([3], point, what="flip", target=target) for point, target in cases]
    check_swaps(starter, folder, rounds, "--snapshot.scrub_steps=1")
