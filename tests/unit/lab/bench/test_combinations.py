"""The drawn jobs of `bench consistency`: what seeds give, and what counts as a finding."""

from collections import Counter
from itertools import combinations

import pytest

from elaswave.lab.bench.combinations.draw import Blow, drawn, job_of
from elaswave.lab.bench.combinations.features import OF_LAYOUT, OF_TRAINING, Feature
from elaswave.lab.bench.combinations.findings import unplanned_checkpoints

JOBS = [job_of(seed) for seed in range(1, 31)]


def test_thirty_seeds_have_every_feature_and_every_signal():
    assert {name for job in JOBS for name in job.training} == {feature.name for feature in OF_TRAINING}
    assert {name for job in JOBS for run in job.runs for name in run.layout} == {feature.name for feature in OF_LAYOUT}
    assert {sent.blow for job in JOBS for run in job.runs for sent in run.signals} == {*Blow}
    assert {job.uses_auto for job in JOBS} == {True, False}


def test_thirty_seeds_have_every_pair_of_the_main_features():
    main = ("tensor", "expert", "optimizer", "bf16", "lora", "ramp", "switch", "skips")
    assert [pair for pair in combinations(main, 2) if not any(job.training.keys() >= {*pair} for job in JOBS)] == []


def test_every_job_loses_a_node_and_only_its_first_run_is_stopped():
    for job in JOBS:
        first, second = (Counter(sent.blow for sent in run.signals) for run in job.runs)
        assert (first[Blow.STOP], second[Blow.STOP], (first + second)[Blow.NODE]) == (1, 0, 1)


def test_a_feature_joins_with_one_line_and_changes_no_other_of_a_seed():
    new = Feature("new", ("--training.clip_norm=0.$step",), needs=("bf16",))
    with_it = [drawn((*OF_TRAINING, new), f"{job.seed}") for job in JOBS]
    assert any("new" in lines for lines in with_it)
    for job, lines in zip(JOBS, with_it, strict=True):
        assert lines.pop("new", None) is None or "bf16" in lines
        assert lines == job.training


PLANNED = {"failures": [], "written": {5, 10, 15, 20, 22}, "stored": {10, 20, 22}, "milestones": {10, 20}}
REPLACED = {"failures": [11], "written": {5, 12, 15, 20, 22}, "stored": {12, 20, 22}, "milestones": {12, 20}}


@pytest.mark.parametrize(
    ("left", "found"),
    [
        (PLANNED, []),
        (REPLACED, []),
        (PLANNED | {"stored": {10, 20}}, ["the last step, 22, has no checkpoint"]),
        (REPLACED | {"failures": [19]}, ["step 10 has no checkpoint, although no worker failed near it"]),
        (PLANNED | {"milestones": {20}}, ["the milestones are of steps [20], and should be of [10, 20]"]),
        (
            REPLACED | {"written": {5, 10, 12, 15, 20, 22}, "milestones": {10, 12, 20}},
            ["the milestones are of steps [10, 12, 20], and should be of [10, 20]"],
        ),
    ],
)
def test_only_a_failure_excuses_a_checkpoint_and_the_next_takes_its_place(left, found):
    assert [*unplanned_checkpoints(every_steps=5, milestone_steps=10, last_step=22, **left)] == found
