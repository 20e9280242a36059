"""Lightning's Trainer runs its own loop over accumulated batches, and what needs a whole step waits for its end."""

import warnings
from datetime import timedelta
from functools import partial

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from elaswave.errors import NotElastic
from elaswave.integrations.interface import launched

lightning = Lazy("lightning")
callbacks = Lazy("lightning.pytorch.callbacks")
elastic_lightning = Lazy("elaswave.integrations.lightning")
progress = Lazy("elaswave.integrations.lightning.progress")
SAMPLES = torch.linspace(0.5, 1.5, 16)[:, None]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(SAMPLES)


@pytest.fixture(autouse=True)
def told(monkeypatch):
    lines = []
    monkeypatch.setattr(launched.world, "tell", lines.append)
    with warnings.catch_warnings(action="ignore"):
        yield lines


def fit(*mixins, data=SAMPLES, resume=None, optimizer=partial(torch.optim.SGD, lr=0.01), **options):
    """Return the trained module; its `calls` have each hook with the counters that it saw."""

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.weight = nn.Parameter(torch.ones(1))
            self.calls = []

        def note(self, hook, *values):
            loop = self.trainer.fit_loop
            counters = self.global_step, loop.batch_idx, loop.total_batch_idx, self.trainer.is_last_batch
            self.calls.append((hook, *counters, loop.max_batches, self.trainer.val_check_batch, *values))

        def on_after_batch_transfer(self, batch, _):
            self.note("transfer")
            return batch.mul_(2)

        def training_step(self, batch, index):
            self.note("batch", index)
            return (self.weight * batch).square().mean()

        def on_before_zero_grad(self, _):
            self.note("zero_grad")

        def on_before_optimizer_step(self, _):
            self.note("step")

        def validation_step(self, _):
            self.note("validation")

        def configure_optimizers(self):
            made = optimizer(self.parameters())
            scheduler = torch.optim.lr_scheduler.ExponentialLR(made, 0.5)
            return [made], [{"scheduler": scheduler, "interval": "step", "frequency": 2}]

    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    defaults = {"strategy": elastic_lightning.NAME, "max_epochs": 2, "accumulate_grad_batches": 3}
    trainer = lightning.Trainer(enable_checkpointing="callbacks" in options, **quiet, **defaults | options)
    module = type("Mixed", (*mixins, Module), {})()
    trainer.fit(module, DataLoader(data), DataLoader(SAMPLES[:1]), ckpt_path=resume)
    return module


def calls_of(module, *hooks):
    return [call for call in module.calls if call[0] in hooks]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"limit_train_batches": 0.5, "val_check_interval": 3},
        {"max_steps": 7},
        {"data": Stream(), "limit_train_batches": 6, "max_epochs": 1},
    ],
)
def test_hooks_come_as_with_lightnings_own_strategy(options):
    stock, elastic = fit(strategy="auto", **options), fit(**options)
    assert elastic.calls == stock.calls
    torch.testing.assert_close(elastic.weight, stock.weight)


def test_the_batch_of_a_missing_rank_is_computed_once_with_the_counters_of_that_rank(monkeypatch):
    of_rank = fit(strategy="auto", data=SAMPLES[:8], limit_val_batches=0)
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    of_both = fit(limit_val_batches=0)
    hooks = "transfer", "batch", "zero_grad"
    assert sorted(calls_of(of_both, *hooks)) == sorted(2 * calls_of(of_rank, *hooks))
    assert calls_of(of_both, "step") == calls_of(of_rank, "step")


def test_an_optimizer_that_calls_its_closure_again_gets_the_whole_step_again():
    module = fit(optimizer=partial(torch.optim.LBFGS, lr=0.1, max_iter=2), max_steps=1)
    assert [call[-1] for call in calls_of(module, "batch")] == [0, 1, 2, 0, 1, 2]


def test_a_validation_between_accumulated_batches_waits_for_their_step(told):
    module = fit(val_check_interval=0.25, max_epochs=1)
    assert [call[2] + 1 for call in calls_of(module, "validation")] == [6, 9, 12, 16]
    assert "comes to 4 batches" in told[0]


def test_a_stop_and_a_timed_checkpoint_wait_for_it_too(tmp_path):
    class Stopping:
        def on_after_backward(self):
            self.trainer.should_stop |= self.trainer.fit_loop.batch_idx == 3

    saving = callbacks.ModelCheckpoint(tmp_path, train_time_interval=timedelta(0), save_top_k=-1)
    assert fit(Stopping, callbacks=saving).global_step == 2
    loops = [torch.load(path)["loops"]["fit_loop"] for path in sorted(tmp_path.glob("*.ckpt"))]
    assert [loop["epoch_loop.batch_progress"]["total"]["ready"] for loop in loops] == [3, 6]


@pytest.mark.parametrize("is_before", [False, True])
def test_a_change_that_late_batches_would_see_is_named(is_before, told):
    class Counting:
        def on_train_start(self):
            self.count = 0

        def optimizer_step(self, epoch, index, optimizer, closure):
            self.count += is_before
            optimizer.step(closure)
            self.count += 1

    fit(Counting, max_steps=1)
    assert [".count before it calls the closure" in line for line in told] == [True] * is_before


class Growing:
    def on_train_epoch_end(self):
        self.trainer.accumulate_grad_batches += 1


class Fetching:
    def training_step(self, dataloader_iter):
        pass


@pytest.mark.parametrize(("mixin", "words"), [(Growing, "keeps the size of its steps"), (Fetching, "dataloader_iter")])
def test_a_script_that_sizes_its_steps_itself_is_refused(mixin, words):
    with pytest.raises(NotElastic, match=words):
        fit(mixin)


@pytest.mark.parametrize("step", [2, 6, 8])
def test_a_checkpoint_that_has_counted_steps_as_batches_resumes_at_its_batch(step, tmp_path, told):
    fit(callbacks=callbacks.ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1))
    path = tmp_path / f"step={step}.ckpt"
    expected = fit(resume=path)
    checkpoint = torch.load(path)
    loop = checkpoint["loops"]["fit_loop"]
    del loop["state_dict"]["combined_loader"][0][progress.COUNTS_BATCHES_KEY]
    for name, count in (("total", step), ("current", (step - 1) % 6 + 1)):
        counters = dict.fromkeys(("ready", "started", "processed"), count)
        loop["epoch_loop.batch_progress"][name] = counters | {"completed": count - 1}
    torch.save(checkpoint, path)
    found = fit(resume=path)
    assert found.calls == expected.calls
    torch.testing.assert_close(found.weight, expected.weight)
    assert told == [progress.COUNTED_STEPS]
