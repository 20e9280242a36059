"""A blend has its weights in every stretch of a training, and reads each source in epochs of its own."""

import cProfile
import pstats
from collections import Counter

import numpy as np
import pytest
from support.models.corpora import config_of, opened

from elaswave.config import Config, from_mapping
from elaswave.engines.pipeline.data.blend import Shares
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.errors import ConfigError

SIZES = (50, 7, 20)


@pytest.fixture
def parts(tmp_path):
    """Three files in which all tokens of sample i of source n are 1000 * n + i, but for the last target."""
    for number, size in enumerate(SIZES):
        np.save(tmp_path / f"{number}.npy", np.repeat(np.arange(size + 1) + 1000 * number, 4))
    return lambda *weights: [{"path": str(tmp_path / f"{n}.npy"), "weight": x} for n, x in enumerate(weights)]


def read(config: Config, steps, seed=7):
    """Return source and sample of all that these steps train."""
    training = config.training.model_copy(update={"seed": seed})
    batches = MicroBatches(config.model_copy(update={"training": training}), opened(config)[0])
    ids = [batches.ids(step, number) for step in steps for number in range(config.micro_batches)]
    return [divmod(int(batches.batch(batch)[0][0, 0]), 1000) for batch in ids]


@pytest.mark.parametrize("first", [1, 1_000_000, 10**12 + 3])
def test_every_step_has_the_weights(parts, first):
    config = config_of("tokens", blend=parts(0.6, 0.1, 0.3), batch=10)
    for step in range(first, first + 5):
        assert Counter(source for source, _ in read(config, [step])) == {0: 6, 1: 1, 2: 3}


def test_odd_weights_hold_within_a_few_samples(parts):
    weights = np.array([0.123456, 1e-2, 3.3])
    counts = Counter(source for source, _ in read(config_of("tokens", blend=parts(*weights), batch=10), range(1, 101)))
    assert np.abs([counts[n] for n in range(3)] - 1000 * weights / weights.sum()).max() <= 1


WEIGHTS = {
    "a large one last": [1] * 40 + [60],
    "a large one among many": [1] * 100 + [200] + [1] * 99,
    "groups of equal ones": [1] * 30 + [7] * 30 + [100] * 3,
    "Fibonacci": [1, 1, 2, 3, 5, 8, 13, 21, 34, 55, 89, 144],
    **{f"drawn {seed}": np.random.default_rng(seed).lognormal(0, 2, 50).tolist() for seed in range(3)},
}


@pytest.mark.parametrize("first", [0, 10**15])
@pytest.mark.parametrize("weights", WEIGHTS.values(), ids=WEIGHTS)
def test_every_stretch_has_the_weights_within_a_few_samples(weights, first):
    blend = Shares(weights)
    is_read = np.array([[blend.deal(first + n)[0]] for n in range(2000)]) == np.arange(len(weights))
    surplus = np.cumsum(is_read - np.array(weights) / sum(weights), axis=0)
    assert np.ptp(surplus, axis=0).max() < 3.4
    assert np.array_equal(np.subtract(blend.counts_at(first + 2000), blend.counts_at(first)), is_read.sum(0))


def test_no_sample_comes_twice_before_all_of_its_source_have(parts):
    config = config_of("tokens", blend=parts(5, 2, 3), batch=10)
    samples = read(config, range(1, 21))
    for number, size in enumerate(SIZES):
        indices = [index for source, index in samples if source == number]
        assert sorted(indices[:size]) == sorted(indices[size : 2 * size]) == list(range(size))
        assert indices[:size] != indices[size : 2 * size]
    assert read(config, [20]) == samples[-10:]
    assert read(config, [20], seed=8) != samples[-10:]


def test_the_identity_has_the_proportions(parts):
    identities = [opened(config_of("tokens", blend=parts(*x)))[0].identity() for x in ((7, 3), (0.7, 0.3), (3, 7))]
    assert identities[0] == identities[1] != identities[2]


def test_a_later_task_has_a_blend_of_its_own_and_each_source_its_held_out_samples(parts):
    switch = {"step": 30, "source": "tokens", "blend": parts(1, 3)}
    config = config_of("tokens", blend=parts(3, 1), batch=4, switches=[switch], held_out=2)
    assert Counter(source for source, _ in read(config, [29])) == {0: 3, 1: 1}
    assert Counter(source for source, _ in read(config, [30])) == {0: 1, 1: 3}
    assert {index for source, index in read(config, range(1, 40)) if source == 1} == set(range(5))
    assert [len(samples) for samples in opened(config)[1].values()] == [2, 2]


@pytest.mark.parametrize(
    ("data", "told"),
    [
        ({"source": "text", "path": "a", "blend": [{"path": "b", "weight": 1}]}, "data.path = 'a': leave it out"),
        ({"source": "text", "blend": [{"weight": 1}]}, "data.blend.0.path = '': data.source = 'text' needs a path"),
        ({"blend": [{"source": "digits", "weight": 1}]}, "data.blend.0.source = 'digits': a blend needs one of"),
        ({"blend": [{"weight": 0}]}, "data.blend.0.weight = 0"),
        ({"blend": [{"weight": 1, "paht": "a"}]}, "known here: exclude, files, max_epochs, path, source, weight"),
    ],
)
def test_mistakes_are_named(data, told):
    with pytest.raises(ConfigError, match=told):
        from_mapping({"data": data})


def test_an_error_names_the_part(parts):
    with pytest.raises(ConfigError, match=r"data.blend.3.path = .*cannot be read"):
        opened(config_of("tokens", blend=parts(1, 1, 1, 1)))


@pytest.mark.parametrize("held_out", [{"held_out": 1}, {"held_out_split": "val"}])
def test_five_times_the_sources_take_five_times_the_work_to_open(tmp_path, held_out):
    for number in range(100):
        (tmp_path / str(number)).mkdir()
        for split in ("train", "val"):
            np.save(tmp_path / str(number) / f"{split}_0.npy", np.arange(20))

    def calls_to_open(count: int) -> int:
        blend = [{"path": str(tmp_path / str(number)), "weight": 1} for number in range(count)]
        with cProfile.Profile() as profile:
            assert len(opened(config_of("tokens", blend=blend, **held_out))[1]) == count
        return pstats.Stats(profile).total_calls

    _, few, many = map(calls_to_open, (2, 20, 100))  # the first one imports
    assert many < 5.5 * few
