"""A loop of Accelerate trains what it trains with the stock library although batches are repeated, or it is refused.

One process has the batches of two workers here, as the survivor of a failure has.
"""

import gc
import re
import runpy
import sys

import pytest
import torch
from support.lazy import Lazy
from torch.utils.data import DataLoader

from elaswave.errors import ConfigError
from elaswave.integrations.interface import launched
from elaswave.launch.worker.status import this_worker

accelerate, elastic_accelerate = Lazy("accelerate"), Lazy("elaswave.integrations.accelerate")
lightning, elastic_lightning = Lazy("lightning"), Lazy("elaswave.integrations.lightning")

SETUP = """\
import itertools
from tqdm import tqdm
from tqdm.auto import tqdm as auto_tqdm

def endless(loader):
    while True:
        yield from loader

def converted(loader):
    for epoch in itertools.count():
        for batch in loader:
            if isinstance(batch, dict):
                rows = {key: value.cpu() for key, value in batch.items()}
                rows.pop("name")
            else:
                rows = batch.float()
            yield rows

def limited(loader, limit):
    for number, batch in enumerate(loader):
        if number == limit:
            return
        yield batch

def numbered(loader):
    number = 0
    for batch in loader:
        number += 1
        yield batch * number

def remembering(loader):
    seen = []
    for batch in loader:
        seen.append(batch)
        yield batch * len(seen)

def restarting(loader):
    batches = iter(loader)
    while True:
        yield next(batches)

def factors():
    yield from range(1, 100)

def first_of(batches):
    for batch in batches:
        return batch

class Cycle:
    def __init__(self, loader):
        self.batches = endless(loader)
    def __iter__(self):
        return self
    def __next__(self):
        return next(self.batches)

class Countdown:
    left = 100
    def __next__(self):
        self.left -= 1
        return self.left
"""
UNTIL_SIX = "\n    train(x, step)\n    if step == 5:\n        break"
SAFE = {
    "epochs": "for _ in range(3):\n    for step, x in enumerate(tqdm(loader, disable=True)): train(x, step)",
    "a held bar": "bar = auto_tqdm(enumerate(loader))\nfor step, x in bar:" + UNTIL_SIX.replace("5", "2"),
    "an endless generator": "for step, x in enumerate(endless(loader)):" + UNTIL_SIX,
    "a held generator": "batches = enumerate(endless(loader))\nfor step, x in batches:" + UNTIL_SIX,
    "a generator that converts": "for step, x in enumerate(converted(loader)):" + UNTIL_SIX,
    "a generator expression": "for step, x in enumerate(2 * x for _ in range(2) for x in loader): train(x, step)",
    "map": "for step, x in enumerate(map(abs, loader)): train(x, step)",
    "chain": "for step, x in enumerate(itertools.chain.from_iterable([loader] * 3)):\n    train(x, step); collect()",
    "a loop for each batch": "it = iter(loader)\nfor step in range(3):\n  for x in it:\n    train(x, step)\n    break",
    "an idle iterator": "others = factors(); next(others)\nfor x in loader: train(x, sum(iter([1, 2])))",
    "an iterator of the script": "rest = Countdown()\nfor x in loader: train(x, 1); next(rest)\nassert rest.left == 96",
}
UNSAFE = {
    "range": ("batches = endless(loader)\nfor step in range(6):\n    train(next(batches), 1)  # here", "next()"),
    "while": ("it = iter(loader); step = 0\nwhile step < 4:\n    train(next(it), 1); step += 1  # here", "next()"),
    "a class": ("for x in Cycle(loader): train(x, 1)", "next()"),
    "a helper": ("batches = iter(loader)\nfor _ in range(3): train(first_of(batches), 1)", "outside of the `for`"),
    "a break": ("batches = iter(loader)\nfor x in batches: break  # here\ntrain(x, 1)", "outside of the `for`"),
    "next after for": ("it = iter(loader)\nfor x in it:\n    train(x, 1); train(next(it), 1)  # here", "next()"),
    "zip": ("for step, x in zip(range(3), loader): train(x, step)  # here", "`zip`"),
    "zip in a bar": ("for x, _ in tqdm(zip(loader, range(3))): train(x, 1)  # here", "`zip`"),
    "islice": ("for x in itertools.islice(endless(loader), 6): train(x, 1)  # here", "`islice`"),
    "islice later": (
        "for n in (0, 2):\n  for x in itertools.islice(loader, n) if n else loader: train(x, 1)",
        "islice",
    ),
    "cycle": ("for x in itertools.cycle(loader): train(x, 1)  # here", "`cycle`"),
    "tee": ("for x in itertools.tee(loader)[0]: train(x, 1)  # here", "tee"),
    "a callable": ("for x in iter(iter(loader).__next__, None): train(x, 1)  # here", "callable_iterator"),
    "map of two": ("for x in map(pow, loader, range(3)): train(x, 1)  # here", "`map`"),
    "a held source": ("batches = iter(loader)\nfor n, x in enumerate(batches): train(x, n)  # here", "held elsewhere"),
    "a comprehension": ("[train(x, 1) for x in loader]  # here", "comprehension"),
    "a generator that ends": ("for x in limited(loader, 2): train(x, 1)", "limited(), and it may end its loop"),
    "a generator that counts": ("for x in numbered(loader): train(x, 1)", "carries `number`"),
    "a generator that collects": ("for x in remembering(loader): train(x, 1)", "carries `seen`"),
    "a generator with next": ("for x in restarting(loader): train(x, 1)", "restarting()"),
    "a count in the body": ("steps = itertools.count()\nfor x in loader: train(x, next(steps))  # here", "'steps, at"),
    "a generator in the body": (
        "rates = {'a': factors()}\nfor x in loader: train(x, 1); next(rates['a'])",
        "rates['a']",
    ),
    "a second loader": ("other = iter(DataLoader(range(99)))\nfor x in loader: train(x, next(other))", "'other, at"),
}


