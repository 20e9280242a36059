"""Each rank's own loader gives the same batches in whichever worker, which reads no more of it than it needs."""

import copy
import itertools
from contextlib import contextmanager
from types import SimpleNamespace

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

from elaswave.errors import NotElastic
from elaswave.integrations.ranks.rank_data import RankData
from elaswave.integrations.ranks.rank_loaders import InterleavedRanks, compared
from elaswave.script.data import own_iteration
from elaswave.script.data.batches import Batches

RANKS = 3
seen = SimpleNamespace(rank=None, rows=[])


@contextmanager
def as_rank(rank):
    before, seen.rank = seen.rank, rank
    yield
    seen.rank = before


def loaders_of(make, own_rank=0, limit=None, **more):
    with as_rank(own_rank):
        own = make()
    options = {"as_rank": as_rank, "set_epoch": lambda *_: None, "length": None, **more}
    data = compared(RankData(ranks=RANKS, own_loader=own, own_rank=own_rank, make=make, **options))
    seen.rows = []
    return InterleavedRanks(data, 7, lambda _: iter(()), RANKS, limit), own


def take(loaders, step, rank):
    loaders.size(0, range(step * RANKS, (step + 1) * RANKS))
    loaders.begin_step((0, step * RANKS))
    return loaders.get((0, step * RANKS + rank))


class Rows:
    def __len__(self):
        return 3000

    def __getitem__(self, row):
        seen.rows.append(row)
        return row


class Strided:
    def __init__(self, rows=30):
        self.rows = rows
        self.offset = 0

    def __iter__(self):
        return (Rows()[row] + self.offset for row in range(seen.rank, self.rows, RANKS))


class Resumable(IterableDataset):
    done = 0

    def __iter__(self):
        while True:
            self.done += 1
            yield Rows()[(self.done - 1) * RANKS + seen.rank]

    def state_dict(self):
        return {"done": self.done}

    def load_state_dict(self, state):
        self.done = state["done"]


def test_a_healthy_worker_reads_each_batch_of_its_own_rank_once_and_finds_the_epochs_end():
    loaders, _ = loaders_of(Strided, own_rank=1)
    assert [take(loaders, step, 1) for step in range(10)] == seen.rows == [*range(1, 30, RANKS)]
    assert loaders.size(0, range(27, 30)) == 30


def test_a_loader_with_indices_is_taken_over_without_its_earlier_batches():
    loaders, _ = loaders_of(lambda: DataLoader(Rows(), sampler=DistributedSampler(Rows(), RANKS, seen.rank, False)))
    assert take(loaders, 900, 2) == 2702
    assert len(seen.rows) <= 3


@pytest.mark.filterwarnings("ignore:.set_vital")
def test_a_stateful_stream_is_taken_over_from_the_failed_workers_bookmark():
    failed, survivor = (loaders_of(lambda: StatefulDataLoader(Resumable()), rank)[0] for rank in (1, 0))
    for step in range(100):
        take(failed, step, 1), take(survivor, step, 0)
        reports = [survivor.report(), failed.report()]
        failed.learn(reports), survivor.learn(reports)
    seen.rows = []
    assert take(survivor, 100, 1) == 301
    assert len(seen.rows) <= 10


def curriculum(base):
    class Curriculum(base):
        def __iter__(self):
            return (batch + 10_000 * number for number, batch in enumerate(super().__iter__()))

    return Curriculum


@pytest.mark.filterwarnings("ignore:.set_vital")
@pytest.mark.parametrize("base", [DataLoader, StatefulDataLoader])
def test_a_subclass_that_leaves_its_first_batch_unchanged_makes_every_batch(base):
    loaders, own = loaders_of(lambda: curriculum(base)(Rows()))
    assert [take(loaders, 0, 0), take(loaders, 1, 0), take(loaders, 2, 1)] == [0, 10_001, 20_002]
    assert not own_iteration.has_own_iteration(base(Rows()))
    assert [*own_iteration.without_own_iteration(own)][:2] == [0, 1]


def test_a_subclass_with_a_generator_has_the_same_epoch_in_a_worker_that_has_not_read_the_one_before():
    def make():
        return curriculum(DataLoader)(Rows(), 8, shuffle=True, generator=torch.Generator().manual_seed(1))

    healthy, survivor = (loaders_of(make, rank)[0] for rank in (1, 0))
    assert not torch.equal(healthy.get((0, 4)), healthy.get((1, 4)))
    assert torch.equal(healthy.get((1, 4)), survivor.get((1, 4)))


