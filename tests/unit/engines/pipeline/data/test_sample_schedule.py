"""Whatever is planned or changed on a resume, each source is read on; a plan and a resume are the same thing."""

import cProfile
import pstats
from dataclasses import replace
from itertools import count, islice
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.orders import sample_ids

from elaswave.config import Config, from_mapping
from elaswave.config.ramp import ramp_of
from elaswave.engines.pipeline.data.part import Part
from elaswave.engines.pipeline.data.position import describe_sources, resumed_schedule
from elaswave.engines.pipeline.data.sample_schedule import SampleSchedule, schedule_samples
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import DataPosition, SourcePosition

SIZES = {"web": 50, "code": 7, "math": 20, "books": 33}
Weights = dict[str, float | None]


def config_of(batch: int = 4, **training) -> Config:
    return from_mapping({"training": {"train_batch_size": batch, "micro_batch_size": 2, **training}})


def course_of(config: Config, blends: dict[int, Weights]) -> SampleSchedule:
    """Return the sample schedule of a new training with these blends, by their first steps."""
    starts = count(0, 100)
    tasks = {
        step: [
            Part(name, name, SIZES[name], next(starts), weight, setting="data.path") for name, weight in blend.items()
        ]
        for step, blend in blends.items()
    }
    return schedule_samples(config, tasks, DataPosition())


def resumed(
    sample_schedule: SampleSchedule, place: DataPosition, *changed: str, has_data: bool = False
) -> SampleSchedule:
    return resumed_schedule(sample_schedule, place, Path("saved"), changed, has_data=has_data)


