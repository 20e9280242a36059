"""Streams are read on from a state with the same bits, and by each worker only where its batches are from."""

import pickle
from contextlib import nullcontext
from functools import partial
from itertools import accumulate, chain, pairwise, zip_longest

import numpy as np
import pytest
import torch
from support.alone import joined
from support.combinations import slow
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, default_collate, get_worker_info

from elaswave.errors import ConfigError, NotElastic
from elaswave.script.data.batches import Batches, SeededBatches
from elaswave.script.data.interleaved import ProcessReader
from elaswave.script.data.sharded_stream import ShardedStream
from elaswave.script.data.whole_stream import WholeStream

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


def even():
    return rows(size=52)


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
        (lambda processes: DataLoader(even().map(noisy), 4, num_workers=processes), ShardedStream, True),
        (
            lambda processes: DataLoader(even().map(many_noisy, batched=True, batch_size=3), 4, num_workers=processes),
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
        assert all(map(torch.equal, found, same, strict=True))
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
    monkeypatch.setattr("elaswave.script.data.sharded_stream.get_worker_info", lambda: "process 1 of 2")
    with pytest.raises(ConfigError, match="set num_workers=0"):
        Batches(DataLoader(rows(), 4), 7, ahead, 4).get((0, 0))


def in_files(*sizes):
    """A stream whose files have so many rows, numbered throughout."""
    files = [range(start, stop) for start, stop in pairwise([0, *accumulate(sizes)])]
    return datasets.IterableDataset.from_generator(read_files, gen_kwargs={"files": files})


def read_files(files):
    for numbers in files:
        yield from ({"a": number} for number in numbers)


def read_as_framework(loader, numbers, bookmarks=None, **options):
    """Some batches as lists, and the bookmarks after them, with one batch in a step."""
    batches = Batches(loader, 7, ahead, keeps_loader_order=True, **options)
    batches.resume({"stream": bookmarks})
    read = []
    for number in numbers:
        batches.stream.begin_step((0, number))
        read.append({name: column.tolist() for name, column in batches.get((0, number)).items()})
        batches.stream.learn([batches.stream.report()])
    batches.close()
    return read, batches.stream.bookmarks


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize(
    ("sizes", "processes", "drop_last"),
    [
        ((41, 5, 6), 0, False),
        ((41, 5, 0, 6, 30), 2, False),
        ((9, 30), 0, True),
        slow((9, 60), 3, True),
        slow((31, 4), 2, False),
    ],
)
def test_a_framework_gets_the_batches_of_its_loader_also_from_any_bookmark(sizes, processes, drop_last):
    loader = DataLoader(in_files(*sizes), 2, num_workers=processes, drop_last=drop_last)
    expected = []
    for epoch in range(3):
        loader.dataset.set_epoch(epoch)
        expected += [{"a": batch["a"].tolist()} for batch in loader]
    read, bookmarks = [], []
    for start in range(0, len(expected), 11):
        more, bookmarks = read_as_framework(loader, range(start, start + 11), bookmarks)
        read += more
    assert read[: len(expected)] == expected


@pytest.mark.filterwarnings("ignore:This DataLoader will create")
@pytest.mark.parametrize(
    ("sizes", "processes", "is_shuffled"),
    [((41, 5, 6, 20), 0, False), ((12,) * 6, 0, True), ((20,) * 6, 2, False), slow((12,) * 6, 2, True)],
)
def test_each_rank_gets_the_batches_of_accelerates_loader_also_from_any_bookmark(sizes, processes, is_shuffled):
    from accelerate.data_loader import prepare_data_loader

    from elaswave.integrations.interface.data_parallel import streams_of_ranks

    stream = in_files(*sizes)
    if is_shuffled:
        stream = stream.shuffle(seed=1, buffer_size=5, max_buffer_input_shards=1)
    loader = DataLoader(stream, 2, num_workers=processes)
    of_ranks = [prepare_data_loader(loader, num_processes=3, process_index=rank) for rank in range(3)]
    in_turns = chain.from_iterable(batches for _ in range(2) for batches in zip_longest(*of_ranks))
    expected = [{"a": batch["a"].tolist()} for batch in in_turns if batch]
    streams = streams_of_ranks(loader, 3)
    read, bookmarks = [], []
    for start in range(0, len(expected), 29):
        more, bookmarks = read_as_framework(
            loader, range(start, start + 29), bookmarks, streams_of_ranks=lambda _: streams
        )
        read += more
    assert read[: len(expected)] == expected


class Noise:
    def __init__(self):
        self.generator = np.random.default_rng(0)  # torch can't send its own kind to a loader's process

    def __call__(self, rows):
        return default_collate(rows) | {"c": self.generator.random(2)}


def noted(path, row):
    with path.open("a") as file:
        file.write(".")
    return row


@pytest.mark.parametrize(("processes", "is_batched"), [(0, False), (0, True), (2, False), slow(2, True)])
def test_a_framework_resumes_near_its_place_with_the_same_draws(processes, is_batched, tmp_path):
    def loader():
        stream = in_files(200, 20, 200).map(partial(noted, tmp_path / "read"))
        stream = stream.map(many_noisy, batched=True, batch_size=3) if is_batched else stream.map(noisy)
        return DataLoader(stream, 2, num_workers=processes, collate_fn=Noise())

    _, bookmarks = read_as_framework(loader(), range(390))
    expected, _ = read_as_framework(loader(), range(390, 430))
    (tmp_path / "read").unlink()
    assert read_as_framework(loader(), range(390, 430), bookmarks)[0] == expected
    rows_read = len((tmp_path / "read").read_text())
    assert rows_read < (420 + 80 if is_batched else 80 + 70), "a batched function that draws needs its whole pass"


def test_the_batches_before_a_resumed_step_are_not_kept():
    batches = Batches(DataLoader(Plain(), 2), 7, ahead, 4)
    batches.stream.begin_step((0, 100))
    expected = batches.get((0, 102))[0].tolist()
    assert len(batches.stream._batches) == 3
    assert batches.get((0, 102 - 15))[0].tolist() == expected


def test_a_framework_that_has_begun_with_lanes_goes_on_in_its_loaders_order():
    loader = DataLoader(in_files(8, 2), 2)
    batches = Batches(loader, 7, ahead, 2, keeps_loader_order=True)
    batches.resume({"stream": {}})
    batches.reseed(8)
    assert [batches.get((0, number))["a"][0].item() for number in range(4)] == [0, 2, 4, 6]


@pytest.mark.parametrize(
    ("sizes", "steps", "is_refused"),
    [
        ((60, 6), 8, True),
        ((60, 0), 3, True),
        ((8, 8, 8), 8, True),
        ((8, 8, 8), 4, False),
        ((60, 6), 3, False),
        ((8, 8), 20, False),
        ((8, 9), 7, False),
        ((9,), 20, False),
    ],
)
def test_lanes_that_would_repeat_samples_before_others_have_ended_are_refused(sizes, steps, is_refused):
    net = nn.Linear(1, 1)
    with pytest.raises(NotElastic, match="has started over") if is_refused else nullcontext(), joined(net) as job:
        for step in job.steps(DataLoader(in_files(*sizes), 2), batches_per_step=2, steps=steps):
            for batch in step:
                net(batch["a"].float()[:, None]).mean().backward()


def train(loader, state=None, stop=None, **length):
    """Weights after a training, and the script's own checkpoint of the step at which it stops."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(1, 4), nn.Dropout(0.2), nn.Linear(4, 1))
    optimizer, saved = torch.optim.Adam(net.parameters(), lr=0.1), None
    if state is not None:
        net.load_state_dict(state["net"])
        optimizer.load_state_dict(state["optimizer"])
        loader.load_state_dict(state["loader"])
    with joined(net, optimizer) as job:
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


def test_readers_reach_a_loaders_process_that_is_no_fork_without_their_process_group():
    def as_rank(_):  # can't be pickled
        return nullcontext()

    indexed = SeededBatches(DataLoader(range(8), 2), 0, as_rank)
    assert pickle.loads(pickle.dumps(indexed)).__getitems__([(0, 1), 2, 3]).tolist() == [2, 3]
    streamed = ProcessReader(DataLoader(rows(), 2), 0, [rows()], as_rank)
    streamed.bookmarks = {}
    (batch,), *_ = pickle.loads(pickle.dumps(streamed)).__getitems__([(0, 0)])
    assert batch["a"].tolist() == [0, 1]
