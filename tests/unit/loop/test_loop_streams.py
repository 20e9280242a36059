"""Streams are read on from a state with the same bits, and by each worker only where its batches are from."""

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, get_worker_info

import elaswave
from elaswave.errors import ConfigError
from elaswave.script.data.batches import Batches
from elaswave.script.data.streams import ShardedStream, WholeStream

datasets, distributed = Lazy("datasets"), Lazy("datasets.distributed")
stateful = Lazy("torchdata.stateful_dataloader")
pytestmark = pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")


class Numbers(IterableDataset):
    """Knows where it is; loader processes share it out."""

    def __init__(self):
        self.at = 0

    def __iter__(self):
        info = get_worker_info()
        part, parts = (info.id, info.num_workers) if info else (0, 1)
        while self.at < 30:
            self.at += 1
            if self.at % parts == part:
                yield self.at, torch.rand(())
        self.at = 0

    def state_dict(self):
        return {"at": self.at, "more": torch.tensor([self.at])}

    def load_state_dict(self, state):
        assert int(state["more"]) == state["at"]
        self.at = state["at"]


class Plain(IterableDataset):
    def __iter__(self):
        return ((number, torch.rand(())) for number in range(30))


def rows(shards=4, size=50):
    return datasets.Dataset.from_dict({"a": list(range(size))}).to_iterable_dataset(num_shards=shards)


def noisy(row):
    return {"b": row["a"] + torch.rand(()).item()}


def many_noisy(found):
    return {"b": [one + torch.rand(()).item() for one in found["a"]]}


def ahead(place):
    return ((place[0], number) for number in range(place[1] + 1, 10**6))


@pytest.mark.parametrize(
    ("make", "kind", "told"),
    [
        (lambda processes: stateful.StatefulDataLoader(Numbers(), 4, num_workers=processes), WholeStream, True),
        (lambda processes: stateful.StatefulDataLoader(Plain(), 4, num_workers=processes), WholeStream, True),
        (lambda processes: DataLoader(rows().map(noisy), 4, num_workers=processes), ShardedStream, True),
        (
            lambda processes: DataLoader(rows().map(many_noisy, batched=True, batch_size=3), 4, num_workers=processes),
            ShardedStream,
            False,
        ),
        (lambda processes: DataLoader(rows().shuffle(1, buffer_size=9), 4, num_workers=processes), WholeStream, False),
    ],
)
@pytest.mark.parametrize("processes", [0, 2])
def test_a_stream_is_read_on_from_what_others_have_told(make, kind, told, processes):
    first = Batches(make(processes), 7, ahead, 4)
    assert isinstance(first.stream, kind)
    expected = []
    for number in range(36):
        expected.append(first.get((0, number)))
        first.stream.learn([first.stream.report()])
    assert bool(first.stream.bookmarks) == told
    known = first.stream.bookmarks
    first.close()
    later = Batches(make(processes), 7, ahead, 4)
    later.resume({"stream": known})
    for number in range(34, 36):
        found, same = (torch.utils._pytree.tree_leaves(one) for one in (later.get((0, number)), expected[number]))
        assert all(map(torch.equal, found, same))
    later.close()


def test_a_run_of_an_older_version_goes_on_with_its_order():
    batches = Batches(DataLoader(rows(), 4), 7, ahead, 4)
    batches.resume({})
    assert [batches.get((0, number))["a"][0].item() for number in range(3)] == [0, 4, 8]


def test_a_worker_reads_only_the_shards_that_its_batches_are_from():
    seen = []
    loader = DataLoader(rows().map(lambda row: seen.append(row["a"]) or row), 4)
    mine = Batches(loader, 7, lambda place: iter(()), 4)
    assert [mine.get((0, number))["a"][0].item() for number in (1, 3, 5, 7)] == [13, 38, 17, 42]
    assert set(seen) == {*range(13, 21), *range(38, 46)}


def test_shards_without_samples_are_passed_over():
    loader = DataLoader(rows().filter(lambda row: row["a"] < 20), 4)
    found = Batches(loader, 7, ahead, 4)
    assert {row for number in range(16) for row in found.get((0, number))["a"].tolist()} == set(range(20))
    nothing = Batches(DataLoader(rows().filter(lambda row: False), 4), 7, ahead, 4)
    with pytest.raises(ConfigError, match="has no batches"):
        nothing.get((0, 0))


def test_a_stream_that_is_split_by_rank_is_refused():
    with pytest.raises(ConfigError, match="leave split_dataset_by_node out"):
        Batches(DataLoader(distributed.split_dataset_by_node(rows(), 0, 2), 4), 7, ahead)


def test_loader_processes_that_would_split_a_stream_again_are_refused(monkeypatch):
    """As if torch had renamed the private variable by which `datasets` knows them."""
    monkeypatch.setattr("elaswave.script.data.streams.get_worker_info", lambda: "process 1 of 2")
    with pytest.raises(ConfigError, match="set num_workers=0"):
        Batches(DataLoader(rows(), 4), 7, ahead, 4).get((0, 0))


def train(loader, state=None, stop=None, **length):
    """Weights after a training, and the script's own checkpoint of the step at which it stops."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    optimizer, saved = torch.optim.Adam(net.parameters(), lr=0.1), None
    if state is not None:
        net.load_state_dict(state["net"])
        optimizer.load_state_dict(state["optimizer"])
        loader.load_state_dict(state["loader"])
    with elaswave.join(elaswave.load_config(None, ["--run.progress=false"])) as job:
        job.keep(net, optimizer)
        for step in job.steps(loader, batches_per_step=2, **length):
            for x in step:
                (net(x[0].float().unsqueeze(1) / 30) - x[1]).square().mean().backward()
            optimizer.step()
            if step.number == stop:
                states = {"net": net.state_dict(), "optimizer": optimizer.state_dict(), "loader": loader.state_dict()}
                saved = torch.utils._pytree.tree_map(lambda one: one.clone() if hasattr(one, "clone") else one, states)
    return torch.cat([one.detach().flatten() for one in net.parameters()]), saved


@pytest.mark.parametrize("processes", [0, 2])
@pytest.mark.parametrize(("data", "length"), [(list(Plain()), {"epochs": 2}), (Numbers(), {"steps": 12})])
def test_a_script_goes_on_from_the_state_of_its_loader(data, length, processes):
    def loader():
        shuffle = True if isinstance(data, list) else None
        return stateful.StatefulDataLoader(data, 4, shuffle=shuffle, num_workers=processes)

    whole, saved = train(loader(), stop=6, **length)
    assert torch.equal(train(loader(), saved, **length)[0], whole)


def test_the_state_of_a_loader_without_a_job_is_refused():
    loader = stateful.StatefulDataLoader(list(range(8)), 2)
    next(iter(loader))
    with pytest.raises(ConfigError, match=r"give the number of steps done: job.steps\(after=...\)"):
        train(stateful.StatefulDataLoader(list(range(8)), 2), {"loader": loader.state_dict()} | plain())


def plain():
    net = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    return {"net": net.state_dict(), "optimizer": torch.optim.Adam(net.parameters(), lr=0.1).state_dict()}