def read(sample_schedule: SampleSchedule, steps: range) -> list[tuple[str, int, int, int]]:
    """Return for each sample of these steps its source and index there, its id, and the key of its random draws."""
    parts = {part.start: part.name for task in sample_schedule.tasks.values() for part in task}
    batches = [
        sample_schedule.ids(step, number) for step in steps for number in range(sample_schedule.micro_batches(step))
    ]
    return [
        (parts[index // 100 * 100], index % 100, ids[position], ids.key(position))
        for ids in batches
        for position, index in enumerate(ids.in_dataset or ids)
    ]


ALONE = st.sampled_from([{name: None} for name in SIZES])
BLENDS = ALONE | st.dictionaries(st.sampled_from([*SIZES]), st.sampled_from([0.1, 0.7, 1, 3]), min_size=1)


def in_runs(runs: list[tuple[int, int, Weights]]) -> list[tuple[str, int, int, int]]:
    """Return what runs of some steps, a batch size and a blend read, if each resumes the one before."""
    samples, place = [], DataPosition()
    for steps, batch, blend in runs:
        sample_schedule = resumed(course_of(config_of(batch), {1: blend}), place)
        samples += read(sample_schedule, range(place.step + 1, place.step + steps + 1))
        place = sample_schedule.position_after(place.step + steps)
    assert place.samples == sum(source.count for source in place.sources) == len(samples)
    return samples


@settings(deadline=None, max_examples=60)
@given(st.lists(st.tuples(st.integers(1, 9), st.sampled_from([2, 6, 16]), BLENDS), min_size=1, max_size=6))
def test_across_any_resumes_no_sample_comes_twice_before_all_of_its_source_have(runs):
    samples = in_runs(runs)
    for name, size in SIZES.items():
        indices = [index for source, index, *_ in samples if source == name]
        epochs = [indices[start : start + size] for start in range(0, len(indices), size)]
        assert all(len(set(epoch)) == len(epoch) for epoch in epochs)


@settings(deadline=None, max_examples=60)
@given(st.lists(BLENDS, min_size=1, max_size=5), st.integers(0, 15))
def test_planned_blends_are_resumes_with_these_blends_and_a_resume_of_the_plan_changes_nothing(blends, step):
    planned = course_of(config_of(6), {1 + 3 * number: blend for number, blend in enumerate(blends)})
    assert read(planned, range(1, 1 + 3 * len(blends))) == in_runs([(3, 6, blend) for blend in blends])
    later = range(step + 1, 20)
    assert read(resumed(planned, planned.position_after(step)), later) == read(planned, later)


def test_a_ramp_is_resumes_with_its_sizes():
    blend: Weights = {"web": 2, "code": 1}
    ramped = course_of(config_of(8, rampup_batch_size=[2, 2, 18]), {1: blend})
    assert read(ramped, range(1, 10)) == in_runs([(3, 2, blend), (2, 4, blend), (1, 6, blend), (3, 8, blend)])


@settings(deadline=None, max_examples=60)
@given(st.integers(1, 5), st.integers(1, 4), st.integers(1, 6), st.integers(1, 400), st.integers(0, 300))
def test_a_ramp_is_megatrons_from_any_number_of_samples(start, increment, increments, ramp_samples, samples):
    batch = start + increments * increment
    training = {"train_batch_size": batch, "micro_batch_size": 1, "rampup_batch_size": [start, increment, ramp_samples]}
    ramp = ramp_of(from_mapping({"training": training}).training, 5, samples)
    for step in islice(count(6), 150):
        size = min(batch, start + samples * increments // ramp_samples * increment)
        assert ramp.batch_of(step) == (samples, size)
        assert ramp.step_reaching(samples + 1) == ramp.step_reaching(samples + size) == step
        samples += size


def test_one_source_has_the_order_of_stored_runs():
    sizes = {"micro_batch_size": 2, "train_batch_size": 4, "num_samples": 50}
    assert course_of(config_of(), {1: {"web": None}}).ids(30, 1) == sample_ids(seed=7, step=30, micro_batch=1, **sizes)


def test_a_late_step_and_its_resume_take_as_many_calls_as_an_early_one():
    sample_schedule = course_of(config_of(8, rampup_batch_size=[2, 2, 18]), {1: {"web": 1}, 50: {"web": 1, "code": 1}})

    def calls(step: int) -> int:
        with cProfile.Profile() as profile:
            resumed(sample_schedule, sample_schedule.position_after(step)).spans(step + 1, range(4))
        return pstats.Stats(profile).total_calls

    assert calls(100) >= calls(10**12)


def test_tokens_decide_the_last_step_and_a_switch_whatever_the_batches_were():
    values = {"model": {"sequence_length": 10}, "data": {"switches": [{"tokens": 195, "source": "stdlib"}]}}
    first, second = (
        course_of(
            from_mapping(values | {"training": {"train_batch_size": batch, "train_tokens": 395}}),
            {1: {"web": None}, 195: {"math": None}},
        )
        for batch in (4, 2)
    )
    assert (first.config.training.steps, first.last_step, first.first_steps) == (10, 10, (1, 6))
    second = resumed(second, first.position_after(3))
    assert (second.last_step, second.first_steps, second.tokens_after(17)) == (17, (4, 8), 400)


def test_a_resume_tells_where_each_source_is():
    place = course_of(config_of(), {1: {"web": 3, "code": 1}}).position_after(2)
    sample_schedule = resumed(course_of(config_of(), {1: {"math": 1, "web": 1}}), place)
    assert describe_sources(sample_schedule) == "web goes on after 6 samples; code rests after 2 samples; math begins"


def test_another_seed_is_refused_for_a_source_that_is_partly_read_and_comes_at_any_time():
    place = course_of(config_of(14), {1: {"web": 1, "code": 1}}).position_after(1)
    resumed(course_of(config_of(seed=8), {1: {"code": 1, "math": 1}}), place)
    with pytest.raises(ConfigError, match="would shuffle web anew"):
        resumed(course_of(config_of(seed=8), {1: {"math": None}, 9: {"web": None}}), place)


def test_a_source_is_known_by_its_contents_and_refused_if_only_its_name_is_the_same(monkeypatch):
    sample_schedule = course_of(config_of(), {1: {"web": None}})
    moved = DataPosition(step=2, samples=8, sources=(SourcePosition(name="old/web", identity="web", seed=7, count=8),))
    assert read(resumed(sample_schedule, moved), range(3, 5)) == read(sample_schedule, range(3, 5))
    edited = replace(moved, sources=(SourcePosition(name="web", identity="other", seed=7, count=8),))
    with pytest.raises(ConfigError, match=r"8 samples of web .*files have changed"):
        resumed(sample_schedule, edited, "data.blend = [], was [...]")
    monkeypatch.setenv("ELASWAVE_MAY_DIFFER", "contents")
    assert read(resumed(sample_schedule, edited), range(3, 5)) == read(sample_schedule, range(3, 5))


def test_migrated_sources_are_found_by_position_in_the_same_data_or_else_by_name():
    def counts(blend: Weights, names: list[str], *changed: str) -> dict[str, int]:
        sources = tuple(SourcePosition(name=name, seed=7, slot=n, count=5 + n) for n, name in enumerate(names))
        place = DataPosition(step=1, samples=11, sources=sources)
        sample_schedule = resumed(course_of(config_of(), {1: blend}), place, *changed, has_data=not changed)
        return {source.identity: source.count for source in sample_schedule.position_after(1).sources}

    assert counts({"web": 1, "code": 1}, ["moved/web", "moved/code"]) == {"web": 5, "code": 6}
    assert counts({"code": 1, "math": 1}, ["web", "code"], "data.blend = ...") == {"": 5, "code": 6, "math": 0}
    with pytest.raises(ConfigError, match="the settings that read it have changed"):
        counts({"web": 1, "code": 1}, ["web", "code"], "data.held_out = 2, was 0")


TOKENS = {"model": {"sequence_length": 8}, "training": {"train_tokens": 999}}


@pytest.mark.parametrize(
    ("values", "told"),
    [
        ({"training": {"rampup_batch_size": [2, 2]}}, r"give \[start, increment, samples\]"),
        ({"training": {"rampup_batch_size": [18, 2, 9]}}, "start with at most 16"),
        ({"training": {"rampup_batch_size": [2, 3, 9]}}, "parts of 2 samples"),
        ({"training": {"rampup_batch_size": [2, 4, 9]}, "parallelism": {"expert": 2}}, "parts of 4 samples"),
        ({"training": {"train_tokens": 999}}, "model.sequence_length"),
        ({"optimizer": {"warmup_tokens": 9}}, "needs training.train_tokens"),
        (TOKENS | {"optimizer": {"warmup_steps": 2}}, "set optimizer.warmup_tokens instead"),
        ({"data": {"switches": [{"source": "stdlib"}]}}, "all of them a step"),
        (TOKENS | {"data": {"switches": [{"source": "stdlib", key: 4} for key in ("step", "tokens")]}}, "all of them"),
    ],
)
def test_plans_that_cannot_be_followed_are_refused(values, told):
    with pytest.raises(ConfigError, match=told):
        from_mapping(values)
