"""A generator moves to another style by words alone."""

from dataclasses import replace

import pytest
import torch
from support.restyling import WORDS, Painter, Reader

from elaswave.lab.bench.styles import Objective, Restyling, adapt, find_wording


def draws(seed: int = 0) -> torch.Generator:
    return torch.Generator().manual_seed(seed)


def restyling(objective: Objective) -> Restyling:
    wording = find_wording(Reader(), *WORDS, draws(), count=3, steps=200)
    return Restyling(Painter(), Reader(), wording, objective, draws())


def moved(objective: Objective) -> tuple[float, Painter]:
    """How much nearer images are to the wanted word, and the generator that makes them."""
    source, reader = Painter(), Reader()
    adapted = adapt(restyling(objective), source, 150, draws(1), lr=0.01)
    before, after = reader.texts(WORDS)
    with torch.no_grad():
        latents = source.latents(200, draws(2))
        change = reader.images(adapted(latents)) - reader.images(source(latents))
    return float((change @ (after - before)).mean()), adapted


@pytest.mark.slow
def test_images_move_as_the_words_do_and_springs_hold_the_weights() -> None:
    free = Objective(elastic=0.0)
    towards, adapted = moved(free)
    assert towards > 0.05
    assert torch.equal(adapted.mapping, Painter().mapping)
    _, held = moved(replace(free, elastic=1e6))
    assert held.bias.norm() < 0.5 * adapted.bias.norm()


def test_the_source_is_left_as_it_was() -> None:
    source = Painter()
    adapt(restyling(Objective()), source, 2, draws())
    assert torch.equal(source.weight, Painter().weight)
