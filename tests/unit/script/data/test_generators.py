"""A batch draws the same numbers whoever has it, and other numbers than the next, wherever the generator is kept."""

import random
import sys
from dataclasses import dataclass
from functools import partial
from types import ModuleType

import numpy as np
import pytest
import torch
from support.alone import joined
from support.lazy import Lazy
from torch import nn
from torch.utils.data import ConcatDataset, DataLoader, Dataset, Subset, default_collate

from elaswave.script.data.batches import Batches
from elaswave.state.generator_search import reachable

datasets = Lazy("datasets")
SIZE = 12
UTILS = ModuleType("utils")


class Samples(Dataset):
    def __init__(self, draw, size=SIZE):
        self.transforms, self.size = [{"noise": draw}], size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        return float(self.transforms[0]["noise"]())


@dataclass(slots=True)
class Slotted:
    generator: np.random.Generator

    def __call__(self):
        return self.generator.random()


class MadeLate:
    """As the collators of transformers with a seed."""

    generator = None

    def __call__(self, rows=()):
        self.generator = self.generator or random.Random(1)
        return torch.tensor([self.generator.random() for _ in rows or [0]])


class OfClass:
    generator = random.Random()

    def __call__(self):
        return OfClass.generator.random()


def in_closure():
    generator = torch.Generator().manual_seed(1)
    return lambda: torch.rand((), generator=generator)


def in_module():
    UTILS.generator = np.random.default_rng(1)
    return lambda: UTILS.generator.random()


def collate(rows, generator):
    return default_collate(rows) + generator.random()


LOADERS = {
    "method": lambda: DataLoader(Samples(random.Random(1).random), 3),
    "without a seed": lambda: DataLoader(Samples(np.random.default_rng().random), 3),
    "RandomState": lambda: DataLoader(Samples(np.random.RandomState(1).rand), 3),
    "RandomState of PCG": lambda: DataLoader(Samples(np.random.RandomState(np.random.PCG64(1)).rand), 3),
    "slot": lambda: DataLoader(Samples(Slotted(np.random.default_rng(1))), 3),
    "closure": lambda: DataLoader(Samples(in_closure()), 3),
    "default": lambda: DataLoader(Samples(lambda generator=random.Random(1): generator.random()), 3),
    "class": lambda: DataLoader(Samples(OfClass()), 3),
    "module": lambda: DataLoader(Samples(in_module()), 3),
    "made late": lambda: DataLoader(Samples(MadeLate()), 3),
    "Subset": lambda: DataLoader(Subset(Samples(in_closure()), range(SIZE)), 3),
    "ConcatDataset": lambda: DataLoader(
        Subset(ConcatDataset([Samples(random.Random(n).random, 1) for n in range(300)]), [299, 0, 298] * 4), 3
    ),
    "collate_fn": lambda: DataLoader(Samples(float), 3, collate_fn=partial(collate, generator=random.Random(1))),
    "collate_fn, made late": lambda: DataLoader(Samples(float), 3, collate_fn=MadeLate()),
    "loader processes": lambda: DataLoader(Samples(in_closure()), 3, num_workers=1, multiprocessing_context="fork"),
    "stream": lambda: DataLoader(
        datasets.Dataset.from_dict({"a": range(SIZE)}).to_iterable_dataset(2).map(partial(_noisy, random.Random(1))),
        3,
        collate_fn=lambda rows: torch.tensor([row["a"] for row in rows]),
    ),
}


def _noisy(generator, row):
    return {"a": generator.random()}


def loaded(loader, numbers):
    batches = Batches(loader, 7, lambda place: iter(()), 2)
    try:
        return {number: tuple(batches.get((0, number)).tolist()) for number in numbers}
    finally:
        batches.close()


@pytest.mark.parametrize("name", LOADERS)
def test_a_batch_is_loaded_alike_whatever_was_loaded_before(name):
    expected = loaded(LOADERS[name](), range(4))
    assert loaded(LOADERS[name](), [3, 1]) == {3: expected[3], 1: expected[1]}
    assert len(set(expected.values())) == 4


@pytest.mark.parametrize("is_imported", [False, True])
def test_a_generator_behind_a_lazy_import_is_seeded_from_its_first_use(is_imported, tmp_path, monkeypatch):
    (tmp_path / "lazy_noise.py").write_text("import random\ngenerator = random.Random(1)")
    monkeypatch.syspath_prepend(tmp_path)
    text = "lazy from lazy_noise import generator\ndef collate(rows): return rows[0] and generator.random()"

    def loader():
        sys.modules.pop("lazy_noise", None)
        exec(compile("import lazy_noise as _\n" * is_imported + text, __file__, "exec"), script := {})
        return DataLoader(range(SIZE), 3, collate_fn=lambda rows: torch.tensor([script["collate"](rows)]))

    expected = loaded(loader(), range(4))
    assert loaded(loader(), [0, 3, 1]) == {number: expected[number] for number in (0, 3, 1)}
    del sys.modules["lazy_noise"]


def test_generators_differ_from_each_other_unless_the_script_has_seeded_them_alike():
    def pair(first, second):
        generators = random.Random(first), random.Random(second)
        return DataLoader(Samples(lambda: generators[0].random() - generators[1].random()), 3)

    assert not any(loaded(pair(1, 1), [2])[2])
    assert all(loaded(pair(1, 2), [2])[2])


def test_batches_leave_no_trace_in_what_the_script_draws_between_the_steps():
    generator, model, within, between = np.random.default_rng(3), nn.Linear(1, 1), [], []
    loader = DataLoader(Samples(generator.random), 3)
    with joined(model) as job:
        for step in job.steps(loader, batches_per_step=2):
            within.extend(generator.random() for _ in step)
            within.extend(generator.random() for _ in job.share(loader))
            between.append(generator.random())
    assert between == np.random.default_rng(3).random(2).tolist()
    assert len({*within, *between}) == len(within) + 2


@pytest.mark.parametrize(
    ("make", "draw"),
    [
        (lambda seed: torch.Generator().manual_seed(seed), lambda noise: torch.rand((), generator=noise).item()),
        *(
            (make, lambda noise: noise.random())
            for make in (random.Random, np.random.default_rng, np.random.RandomState)
        ),
    ],
    ids=["torch", "Python", "numpy", "RandomState"],
)
def test_the_seed_of_an_own_generator_decides_its_numbers(make, draw):
    def drawn(seed):
        torch.manual_seed(0)
        noise, _unseeded = make(seed), (np.random.default_rng(), np.random.RandomState(), random.Random())
        with joined(nn.Linear(1, 1)) as job:
            return [draw(noise) for step in job.steps(DataLoader(range(2))) for _ in step]

    assert drawn(1) == drawn(1)
    assert not {*drawn(1)} & {*drawn(2)}


def test_the_search_runs_no_code_of_the_script_and_passes_over_long_lists_of_samples():
    class Guarded:
        def __getattribute__(self, name):
            raise AssertionError(name)

    last = [[number] for number in range(100_000)] + [random.Random()]
    roots = {"proxy": Guarded(), "samples": last, "system": random.SystemRandom(), "sys": sys}
    assert not [path for path, _ in reachable(roots)]
