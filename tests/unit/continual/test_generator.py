"""Losses of adaptation by words: their least values, what they punish, and that shards of a batch are not the batch."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.nn import functional

from elaswave.continual import generator as adaptation
from elaswave.errors import ConfigError


def rows(count: int, width: int = 16, seed: int = 0) -> torch.Tensor:
    return torch.randn((count, width), generator=torch.Generator().manual_seed(seed))


def test_variations_find_their_least_loss():
    count = 6
    target = 3 * rows(1, seed=1)[0]
    offsets = torch.nn.Parameter(rows(count))
    optimizer = torch.optim.Adam([offsets], lr=0.002, betas=(0.0, 0.99))
    for _ in range(1500):
        optimizer.zero_grad()
        adaptation.variation_loss(target, offsets).backward()
        optimizer.step()
    meant = adaptation.variation_loss(target, offsets.detach(), diversity=0.0)
    assert float(meant) == pytest.approx(adaptation.least_variation_loss(count), abs=5e-3)
    directions = functional.normalize(offsets.detach(), dim=1)
    assert (directions @ directions.T - torch.eye(count)).abs().max() < 0.01


def test_the_least_loss_of_six_variations():
    assert adaptation.least_variation_loss(6) == pytest.approx(0.16088, abs=1e-5)


def test_the_least_is_reached_by_right_angles_that_lean_equally():
    count, width = 4, 9
    basis = torch.linalg.qr(rows(width, width))[0].T
    offsets, target = basis[:count], 2 * basis[:count].sum(0)
    assert float(adaptation.variation_loss(target, offsets)) == pytest.approx(
        adaptation.least_variation_loss(count), abs=1e-6
    )


def test_variations_are_as_far_from_the_text_as_it_is_long():
    target = rows(1, seed=1)[0]
    gaps = (adaptation.variations(target, rows(5)) - target).norm(dim=1)
    torch.testing.assert_close(gaps, target.norm().expand(5))


def test_directions_alone_do_not_see_that_images_have_become_alike():
    texts = rows(7)
    alike, spread = texts.mean(0).expand(7, -1), texts
    assert float(adaptation.direction_loss(alike, texts.mean(0))) == pytest.approx(0, abs=1e-6)
    for centred in (True, False):
        assert float(adaptation.moment_loss(spread, texts, 1.0, centred=centred)) == pytest.approx(0, abs=1e-5)
        assert float(adaptation.moment_loss(alike, texts, 1.0, centred=centred)) > 0.5


def test_centred_moments_do_not_depend_on_the_number_of_samples():
    texts, images = rows(7), rows(4, seed=2)
    once = adaptation.moment_loss(images, texts, 1.0)
    torch.testing.assert_close(adaptation.moment_loss(images.repeat(3, 1), texts, 1.0), once)
    literal = adaptation.moment_loss(images, texts, 1.0, centred=False)
    assert float(adaptation.moment_loss(images.repeat(3, 1), texts, 1.0, centred=False)) > 1.5 * float(literal)


def test_the_mean_over_ranks_is_another_objective():
    texts, images = rows(7), rows(8, seed=2)
    apart = torch.stack([adaptation.moment_loss(part, texts, 1.0) for part in images.split(4)]).mean()
    assert not torch.isclose(apart, adaptation.moment_loss(images, texts, 1.0), rtol=0.01)


def test_relations_stay_when_all_images_turn_together():
    source, turn = functional.normalize(rows(6), dim=1), torch.linalg.qr(rows(16, 16, seed=3))[0]
    assert float(adaptation.relation_loss(source, source @ turn)) == pytest.approx(0, abs=1e-6)
    assert float(adaptation.relation_loss(source, source[:1].expand(6, -1))) > 1e-3


def test_only_the_reach_sees_that_images_have_stopped_half_way():
    texts = rows(7)
    half_way = texts - texts.mean(0) / 2
    assert float(adaptation.moment_loss(half_way, texts, 1.0)) == pytest.approx(0, abs=1e-5)
    text = texts.mean(0)
    assert float(adaptation.reach_loss(half_way, text, 0.7)) > 0
    assert float(adaptation.reach_loss(torch.stack([text, text]), text, 0.7)) == 0
    one_stays_behind = torch.stack([text / 2, 2 * text])
    assert float(adaptation.reach_loss(one_stays_behind, text, 0.7)) == pytest.approx(0.2**2 / 2, rel=1e-3)


TOKENS = {"input_ids": torch.tensor([[0, 3, 9, 9], [0, 4, 5, 9]]), "attention_mask": torch.ones(2, 4).long()}


@pytest.fixture
def clip():
    """Tiny and random: it shows that the interface fits, not what CLIP's weights would teach."""
    transformers = pytest.importorskip("transformers")
    torch.manual_seed(0)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    text = sizes | {"vocab_size": 10, "bos_token_id": 0, "eos_token_id": 9, "pad_token_id": 9}
    vision = sizes | {"image_size": 8, "patch_size": 4}
    config = transformers.CLIPConfig(text_config=text, vision_config=vision, projection_dim=12)
    return transformers.CLIPModel(config).eval().requires_grad_(False)


