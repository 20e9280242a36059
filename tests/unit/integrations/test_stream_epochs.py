"""An epoch of a stream ends where the stock Trainer and Lightning end it, also after a resume."""

import itertools

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from elaswave.integrations.interface import launched

pytestmark = pytest.mark.filterwarnings("ignore")
datasets, lightning, transformers = Lazy("datasets"), Lazy("lightning"), Lazy("transformers")
elastic_lightning = Lazy("elaswave.integrations.lightning")
elastic_transformers = Lazy("elaswave.integrations.transformers")


class Rows(IterableDataset):
    """Without a `size`, it has no end."""

    def __init__(self, size=None):
        self.size = size
        self.epoch = 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __iter__(self):
        return ({"x": float(row + 100 * self.epoch)} for row in itertools.islice(itertools.count(), self.size))


class SizedRows(Rows):
    def __len__(self):
        return 10


def in_shards():
    return datasets.Dataset.from_dict({"x": [*map(float, range(10))]}).to_iterable_dataset(5)


STREAMS = {
    "short last step": lambda: Rows(10),
    "whole steps": lambda: Rows(8),
    "endless": Rows,
    "with a length": lambda: SizedRows(10),
    "longer than its length": SizedRows,
    "shorter than its length": lambda: SizedRows(6),
    "of datasets": in_shards,
}


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, x):
        return {"loss": (self.weight - x).square().mean()}


def train(library, data, folder, resume=None, **options):
    """Return the weight, and the step and epoch at the end of each epoch."""
    ends = []

    class Ends(transformers.TrainerCallback):
        def on_epoch_end(self, args, state, control, **_):
            ends.append((state.global_step, round(state.epoch, 6)))

    defaults = {"max_steps": 7, "per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "save_steps": 1}
    plain = {"optim": "sgd", "learning_rate": 0.1, "max_grad_norm": 0, "use_cpu": True, "disable_tqdm": True}
    arguments = library.TrainingArguments(str(folder), **plain | defaults | options)
    trainer = library.Trainer(Model(), arguments, train_dataset=data, callbacks=[Ends()])
    trainer.train(resume and str(folder / f"checkpoint-{resume}"))
    return trainer.model.weight.item(), ends


@pytest.mark.parametrize("stream", STREAMS)
def test_the_trainer_has_the_steps_and_epochs_of_the_stock_one(stream, tmp_path):
    stock_weight, stock_ends = train(transformers, STREAMS[stream](), tmp_path / "stock")
    weight, ends = train(elastic_transformers, STREAMS[stream](), tmp_path / "elastic")
    assert ends == stock_ends
    assert weight == pytest.approx(stock_weight)


@pytest.mark.parametrize("stream", ["short last step", "of datasets"])
def test_the_trainer_resumes_at_the_end_of_an_epoch_and_within_one(stream, tmp_path):
    weights = {train(elastic_transformers, STREAMS[stream](), tmp_path, resume)[0] for resume in (None, 3, 4)}
    assert len(weights) == 1


@pytest.mark.parametrize("data", [Rows, SizedRows])
@pytest.mark.parametrize(("drops_last", "steps"), [(False, [3, 6, 7]), (True, [2, 4, 6, 7])])
def test_the_trainer_drops_a_round_that_lacks_a_rank_only_if_it_is_told(data, drops_last, steps, tmp_path, monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")

    def get_train_dataloader(trainer):
        return trainer.accelerator.prepare(DataLoader(trainer.train_dataset, 2, drop_last=drops_last))

    monkeypatch.setattr(elastic_transformers.Trainer, "get_train_dataloader", get_train_dataloader)
    _, ends = train(elastic_transformers, data(10), tmp_path, gradient_accumulation_steps=1)
    assert [step for step, _ in ends] == steps


def fit(strategy, data, *, sets_epoch=False, resume=None, **options):
    """Return the weight, and what the hooks have seen."""
    seen = []

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def on_train_epoch_start(self):
            if sets_epoch:
                data.set_epoch(self.current_epoch)

        def training_step(self, batch, index):
            seen.append((self.current_epoch, self.global_step, index, batch["x"].tolist()))
            return self.model(**batch)["loss"]

        def validation_step(self, _):
            seen.append(("validation", self.global_step))

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    defaults = {"max_epochs": 3, "accumulate_grad_batches": 2, "enable_checkpointing": "callbacks" in options}
    module = Module()
    trainer = lightning.Trainer(strategy=strategy, **quiet | defaults | options)
    trainer.fit(module, DataLoader(data, 2), DataLoader([0]), ckpt_path=resume)
    return module.model.weight.item(), seen


@pytest.mark.parametrize(
    ("stream", "options"),
    [
        *((stream, {"max_steps": 40}) for stream in STREAMS),
        ("short last step", {}),
        ("short last step", {"sets_epoch": True}),
        ("short last step", {"max_steps": 7, "max_epochs": -1}),
        ("short last step", {"limit_train_batches": 4}),
        ("short last step", {"limit_train_batches": 8}),
        ("endless", {"limit_train_batches": 3}),
    ],
    ids=str,
)
def test_lightning_has_the_batches_and_epochs_of_its_own_strategy(stream, options):
    # If a stream ends too soon, Lightning computes the batches of its last step, but makes no update with them.
    dropped = [4, 5] if stream == "shorter than its length" else [8, 9] * (options.get("limit_train_batches") == 8)
    stock_weight, stock_seen = fit("auto", STREAMS[stream](), **options)
    weight, seen = fit(elastic_lightning.NAME, STREAMS[stream](), **options)
    assert seen == [call for call in stock_seen if call[-1] != dropped]
    assert weight == pytest.approx(stock_weight)


@pytest.mark.parametrize(("kind", "size", "steps"), [(Rows, 10, [3, 4]), (SizedRows, 10, [3, 4]), (SizedRows, 6, [2])])
def test_lightning_resumes_at_the_end_of_an_epoch_and_within_one(kind, size, steps, tmp_path):
    def weight(resume=None):
        saving = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=1, save_top_k=-1)
        path = resume and tmp_path / f"step={resume}.ckpt"
        return fit(elastic_lightning.NAME, kind(size), resume=path, callbacks=[saving])[0]

    assert [weight()] * len(steps) == [*map(weight, steps)]


@pytest.mark.parametrize(
    ("step", "when"), [(4, {"every_n_train_steps": 1}), (3, {"save_on_train_epoch_end": True}), (6, {})], ids=str
)
def test_a_resumed_stream_has_the_epoch_that_a_hook_of_lightning_has_set(step, when, tmp_path):
    def weight(resume=None):
        saving = lightning.pytorch.callbacks.ModelCheckpoint(tmp_path, "{step}", save_top_k=-1, **when)
        return fit(elastic_lightning.NAME, Rows(10), sets_epoch=True, resume=resume, callbacks=[saving])[0]

    assert weight() == weight(tmp_path / f"step={step}.ckpt")


def test_each_rank_of_an_unedited_lightning_script_reads_all_of_a_stream_as_with_ddp(monkeypatch):
    stock_weight, stock_seen = fit("auto", Rows(10), limit_val_batches=0)
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    monkeypatch.setattr(launched, "unedited_script", "train.py")
    weight, seen = fit(elastic_lightning.NAME, Rows(10), limit_val_batches=0)
    assert sorted(seen) == sorted(2 * stock_seen)
    assert weight == pytest.approx(stock_weight)
