"""A generator moves to another style by words alone."""

from dataclasses import replace

import pytest
import torch
from support.models.restyling import TOKENS, Painter, Reader

from elaswave.continual.generator import Objective, Restyling, semantic_variations, trainable_copy


def draws(seed: int = 0) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def adapt(source: Painter, objective: Objective, steps: int) -> Painter:
    wording = semantic_variations(Reader(), TOKENS, count=3, steps=200, generator=draws())
    restyling = Restyling(source, Reader(), wording, objective, fisher_latents=source.latents(50, draws()).split(1))
    adapted = trainable_copy(source, draws(1))
    optimizer = torch.optim.Adam([weight for weight in adapted.parameters() if weight.requires_grad], 0.01)
    for step in range(steps):
        optimizer.zero_grad()
        restyling.loss(adapted, source.latents(32, draws(step))).backward()
        optimizer.step()
    return adapted


def moved(objective: Objective) -> tuple[float, Painter]:
    """How much nearer images are to the wanted word, and the generator that makes them."""
    source, reader = Painter(), Reader()
    adapted = adapt(source, objective, 150)
    before, after = reader.get_text_features(**TOKENS)
    with torch.no_grad():
        latents = source.latents(200, draws(2))
        change = reader.get_image_features(adapted(latents)) - reader.get_image_features(source(latents))
    return float((change @ (after - before)).mean()), adapted


@pytest.mark.slow
def test_images_move_as_the_words_do_and_ewc_holds_the_weights() -> None:
    free = Objective(elastic=0.0)
    towards, adapted = moved(free)
    assert towards > 0.02, "five seeds give 0.04 to 0.11, and at most 0.003 if the weights are held"
    assert torch.equal(adapted.mapping, Painter().mapping)
    _, held = moved(replace(free, elastic=1e6))
    assert held.bias.norm() < 0.5 * adapted.bias.norm()


def test_the_source_is_left_as_it_was() -> None:
    source = Painter()
    assert not torch.equal(adapt(source, Objective(), 2).weight, source.weight)
    assert torch.equal(source.weight, Painter().weight)
