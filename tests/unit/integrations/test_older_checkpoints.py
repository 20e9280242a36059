"""A run from a release that didn't follow its framework's rules resumes under them, and says so once."""

import json
from functools import partial

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader

from elaswave.errors import ConfigError
from elaswave.state.checkpoint import migrate

pytestmark = pytest.mark.filterwarnings("ignore")
lightning = Lazy("lightning")
elastic_lightning = Lazy("elaswave.integrations.lightning")
elastic_accelerate = Lazy("elaswave.integrations.accelerate")
datasets = Lazy("datasets")
NOTICE = "the checkpoint is of an earlier release"
SAMPLES = [*range(24)]


@pytest.fixture(autouse=True)
def two_workers(monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")


def in_order(batch):
    return DataLoader(SAMPLES, batch)


def fit(folder, resume=None, batch=2, loader_of=in_order, **options):
    """The samples that were trained, in their order; 6 steps are an epoch."""

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = nn.Linear(1, 1)

        def training_step(self, x):
            batches[self.global_step, int(x[0])] = x.tolist()  # a batch is computed again if its scales don't fit
            return self.layer(x[:, None].float()).mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-3)

    batches = {}
    saving = lightning.pytorch.callbacks.ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    options = {"strategy": elastic_lightning.NAME, "max_epochs": 3} | options
    trainer = lightning.Trainer(callbacks=saving, **quiet, **options)
    trainer.fit(Module(), loader_of(batch), ckpt_path=resume and folder / f"step={resume}.ckpt")
    return [sample for batch in batches.values() for sample in batch]


def make_older(path):
    checkpoint = torch.load(path)
    del checkpoint["loops"]["fit_loop"]["state_dict"]["combined_loader"][0]["position"][migrate.REVISION_KEY]
    torch.save(checkpoint, path)


def test_lightning_goes_on_from_its_place_and_is_told_once(tmp_path, capsys):
    trained = fit(tmp_path)
    make_older(tmp_path / "step=8.ckpt")
    assert fit(tmp_path, resume=8) == trained[32:]
    assert capsys.readouterr().err.count(NOTICE) == 1

    (tmp_path / "step=9-v1.ckpt").replace(tmp_path / "step=9.ckpt")
    assert fit(tmp_path, resume=9) == trained[36:]
    assert NOTICE not in capsys.readouterr().err


def test_lightning_trains_all_later_epochs_although_they_have_fewer_steps(tmp_path, capsys):
    options = {"accumulate_grad_batches": 2, "use_distributed_sampler": False}
    fit(tmp_path, **options)  # as a limit of 4 was counted then: in steps, of which an epoch has 3
    make_older(tmp_path / "step=4.ckpt")
    assert fit(tmp_path, resume=4, limit_train_batches=4, **options) == SAMPLES[8:16] + SAMPLES[:16]
    assert NOTICE in capsys.readouterr().err


def in_uneven_files(batch):
    tables = [datasets.Dataset.from_dict({"x": rows}) for rows in (range(20), range(20, 24))]
    read = lambda tables: (row for table in tables for row in table)  # noqa: E731
    stream = datasets.IterableDataset.from_generator(read, gen_kwargs={"tables": tables})
    return DataLoader(stream, batch, collate_fn=lambda rows: torch.tensor([row["x"] for row in rows]))


def test_a_run_gets_each_row_of_uneven_files_once(tmp_path, capsys):
    train = partial(fit, tmp_path, loader_of=in_uneven_files, max_steps=6)
    assert train() == SAMPLES
    assert train(resume=2) == SAMPLES[8:]
    assert "is read in lanes" not in capsys.readouterr().err


def test_a_validation_within_a_step_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="use a multiple of accumulate_grad_batches, 2"):
        fit(tmp_path, accumulate_grad_batches=2, val_check_interval=3)


def test_accelerate_is_told_once_in_two_epochs(tmp_path, capsys):
    for resumes in (False, True):
        accelerator = elastic_accelerate.Accelerator(gradient_accumulation_steps=4, cpu=True)
        model = nn.Linear(1, 1)
        parts = model, torch.optim.SGD(model.parameters()), DataLoader(torch.ones(24, 1), 2)
        model, optimizer, loader = accelerator.prepare(*parts)
        if resumes:
            saved = json.loads((tmp_path / "state/elaswave.json").read_text())
            del saved[migrate.REVISION_KEY]
            (tmp_path / "state/elaswave.json").write_text(json.dumps(saved))
            accelerator.load_state(tmp_path / "state")
        for _ in range(2):
            for x in loader:
                with accelerator.accumulate(model):
                    accelerator.backward(model(x).mean())
                    optimizer.step()
        accelerator.save_state(tmp_path / "state")
        accelerator.end_training()
    told = capsys.readouterr().err
    assert told.count(NOTICE) == 1
    assert migrate.UNDIVIDED in told
