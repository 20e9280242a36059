"""A batch is loaded as its rank would load it, and fits the collectives of ranks with other numbers of rows."""

import json
from contextlib import nullcontext
from types import SimpleNamespace

import pytest
import torch
from support.lazy import Lazy

from elaswave.errors import NotElastic
from elaswave.integrations.interface import divided_work, exchange, launched
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.uneven_rows import gradient_for, with_rows_of
from elaswave.run.run_folder import mark_begun
from elaswave.state.checkpoint import migrate

pytestmark = pytest.mark.filterwarnings("ignore")
accelerate = Lazy("accelerate")
datasets, elastic = Lazy("datasets"), Lazy("elaswave.integrations.transformers")


@pytest.fixture(autouse=True)
def three_ranks(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "3")


class Counter(torch.nn.Module):
    """Its weights count the rows of each shard that were trained."""

    def __init__(self):
        super().__init__()
        self.rows = torch.nn.Parameter(torch.zeros(6))

    def forward(self, shard):
        return {"loss": -self.rows[shard].sum()}


def rows_by_shard(folder, dispatches, after=0):
    stream = datasets.Dataset.from_dict({"shard": [row // 40 for row in range(240)]}).to_iterable_dataset(6)
    options = {"optim": "sgd", "learning_rate": 3, "lr_scheduler_type": "constant", "max_grad_norm": 0}
    options |= {"per_device_train_batch_size": 2, "accelerator_config": {"dispatch_batches": dispatches}}
    arguments = elastic.TrainingArguments(str(folder), use_cpu=True, max_steps=12, save_steps=5, **options)
    trainer = elastic.Trainer(Counter(), arguments, train_dataset=stream)
    trainer.train(str(folder / f"checkpoint-{after}") if after else None)
    return trainer.model.rows.round().tolist()


def test_without_dispatch_each_rank_trains_its_own_shards_also_after_a_resume(tmp_path):
    assert rows_by_shard(tmp_path, False) == rows_by_shard(tmp_path, False, after=10) == [24, 0, 24, 0, 24, 0]


def test_a_run_of_an_earlier_release_goes_on_with_the_shards_of_its_ranks(tmp_path, capsys):
    assert rows_by_shard(tmp_path, None) == [40, 32, 0, 0, 0, 0]
    path = tmp_path / "checkpoint-5/trainer_state.json"
    saved = json.loads(path.read_text())
    position = saved["stateful_callbacks"]["Scales"]["attributes"]["position"]
    del position[migrate.REVISION_KEY]
    path.write_text(json.dumps(saved))
    assert rows_by_shard(tmp_path, False, after=5) == [30 + 14, 0, 14, 0, 14, 0]
    assert capsys.readouterr().err.count("is of an earlier release") == 1


@pytest.mark.parametrize(("own_rows", "other_rows"), [(2, 5), (5, 2), (3, 3)])
def test_a_part_whose_rows_were_repeated_or_cut_gets_the_gradient_that_autograd_finds(own_rows, other_rows):
    own = torch.zeros(own_rows, 2, requires_grad=True)
    gradient = torch.arange(2.0 * other_rows).view(other_rows, 2)
    with_rows_of(gradient, own).backward(gradient)
    assert torch.equal(gradient_for(own, gradient), own.grad)


def test_a_run_whose_loader_was_made_as_by_one_process_keeps_that_order(tmp_path, monkeypatch):
    class Trainer(elastic.Trainer):
        def get_train_dataloader(self):
            rows = torch.arange(240).chunk(self.args.world_size)[self.args.process_index]
            return torch.utils.data.DataLoader([{"shard": row // 40} for row in rows], 2)

    def train(after=0):
        options = {"optim": "sgd", "learning_rate": 3, "lr_scheduler_type": "constant", "max_grad_norm": 0}
        arguments = elastic.TrainingArguments(str(tmp_path), use_cpu=True, max_steps=12, save_steps=5, **options)
        trainer = Trainer(Counter(), arguments)
        trainer.train(str(tmp_path / f"checkpoint-{after}") if after else None)
        return trainer.model.rows.round().tolist()

    in_one_order = train()
    monkeypatch.setattr(elastic.launched, "unedited_script", "train.py")
    assert train(after=5) == train(after=10) == in_one_order == [40, 32, 0, 0, 0, 0]
    assert train() == train(after=5) == [24, 0, 24, 0, 24, 0]


def test_an_overridden_sampling_counts_no_item_of_a_filler(tmp_path):
    counts = set()

    class Trainer(elastic.Trainer):
        def get_batch_samples(self, *arguments):
            return super().get_batch_samples(*arguments)

        def compute_loss(self, model, inputs, num_items_in_batch):
            counts.add((self.state.global_step, int(num_items_in_batch)))
            return model(inputs["labels"])["loss"]

    options = {"num_train_epochs": 1, "per_device_train_batch_size": 1, "remove_unused_columns": False}
    arguments = elastic.TrainingArguments(str(tmp_path), use_cpu=True, gradient_accumulation_steps=2, **options)
    Trainer(Counter(), arguments, train_dataset=[{"labels": 1}] * 10, compute_loss_func=print).train()
    assert counts == {(0, 6), (1, 4)}


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, is_by_rank):
        self.is_by_rank = is_by_rank

    def __iter__(self):
        return iter([{"shard": launched.world.rank if self.is_by_rank else row % 6} for row in range(12)])


def test_the_dispatched_loader_of_a_trainer_gives_a_loop_of_the_script_all_batches(tmp_path, monkeypatch):
    monkeypatch.setattr(launched, "unedited_script", "train.py")
    arguments = elastic.TrainingArguments(str(tmp_path), use_cpu=True, max_steps=1, per_device_train_batch_size=2)
    trainer = elastic.Trainer(Counter(), arguments, train_dataset=Stream(is_by_rank=False))
    loaders, make = [], trainer.get_train_dataloader
    trainer.get_train_dataloader = lambda: loaders.append(make()) or loaders[-1]
    trainer.train()
    assert isinstance(loaders[0], accelerate.data_loader.DataLoaderDispatcher)
    assert [batch["shard"].tolist() for batch in loaders[0]] == [[0, 1], [2, 3], [4, 5]] * 2


@pytest.mark.parametrize("is_by_rank", [False, True])
def test_accelerate_divides_no_stream_that_divides_itself(is_by_rank, monkeypatch):
    monkeypatch.setattr(launched, "unedited_script", "train.py")
    config = accelerate.DataLoaderConfiguration(dispatch_batches=False)
    accelerator = Lazy("elaswave.integrations.accelerate").Accelerator(cpu=True, dataloader_config=config)
    model = Counter()
    loader = torch.utils.data.DataLoader(Stream(is_by_rank), 2)
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), lr=3), loader)
    with pytest.raises(NotElastic, match="leave the division") if is_by_rank else nullcontext():
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
    accelerator.end_training()
    assert model.rows.round().tolist() == [0 if is_by_rank else 2] * 6


def test_a_new_worker_divides_a_loop_after_a_training_only_if_the_others_have(tmp_path, monkeypatch):
    monkeypatch.setattr(exchange.arrival, "first_folder", lambda: tmp_path)
    after = [SimpleNamespace(training_index=index, has_state=False) for index in range(2)]
    exchange.note_divided_loop_after(after[1])
    worlds = [
        SimpleNamespace(place=ScriptRegion.OUTSIDE, loop=None, interim_membership=membership) for membership in after
    ]
    assert [*map(divided_work.divides_loop, worlds)] == [False, True]


def test_early_calls_match_only_their_kind_also_for_a_process_that_leaves_some_out(tmp_path, monkeypatch):
    def broadcasts(rank, *calls):
        monkeypatch.setattr(exchange, "launched_rank", lambda: rank)
        before = exchange.BeforeTraining()
        return [before.exchange(call, call, None, source=0) for call in calls]

    monkeypatch.setattr(exchange.arrival, "first_folder", lambda: tmp_path)
    broadcasts(0, "cached at a:1", "sent at a:2", "sent at a:3")
    assert broadcasts(0, "sent at a:3", "sent at a:4") == [{0: "sent at a:3"}, {0: "sent at a:4"}]  # it has restarted
    assert broadcasts(1, "cached at a:9") == [{0: "cached at a:1"}]
    with pytest.raises(NotElastic, match="meets cached at a:1"):
        broadcasts(2, "sent at a:2")
    mark_begun(tmp_path)
    assert broadcasts(1, "new at a:5", "sent at a:3") == [None, {0: "sent at a:3"}]


def test_a_loader_that_the_script_has_prepared_early_trains_every_row(tmp_path, monkeypatch):
    monkeypatch.setattr(divided_work, "divides_early_work", lambda _: True)
    arguments = elastic.TrainingArguments(str(tmp_path), use_cpu=True, num_train_epochs=1, save_strategy="no")
    trainer = elastic.Trainer(Counter(), arguments, train_dataset=(rows := [{"shard": row} for row in range(6)]))
    loader = trainer.accelerator.prepare(torch.utils.data.DataLoader(rows))
    assert len(loader.batch_sampler) == 2
    trainer.get_train_dataloader = lambda: loader
    assert trainer.train().global_step == 2
    assert trainer.model.rows.all()
