"""The loaders of torchtitan's ranks are one stream: no sample is lost or read twice, whoever reads which batch."""

import json
import pickle
import random
from itertools import count

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from torch.utils.data import IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from elaswave.errors import ConfigError
from elaswave.integrations.torchtitan import data
from elaswave.integrations.torchtitan.data import RankStream
from elaswave.script.data.streams import REPORT_EVERY

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning")  # torchdata calls what torch has deprecated


class Samples(IterableDataset):
    """Those of one rank are their numbers in the whole stream."""

    num_read = 0

    def __init__(self, rank, ranks):
        self.next, self.ranks = rank, ranks

    def __iter__(self):
        for _ in count():
            Samples.num_read += 1
            self.next += self.ranks
            yield self.next - self.ranks

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


class Loader(StatefulDataLoader):
    """With the state that torchtitan's has."""

    def __init__(self, rank, ranks):
        super().__init__(Samples(rank, ranks), batch_size=None)
        self.key = f"dp_rank_{rank}"

    def state_dict(self):
        return {self.key: pickle.dumps(super().state_dict())}


def take_step(workers, numbers):
    for worker in workers:
        worker.begin_step((0, numbers[0]))
    assert [workers[index % len(workers)].get((0, number)) for index, number in enumerate(numbers)] == [*numbers]
    reports = json.loads(json.dumps([worker.report() for worker in workers]))
    for worker in workers:
        worker.learn(reports)


def joined(workers, num_loaders):
    worker = RankStream(Loader, num_loaders)
    worker.resume(dict(workers[0].bookmarks))
    return worker


@settings(max_examples=15)
@given(st.integers(1, 4), st.integers(1, 5), st.lists(st.sampled_from("...-+rc"), min_size=30, max_size=30))
def test_workers_fail_join_repeat_steps_and_resume(num_loaders, per_step, events):
    workers = [RankStream(Loader, num_loaders) for _ in range(2)]
    for step, event in enumerate(events):
        numbers = range(step * per_step, (step + 1) * per_step)
        if event == "r":
            take_step(workers, numbers)
            workers = [joined(workers, num_loaders)]
        elif event == "c":
            stored = workers[-1].stored(range(num_loaders), numbers[0])
            workers = [RankStream(Loader, num_loaders)]
            workers[0].start_at(numbers[0], stored)
        elif event in "+-":
            workers = [*workers[event == "-" :], joined(workers, num_loaders)][: len(workers) + (event == "+")]
        take_step(workers, numbers)


def test_a_worker_reads_only_its_batches_and_a_new_one_only_the_last_few():
    workers = [RankStream(Loader, 4) for _ in range(2)]
    Samples.num_read = 0
    for step in range(50):
        take_step(workers, range(4 * step, 4 * step + 4))
    assert Samples.num_read == 200
    take_step([joined(workers, 4)], range(200, 204))
    assert Samples.num_read <= 200 + 4 * (REPORT_EVERY + 1)


@pytest.mark.parametrize("fails_at", [None, REPORT_EVERY + 2])
def test_states_that_are_larger_than_a_report_are_shared_in_pieces(fails_at, monkeypatch):
    buffer = random.Random(0).randbytes(3000).hex()
    monkeypatch.setattr(Samples, "state_dict", lambda self: {"next": self.next, "buffer": buffer})
    monkeypatch.setattr(data, "REPORT_BYTES_MAX", 1000)
    workers = [RankStream(Loader, 4) for _ in range(2)]
    for step in range(100):
        if step == fails_at:
            workers = [joined(workers, 4), workers[1]]
        take_step(workers, range(4 * step, 4 * step + 4))
        assert len(json.dumps(workers[0].report())) < 1100
        assert workers[0].bookmarks == workers[1].bookmarks
    Samples.num_read = 0
    take_step([joined(workers, 4)], range(400, 404))
    assert Samples.num_read <= 4 * 30


def test_states_that_no_new_worker_could_receive_are_reported_once(monkeypatch, capsys):
    monkeypatch.setattr(data, "REPORT_BYTES_MAX", 1)
    monkeypatch.setattr(data, "SHARED_BYTES_MAX", 1)
    workers = [RankStream(Loader, 1)]
    for step in range(30):
        take_step(workers, [step])
    assert capsys.readouterr().err.count("is not shared") == 1
    take_step([joined(workers, 1)], [30])


def test_a_worker_without_data_gets_the_first_batch_and_the_stream_stays_where_it_is():
    stream = RankStream(Loader, 2)
    assert [stream.get((0, 0)), stream.any_batch(), stream.get((0, 2))] == [0, 0, 2]
    with pytest.raises(ConfigError, match="has no batch"):
        RankStream(lambda *_: [], 2).any_batch()
