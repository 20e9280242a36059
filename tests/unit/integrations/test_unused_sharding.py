"""A project that knows `fully_shard` may train without it: the job changes its engine, and forgets nothing."""

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader

from elaswave.engines import selection
from elaswave.integrations.interface import launched
from elaswave.job import loop_of

pytestmark = pytest.mark.filterwarnings("ignore")
transformers, lightning = Lazy("transformers"), Lazy("lightning")
elastic_transformers, elastic_lightning = (
    Lazy(f"elaswave.integrations.{name}") for name in ("transformers", "lightning")
)
DATA = [{"x": torch.ones(2)}] * 4


class Model(nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).sum()}


def under_transformers(job, folder):
    arguments = transformers.TrainingArguments(folder, max_steps=2, save_strategy="no", report_to=[], use_cpu=True)
    elastic_transformers.Trainer(Model(2, 1), arguments, train_dataset=DATA, job=job).train()


def under_lightning(job, folder):
    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters())

    module = Module()
    module.model = Model(2, 1)
    strategy = elastic_lightning.TrainerStrategy(job=job)
    quiet = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    lightning.Trainer(accelerator="cpu", strategy=strategy, max_epochs=1, **quiet).fit(module, DataLoader(DATA))


@pytest.mark.parametrize("train", [under_transformers, under_lightning])
def test_the_loop_that_trains_is_the_one_that_was_set_up(train, tmp_path, monkeypatch):
    monkeypatch.setattr(selection, "_knows_fully_shard", lambda: True)
    selection.sharded_engine()  # imports FSDP
    with launched.join(3) as job:
        job.on_stop(str)
        assert not loop_of(job).engine.computes_alone
        train(job, str(tmp_path))
        assert loop_of(job).engine.computes_alone
        assert loop_of(job).status.kind.is_of_framework is True
        assert loop_of(job).engine.on_stop is str


def test_the_first_epoch_of_accelerate_knows_how_many_workers_the_script_expects(monkeypatch):
    monkeypatch.setattr(selection, "_knows_fully_shard", lambda: True)
    selection.sharded_engine()
    with launched.join(3) as job:
        accelerator = Lazy("elaswave.integrations.accelerate").Accelerator(cpu=True, job=job)
        model = Model(2, 1)
        model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), DataLoader(DATA))
        seen = set()
        for batch in loader:
            accelerator.backward(model(**batch)["loss"])
            optimizer.step()
            loop = loop_of(job)
            seen.add((loop.engine.computes_alone, loop.script.is_batchwise, loop.ranks.row_size))
    assert seen == {(True, True, launched.initial_workers())}
