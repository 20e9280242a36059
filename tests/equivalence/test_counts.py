"""Steps, recoveries, replacements and migrations cost what `counts.json` says, in counts that no load changes."""

import os
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest
from support import counts
from support.counts import Difference, differences
from support.lazy import needs
from test_trainer_loop import hooks_in, run

from elaswave.lab.bench.harness.local_job import Starter

NEEDS_DEEPSPEED = needs("deepspeed", "deepspeed")
MIGRATIONS = ["pipeline-migration-interleaved", "pipeline-migration-contiguous"]


@pytest.fixture(scope="module")
def warm() -> Iterator[Starter]:
    process = counts.make_starter()
    yield process
    process.close()


@pytest.mark.parametrize(
    "case", ["loop", "sharded", "pipeline", *MIGRATIONS, pytest.param("deepspeed", marks=NEEDS_DEEPSPEED)]
)
def test_a_job_does_as_much_as_the_record_says(warm: Starter, folder: Path, case: str) -> None:
    counted = counts.count(warm, folder, case)
    if os.environ.get(counts.RECORDS_ANEW) == "1":
        counts.write_record(case, counted)
    found = counts.differences_from_record(case, counted)
    advice = f"Calls by function are in {folder}/counts. If the change is meant, record anew: {counts.HOW_TO_RECORD}"
    assert not found, "\n".join([*map(str, found), advice])


@pytest.mark.slow
@needs("transformers", "transformers")
def test_a_trainer_that_lacks_one_of_eight_ranks_shares_out_its_single_batches(tmp_path: Path) -> None:
    run(tmp_path, 7, "substeps", ELASWAVE_WORKERS="8", ACCUMULATION="8")
    in_step_5 = [Counter(hook for hook, step, *_ in hooks if step == 4) for hooks in hooks_in(tmp_path, "substeps")]
    assert sorted(hooks["compute_loss"] for hooks in in_step_5) == [9] * 6 + [10]
    assert {hooks["on_substep_end"] for hooks in in_step_5} == {7}


@pytest.mark.slow
@pytest.mark.parametrize(
    "case", ["loop", "sharded", "pipeline", *MIGRATIONS, pytest.param("deepspeed", marks=NEEDS_DEEPSPEED)]
)
def test_one_added_barrier_fails_the_gate_in_every_window(warm: Starter, folder: Path, case: str) -> None:
    found = counts.differences_from_record(case, counts.count(warm, folder, case, "barriers"))
    with_more_rounds = {window for window, figure, before, now in found if figure == "rounds" and now > before}
    assert with_more_rounds == counts.read_record()[case]["counts"].keys()


@pytest.mark.parametrize(
    ("figure", "counted", "differs"),
    [
        ("rounds", 10_000, False),
        ("rounds", 10_001, True),
        ("rounds", 9_999, True),
        ("calls", 10_200, False),
        ("calls", 10_400, True),
        ("calls", 9_500, False),
        ("calls", 9_300, True),
    ],
)
def test_a_figure_differs_when_it_leaves_its_room(figure: str, counted: int, differs: bool) -> None:
    found = differences({"step": {figure: 10_000}}, {"step": {figure: counted}}, has_same_releases=True)
    assert [*found] == [Difference("step", figure, 10_000, counted)] * differs


def test_the_record_has_no_batch_for_the_survivors_of_a_sharded_swap_but_those_of_its_steps() -> None:
    swap = counts.read_record()["sharded"]["counts"]["swap"]
    assert {figure for figure in swap if figure.endswith("batches")} == {"batches", "recomputed_batches"}
    assert swap["recomputed_batches"] == swap["batches"]


def test_a_window_or_figure_that_comes_or_goes_differs() -> None:
    found = differences({"join": {"rounds": 4}, "step": {}}, {"step": {"messages": 6}}, has_same_releases=True)
    assert [*map(str, found)] == ["join: rounds have fallen from 4 to 0", "step: messages have risen from 0 to 6"]


def test_only_calls_and_touched_bytes_are_left_out_on_other_releases(monkeypatch: pytest.MonkeyPatch) -> None:
    recorded = counts.read_record()["loop"]
    counted = {
        window: figures | {"calls": 0, "touched_bytes": 1 << 40} for window, figures in recorded["counts"].items()
    }
    counted["step"]["rounds"] += 1
    for changed, figures in ({}, {"calls", "touched_bytes", "rounds"}), ({"torch": "0.1"}, {"rounds"}):
        monkeypatch.setattr(counts, "releases_for", lambda _, changed=changed: recorded["releases"] | changed)
        assert {difference.figure for difference in counts.differences_from_record("loop", counted)} == figures
