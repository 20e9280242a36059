"""Steps that are skipped, as they are not finite or named, give the same bits through a kill at any moment of them."""

import re
from pathlib import Path

import pytest
from support.models.spoiled import SETTINGS
from support.training import Starter, check_rounds, digests, fault, history_of

from elaswave.reports.summary import build_report, skipped_steps

NAMED = 7, 15


@pytest.mark.parametrize(
    ("phases", "grid"),
    [
        (["backward", "vote", "step", "gather", "commit"], "--parallelism.stages=2"),
        pytest.param(
            ["forward", "step", "vote", "commit", "reduce", "gather", "snapshot"],
            "--parallelism.stages=1",
            marks=pytest.mark.slow,
        ),
    ],
)
def test_a_kill_in_each_part_of_a_skipped_step(starter: Starter, folder: Path, phases: list[str], grid: str):
    skipping = "--training.max_consecutive_nans=2", f"--training.iterations_to_skip={[*NAMED]}"
    rounds = [fault([3 - number % 3], phase) for number, phase in enumerate(phases)]
    history = check_rounds(starter, folder, rounds, grid, training=(*SETTINGS, *skipping))
    bad_steps = [step for step in range(1, history.run.step + 1) if step % 4 in (3, 0)]
    assert skipped_steps(history) == {step: "named" if step in NAMED else "not finite" for step in bad_steps}
    told = re.findall(r"step (\d+) is skipped.* makes (\d) of at most 2", "\n".join(x.text for x in history.notes))
    assert {int(step) for step, count in told if count == "2"} == {*bad_steps[1::2]} - {step + 1 for step in NAMED}
    report = build_report(history)
    assert report.failures == ()
    assert report.ledger.samples == 16 * (history.run.step - len(bad_steps))


@pytest.mark.slow
def test_groups_skip_the_same_steps_through_a_kill(starter: Starter, tmp_path: Path):
    overrides = [*SETTINGS, "--training.max_consecutive_nans=2", "--parallelism.tensor=2"]
    healthy = history_of(starter, tmp_path / "healthy", workers=2, steps=6, overrides=overrides)
    overrides.append("--parallelism.stages=2")
    hit = history_of(starter, tmp_path / "hit", steps=6, overrides=overrides, faults=fault([3], "vote"))
    assert digests(hit) == digests(healthy)
    assert skipped_steps(hit) == {3: "not finite", 4: "not finite"}
    assert [death.rank for death in hit.deaths] == [3]