def test_embeddings_are_those_of_a_clip_model(clip):
    pixels = torch.randn(3, 3, 8, 8)
    output = clip(pixel_values=pixels, **TOKENS)
    torch.testing.assert_close(adaptation.embed_images(clip, pixels), output.image_embeds)
    torch.testing.assert_close(adaptation.embed_texts(clip, TOKENS), output.text_embeds)


def test_pixels_are_those_of_the_image_processor_of_clip():
    transformers = pytest.importorskip("transformers")
    images = torch.rand(2, 3, 8, 8)
    processor = transformers.CLIPImageProcessorPil(do_resize=False, do_center_crop=False, do_rescale=False)
    wanted = processor(list(images.numpy()), return_tensors="pt").pixel_values
    torch.testing.assert_close(adaptation.clip_pixels(images, 8), wanted)
    assert adaptation.clip_pixels(images[:, :1]).shape == (2, 3, 224, 224)


def any_generator():
    mapping = nn.Linear(5, 16).requires_grad_(False)
    return nn.Sequential(mapping, nn.Unflatten(1, (4, 2, 2)), nn.ConvTranspose2d(4, 3, 3), nn.Sigmoid())


def test_any_generator_follows_the_words_of_a_clip_model(clip):
    source = any_generator()
    wording = adaptation.semantic_variations(clip, TOKENS, steps=20)
    latents = rows(8, 5)
    to_pixels = partial(adaptation.clip_pixels, size=8)
    objective = adaptation.Objective(noise=0.0)
    restyling = adaptation.Restyling(
        source, clip, wording, objective, fisher_latents=latents.split(1), to_pixels=to_pixels
    )
    adapted = adaptation.trainable_copy(source)
    optimizer = torch.optim.Adam(adapted.parameters(), 0.01, betas=(0.0, 0.99))
    losses = []
    for _ in range(30):
        optimizer.zero_grad()
        loss = restyling.loss(adapted, latents)
        loss.backward()
        optimizer.step()
        losses.append(loss.item())
    assert losses[-1] < losses[0] - 0.2
    assert torch.equal(adapted[0].weight, source[0].weight)
    assert restyling.loss(adapted, latents) > restyling.loss_of(adapted(latents), latents)
    assert all(weight.grad is None for weight in source.parameters())


def test_the_noise_before_the_encoder_follows_from_its_generator(clip):
    source = any_generator()
    wording = adaptation.semantic_variations(clip, TOKENS, steps=1)
    adapted = adaptation.trainable_copy(source)

    def loss_with(seed):
        options = {
            "generator": torch.Generator().manual_seed(seed),
            "to_pixels": partial(adaptation.clip_pixels, size=8),
        }
        restyling = adaptation.Restyling(source, clip, wording, adaptation.Objective(elastic=0.0), **options)
        return restyling.loss(adapted, rows(8, 5)).item()

    assert loss_with(1) == loss_with(1) != loss_with(2)


def test_what_would_teach_nothing_is_refused(clip):
    with pytest.raises(ConfigError, match="two that differ"):
        adaptation.semantic_variations(clip, {"input_ids": TOKENS["input_ids"][[0, 0]]})
    with pytest.raises(ConfigError, match="use 2 to 11 variations"):
        adaptation.semantic_variations(clip, TOKENS, count=1)
    with pytest.raises(ConfigError, match="needs fisher_latents"):
        adaptation.Restyling(any_generator(), clip, adaptation.semantic_variations(clip, TOKENS, steps=1))