@pytest.mark.filterwarnings("ignore:.set_vital")
@pytest.mark.parametrize("base", [DataLoader, StatefulDataLoader])
def test_a_job_that_loads_by_indices_refuses_a_loaders_own_iteration(base):
    with pytest.raises(NotElastic, match=r"Curriculum.*has its own iteration"):
        Batches(curriculum(base)(Rows()), 0, lambda _: iter(()))


def test_ranks_that_shuffle_the_same_data_get_orders_of_their_own_in_any_worker():
    first, second = (loaders_of(lambda: DataLoader(Rows(), 8, shuffle=True), rank)[0] for rank in (0, 1))
    assert not torch.equal(take(first, 5, 0), take(first, 5, 1))
    assert torch.equal(take(first, 5, 1), take(second, 5, 1))


def test_ranks_whose_epochs_end_at_different_batches_are_refused():
    longer, shorter = (loaders_of(lambda: Strided(7), rank)[0] for rank in (0, 1))
    take(longer, 1, 0), take(shorter, 1, 1)
    with pytest.raises(NotElastic, match="more batches on some ranks"):
        longer.learn([longer.report(), shorter.report()])
    with pytest.raises(NotElastic, match="more batches on some ranks"):
        take(longer, 2, 1)


@pytest.mark.parametrize(("rows", "sizes"), [(7, [None] * 5), (9, [None, None, 9])])
def test_in_a_training_by_steps_only_unequal_streams_start_over_by_themselves(rows, sizes):
    workers = [loaders_of(lambda: Strided(rows), rank, may_start_over=True)[0] for rank in range(RANKS)]
    for step, size in enumerate(sizes):
        told = {loaders.size(0, range(step * RANKS, (step + 1) * RANKS)) for loaders in workers}
        assert [batches if batches <= rows else None for batches in told] == [size]
        batches = [take(loaders, step, rank) for rank, loaders in enumerate(workers)]
        passes = [range(rank, rows, RANKS) for rank in range(RANKS)]
        assert batches == [of_rank[step % len(of_rank)] for of_rank in passes]
        reports = [loaders.report() for loaders in workers]
        for loaders in workers:
            loaders.learn(reports)


def test_a_loader_that_cannot_be_read_again_is_refused():
    counter = itertools.count()
    with pytest.raises(NotElastic, match="another batch each time"):
        loaders_of(lambda: counter)


def test_a_survivor_refuses_another_rank_if_the_script_has_changed_its_own_loader():
    loaders, own = loaders_of(Strided)
    own.offset = 5
    assert take(loaders, 0, 0) == 5
    with pytest.raises(NotElastic, match="has changed since it was made"):
        take(loaders, 1, 1)


def read_epoch(loaders, epoch, rank, rounds=2):
    batches = []
    for start in range(0, rounds * RANKS, RANKS):
        loaders.size(epoch, range(start, start + RANKS))
        loaders.begin_step((epoch, start))
        batches.append(loaders.get((epoch, start + rank)))
    return batches


def test_a_survivor_makes_another_ranks_loader_from_the_data_of_each_epoch():
    shared = Strided()
    loaders, own = loaders_of(lambda: copy.copy(shared))
    assert read_epoch(loaders, 0, 1) == [1, 4]
    own.offset = shared.offset = 100
    assert read_epoch(loaders, 1, 1) == [101, 104]


class Continuing:
    def __init__(self):
        self.rows = itertools.count(seen.rank, RANKS)

    def __iter__(self):
        return itertools.islice(self.rows, 4)


@pytest.mark.parametrize("rounds", [2, 4])
def test_a_new_worker_has_the_batches_of_a_loader_that_depends_on_earlier_epochs(rounds):
    limit = rounds * RANKS if rounds < 4 else None
    healthy, new = (loaders_of(Continuing, limit=limit, is_new_worker=is_new)[0] for is_new in (False, True))
    epochs = [read_epoch(healthy, epoch, 0, rounds) for epoch in range(3)]
    new.get((2, 0))  # as its replay does
    assert read_epoch(new, 2, 0, rounds) == epochs[2] != epochs[0]


def test_a_new_worker_reads_no_earlier_epoch_of_other_loaders():
    assert read_epoch(loaders_of(Strided, is_new_worker=True)[0], 50, 0) == [0, 3]
    assert len(seen.rows) <= 5
