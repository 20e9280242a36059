"""The processes of a script's loader end with the loop that needs them: nobody waits for them later."""

import gc
from multiprocessing import active_children

import pytest
import torch
from support.alone import joined
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader

pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
stateful = Lazy("torchdata.stateful_dataloader")
DATA = [(torch.full((2,), float(number)), number % 2) for number in range(24)]


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(DATA)


@pytest.fixture(autouse=True)
def no_collections():
    """Only references count here, as nobody knows when the garbage collector comes."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


LOADERS = {
    "map": lambda: DataLoader(DATA, 4, shuffle=True, num_workers=2),
    "stream": lambda: DataLoader(Stream(), 4, num_workers=2),
    "persistent": lambda: DataLoader(Stream(), 4, num_workers=2, persistent_workers=True),
    "stateful": lambda: stateful.StatefulDataLoader(Stream(), 4, num_workers=2),
}


@pytest.mark.parametrize("kind", LOADERS)
@pytest.mark.parametrize("leaves", [False, True])
def test_loops_and_evaluations_leave_no_process(kind, leaves):
    net = nn.Linear(2, 2)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.01)
    with joined(net, optimizer) as job:
        for _ in range(2):
            for step in job.steps(LOADERS[kind](), steps=4):
                for x, y in step:
                    assert active_children()
                    nn.functional.cross_entropy(net(x), y).backward()
                optimizer.step()
                optimizer.zero_grad()
                if leaves and step.number % 4 == 2:
                    break
            assert active_children() == []
            evaluation = job.share(LOADERS["map"]())
            assert [(evaluation.batch_number, len(y)) for _, y in evaluation] == [*enumerate([4] * 6)]
            assert active_children() == []