@pytest.fixture(autouse=True)
def _new_worker(monkeypatch):
    for name, value in {"steps_trained": 0, "has_resumed": None, "has_joined_late": False}.items():
        monkeypatch.setattr(this_worker, name, value)


def run(accelerator, batch_size, loop, path, prepare=lambda: None):
    """The weights after a loop that calls `train` for each batch."""
    model = torch.nn.Linear(1, 1)
    torch.nn.init.ones_(model.weight)
    torch.nn.init.ones_(model.bias)
    loader = DataLoader(torch.arange(8.0)[:, None] / 8, batch_size)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 1e-3), loader)
    prepare()

    def train(batch, step):
        accelerator.backward(model(batch).square().mean() * (1 + step))
        optimizer.step()
        optimizer.zero_grad()

    path.write_text(f"{SETUP}{loop}\n")
    names = {"loader": loader, "train": train, "DataLoader": DataLoader, "collect": lambda: gc.collect(0)}
    runpy.run_path(str(path), names, "__main__")
    accelerator.end_training()
    return torch.cat([model.weight.flatten(), model.bias]).detach()


@pytest.fixture
def two_workers(monkeypatch):
    def make():
        monkeypatch.setenv("ELASWAVE_WORKERS", "2")
        return elastic_accelerate.Accelerator(cpu=True)

    return make


@pytest.mark.parametrize("form", SAFE)
def test_a_safe_loop_trains_what_stock_trains(form, two_workers, tmp_path):
    expected = run(accelerate.Accelerator(cpu=True), 2, SAFE[form], tmp_path / "script.py")
    torch.testing.assert_close(run(two_workers(), 1, SAFE[form], tmp_path / "script.py"), expected)


@pytest.mark.parametrize("form", UNSAFE)
def test_any_other_loop_is_refused_with_its_line(form, two_workers, tmp_path, monkeypatch):
    loop, cause = UNSAFE[form]
    accelerator = two_workers()
    with pytest.raises(ConfigError, match=re.escape(cause)) as refusal:
        run(accelerator, 1, loop, tmp_path / "script.py")
    monkeypatch.setattr(sys, "last_exc", refusal.value, raising=False)  # as when it has ended the script
    accelerator.end_training()
    marked = [number for number, line in enumerate(f"{SETUP}{loop}".splitlines(), 1) if line.endswith("# here")]
    assert f"at script.py:{marked[0] if marked else ''}" in str(refusal.value)


@pytest.mark.parametrize("form", ["zip", "a count in the body"])
def test_so_it_is_in_a_resumed_run(form, two_workers, tmp_path, monkeypatch):
    accelerator = two_workers()

    def resume():
        accelerator.save_state(tmp_path / "state")
        accelerator.load_state(tmp_path / "state")

    loop, cause = UNSAFE[form]
    with pytest.raises(ConfigError, match=re.escape(cause)) as refusal:
        run(accelerator, 1, loop.replace("range(3)", "range(4)"), tmp_path / "script.py", resume)
    monkeypatch.setattr(sys, "last_exc", refusal.value, raising=False)
    accelerator.end_training()


def test_fabric_passes_its_batches_on_and_refuses_the_same_loops(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    fabric = lightning.Fabric(accelerator="cpu", strategy=elastic_lightning.FabricStrategy())
    model = torch.nn.Linear(1, 1)
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters()))
    loader = fabric.setup_dataloaders(DataLoader(torch.ones(8, 1)))
    numbers = []
    for number, batch in enumerate(loader):
        fabric.backward(model(batch).sum())
        optimizer.step()
        numbers.append(number)
    assert numbers == [0, 1, 2, 3]
    batches = iter(loader)
    with pytest.raises(ConfigError, match=r"at test_loop_forms\.py.*next\(\)") as refusal:
        fabric.backward(model(next(batches)).sum())
    monkeypatch.setattr(sys, "last_exc", refusal.value, raising=False)
    launched.release_job(fabric.strategy.job)
