"""Draws belong to samples: they do not know which others are computed beside them, or what was drawn before."""

import itertools

import pytest
import torch
from hypothesis import given, settings
from hypothesis import strategies as st

from elaswave.base import device
from elaswave.errors import ConfigError
from elaswave.script.data.seeds import seed_all
from elaswave.state import rng_resharding
from elaswave.state.rng_resharding import Streams, key_of

SHAPE = (7, 5)


def selected(samples, step=1, seed=1):
    streams = Streams(seed)
    streams.select(step, samples)
    return streams


def draw(samples, *, seed=1, step=1, layer=1, site=0, keep=0.9, shape=SHAPE):
    return selected(samples, step, seed).mask(layer, site, (len(samples), *shape), keep)


@settings(deadline=None, max_examples=50)
@given(st.lists(st.integers(0, 1 << 40), min_size=1, max_size=6, unique=True))
def test_a_sample_draws_the_same_in_any_batch(samples):
    together = draw(samples)
    for row, sample in zip(together, samples, strict=True):
        assert torch.equal(row, draw([sample])[0])


def test_earlier_draws_do_not_matter():
    streams = selected((4, 5, 6), step=9)
    streams.mask(3, 1, (3, 1000), 0.5)
    streams.select(1, (2, 3))
    assert torch.equal(streams.mask(1, 0, (2, *SHAPE), 0.9), draw((2, 3)))


@pytest.mark.parametrize("change", [{"seed": 2}, {"step": 2}, {"layer": 2}, {"site": 1}, {"samples": [4]}])
def test_every_part_of_the_key_matters(change):
    wanted = {"samples": [3], "shape": (256,), "keep": 0.5}
    assert not torch.equal(draw(**wanted), draw(**wanted | change))


@pytest.mark.parametrize("keep", [0.5, 0.9, 1 - 1e-6])
def test_rate(keep):
    mask = draw([1, 2], keep=keep, shape=(200_000,))
    deviation = (keep * (1 - keep) / mask.numel()) ** 0.5
    assert abs(mask.double().mean().item() - keep) < 5 * deviation + 2**-16


def test_neighbours_are_independent():
    mask = draw([1], keep=0.5, shape=(200_000,))[0].double() - 0.5
    assert abs((mask[1:] * mask[:-1]).mean().item()) < 5 * 0.25 / 200_000**0.5


def test_keys_differ_for_all_near_places():
    places = list(itertools.product(range(2), range(8), range(16), range(6), range(3)))
    assert len({key_of(*place) for place in places}) == len(places)


def masks_of_a_layer(streams):
    return streams.call_layer(lambda sites: [streams.mask(1, site, (2, 256), 0.5) for site in sites], [0, 1, 0, 0])


def test_each_draw_in_a_layer_has_its_own_mask_and_the_first_that_of_a_single_draw():
    streams = selected((2, 3))
    masks = masks_of_a_layer(streams)
    assert not any(torch.equal(*pair) for pair in itertools.combinations(masks, 2))
    for site in (0, 1):
        assert torch.equal(masks[site], draw((2, 3), site=site, keep=0.5, shape=(256,)))
    assert torch.equal(torch.stack(masks_of_a_layer(streams)), torch.stack(masks)), "a recomputation"
    assert not torch.equal(*streams.call_layer(lambda sites: [streams.normals(2, s, (2, 9)) for s in sites], [0, 0]))


def test_only_a_single_draw_can_be_repeated_outside_of_its_layer():
    streams = selected((2, 3))
    assert torch.equal(masks_of_a_layer(streams)[1], streams.mask(1, 1, (2, 256), 0.5))
    with pytest.raises(ConfigError, match=r"several times.*training\.activation_checkpointing"):
        streams.mask(1, 0, (2, 256), 0.5)


def test_rows_must_match_the_samples():
    with pytest.raises(ValueError, match="3 rows for 2 samples"):
        selected((1, 2)).mask(0, 0, (3, 4), 0.9)


def normals(samples, step=1, layer=1, site=0):
    return selected(samples, step).normals(layer, site, (len(samples), 3000))


def test_noise_belongs_to_samples_too():
    together = normals((4, 5, 6))
    assert torch.equal(normals((5,))[0], together[1])
    for other in (normals((5,), step=2), normals((5,), layer=2), normals((5,), site=1)):
        assert not torch.equal(other[0], together[1])
    assert float(together.mean()) == pytest.approx(0, abs=0.05)
    assert float(together.std()) == pytest.approx(1, abs=0.05)
    with pytest.raises(ValueError, match="1 rows for 3 samples"):
        selected((1, 2, 3)).normals(0, 0, (1, 4))


def test_restoring_undoes_all_that_a_seed_has_changed_also_on_an_accelerator(monkeypatch):
    of_device = torch.Generator().manual_seed(1)
    for module in (device, rng_resharding):
        monkeypatch.setattr(module, "accelerator_generators", lambda: [of_device])
    with rng_resharding.restoring(rng_resharding.GLOBAL_GENERATORS):
        seed_all(7, 3)
        assert of_device.initial_seed() != 1
    assert of_device.initial_seed() == 1
