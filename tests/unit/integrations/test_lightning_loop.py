"""Lightning's Trainer runs its own loop over accumulated batches, and what needs a whole step waits for its end."""

from contextlib import nullcontext
from datetime import timedelta
from functools import partial

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader, IterableDataset

from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface import launched

pytestmark = pytest.mark.filterwarnings("ignore")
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
    monkeypatch.setattr(launched.role, "tell", lines.append)
    return lines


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
    trainer = lightning.Trainer(enable_checkpointing="callbacks" in options, **quiet | defaults | options)
    module = type("Mixed", (*mixins, Module), {})()
    loaders = () if data is None else (DataLoader(data), DataLoader(SAMPLES[:1]))
    trainer.fit(module, *loaders, ckpt_path=resume)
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


@pytest.mark.parametrize("momentum", [0.1, None])
def test_a_batch_norm_has_the_statistics_of_rank_0(momentum, monkeypatch):
    class WithNorm:
        def setup(self, stage):
            self.norm = nn.BatchNorm1d(1, momentum=momentum, affine=False)

        def on_before_backward(self, loss):
            self.norm(self.norm(SAMPLES * (launched.world.rank + 1) + self.trainer.fit_loop.batch_idx))

    of_rank = fit(WithNorm, strategy="auto", data=SAMPLES[:8]).norm.state_dict()
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    torch.testing.assert_close(fit(WithNorm).norm.state_dict(), of_rank)


@pytest.mark.parametrize("has_one_node", [True, False])
def test_the_training_data_is_asked_for_after_the_sanity_check_or_a_change_is_refused(has_one_node, monkeypatch):
    class Shortening:
        def on_validation_end(self):
            data.rows = 4

    class Data:
        rows = 16
        __getitem__ = SAMPLES.__getitem__

        def __len__(self):
            return self.rows

    monkeypatch.setattr("elaswave.integrations.lightning.fit.has_one_node", lambda: has_one_node)
    with nullcontext() if has_one_node else pytest.raises(NotElastic, match="sanity check changes the training data"):
        module = fit(Shortening, data=(data := Data()), num_sanity_val_steps=1, max_epochs=1)
        assert module.trainer.num_training_batches == 4


@pytest.mark.parametrize("changed", ["nothing", "score", "rows", "batch_size"])
def test_an_early_train_dataloader_is_refused_only_if_the_sanity_check_changes_its_result(changed, monkeypatch):
    class Changing:
        rows, batch_size = 16, 1

        def note(self, *_):
            pass

        def train_dataloader(self):
            return DataLoader(SAMPLES[: self.rows], self.batch_size, shuffle=True)

        def val_dataloader(self):
            return DataLoader(SAMPLES[:1])

        def on_validation_end(self):
            if changed != "nothing":
                setattr(self, changed, 4)

    monkeypatch.setattr("elaswave.integrations.lightning.fit.has_one_node", lambda: False)
    with pytest.raises(NotElastic, match="sanity check") if changed in ("rows", "batch_size") else nullcontext():
        module = fit(Changing, data=None, num_sanity_val_steps=1, max_epochs=1)
        assert (module.global_step, getattr(module, changed, 4)) == (6, 4)


def test_an_optimizer_that_calls_its_closure_again_gets_the_whole_step_again():
    module = fit(optimizer=partial(torch.optim.LBFGS, lr=0.1, max_iter=2), max_steps=1)
    assert [call[-1] for call in calls_of(module, "batch")] == [0, 1, 2, 0, 1, 2]


def test_a_validation_between_accumulated_batches_is_refused():
    with pytest.raises(ConfigError, match="'4 batches': ends between two accumulated batches"):
        fit(val_check_interval=0.25, max_epochs=1)


def test_a_stop_and_a_timed_checkpoint_wait_for_it_too(tmp_path):
    class Stopping:
        def on_after_backward(self):
            self.trainer.should_stop |= self.trainer.fit_loop.batch_idx == 3

    saving = callbacks.ModelCheckpoint(tmp_path, train_time_interval=timedelta(0), save_top_k=-1)
    assert fit(Stopping, callbacks=saving).global_step == 2
    loops = [torch.load(path)["loops"]["fit_loop"] for path in sorted(tmp_path.glob("*.ckpt"))]
    assert [loop["epoch_loop.batch_progress"]["total"]["ready"] for loop in loops] == [3, 6]


class WithBatchHooks:
    """The loss depends on a counter, a buffer and an untrained parameter that the hooks change."""

    def setup(self, stage):
        self.count = 0
        self.register_buffer("scale", torch.ones(1))
        self.teacher = nn.Parameter(torch.ones(1), requires_grad=False)

    def on_train_batch_start(self, batch, index):
        self.count += 1
        self.scale.mul_(0.9)
        self.note("start", index, float(batch), index % 3 and round(float(self.weight.grad), 3))

    def training_step(self, batch, index):
        loss = super().training_step(batch, index) * (self.scale * self.teacher).sum() * (1 + self.count % 4)
        self.log("loss", loss, on_epoch=True)
        return loss

    def on_train_batch_end(self, outputs, batch, index):
        self.count += 2
        self.teacher.mul_(0.9)
        logged = self.trainer.callback_metrics["loss"] if index % 3 < 2 else 0
        self.note("end", index, *(round(float(value), 3) for value in (outputs["loss"], self.weight.grad, logged)))

    def optimizer_step(self, epoch, index, optimizer, closure):
        self.count += 1
        optimizer.step(closure)

    def configure_optimizers(self):
        return torch.optim.SGD([self.weight], 0.01)


def test_batch_hooks_see_and_change_what_they_do_with_lightnings_own_strategy():
    stock, elastic = fit(WithBatchHooks, strategy="auto"), fit(WithBatchHooks)
    assert elastic.calls == stock.calls
    torch.testing.assert_close(elastic.state_dict(), stock.state_dict())


@pytest.mark.parametrize("saved_at", [0, 3, 4])
def test_a_checkpoint_from_between_two_batches_resumes_at_their_step(saved_at, tmp_path):
    class Saving:
        def on_train_batch_end(self, outputs, batch, index):
            if (self.current_epoch, index) == (1, saved_at):
                self.trainer.save_checkpoint(tmp_path / "saved")

    whole, resumed = fit(Saving), fit(resume=tmp_path / "saved")
    assert calls_of(resumed, "batch") == calls_of(whole, "batch")[16 + saved_at // 3 * 3 :]
    assert torch.equal(resumed.weight, whole.weight)


@pytest.mark.parametrize("attribute", ["grad", "data"])
@pytest.mark.parametrize(
    "hook",
    [
        *("on_before_batch_transfer", "on_after_batch_transfer", "on_train_batch_start", "training_step"),
        *("on_before_zero_grad", "on_before_backward", "backward", "optimizer_step"),
    ],
)
def test_a_hook_that_reads_the_gradients_of_a_single_batch_is_refused(hook, attribute):
    def read(self, *args):
        getattr(self.to("cpu").weight, attribute)
        return getattr(super(reading, self), hook)(*args)

    reading = type("Reading", (), {hook: read})
    with pytest.raises(NotElastic, match=f"read in {hook}") if attribute == "grad" else nullcontext():
        fit(reading, max_steps=2)
    assert "grad" not in vars(nn.Parameter)


def test_on_after_backward_finds_the_gradients_that_lightning_itself_leaves_there():
    class Reading:
        def on_after_backward(self):
            self.note("gradient", float(self.weight.grad))

    modules = fit(Reading, max_steps=3), fit(Reading, max_steps=3, strategy="auto")
    elastic, plain = ([call[-1] for call in calls_of(module, "gradient")] for module in modules)
    assert len(elastic) == 9
    assert elastic == pytest.approx(plain, rel=1e-5)


def test_the_watch_for_gradients_neither_disturbs_nor_names_the_compiler(told):
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph.forward

    class Compiled:
        @torch.compile(backend=backend, fullgraph=True)
        def forward(self, batch):
            return (self.weight * batch).square().mean()

        def training_step(self, batch, index):
            return self(batch)

    assert torch.equal(fit(Compiled, max_steps=3).weight, fit(max_steps=3).weight)
    assert len(graphs) == 1
    assert not told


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


class AskingEarly:
    def setup(self, stage):
        assert self.trainer.estimated_stepping_batches


def test_a_loader_that_is_made_in_setup_is_refused_if_it_has_counted_another_world_size(tmp_path, monkeypatch):
    monkeypatch.setenv("ELASWAVE_WORKERS", "2")
    saving = callbacks.ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
    whole = fit(AskingEarly, callbacks=saving)
    monkeypatch.setenv("ELASWAVE_WORKERS", "1")
    assert torch.equal(fit(resume=tmp_path / "step=2.ckpt").weight, whole.weight)
    with pytest.raises(NotElastic, match=r"estimated_stepping_batches = 12.* has 6"):
        fit(AskingEarly, resume=tmp_path / "step=2.ckpt")


@pytest.mark.parametrize("skipped", [3, 4])
def test_a_hook_that_skips_the_rest_of_an_epoch_is_named(skipped):
    class Skipping:
        def on_train_batch_start(self, batch, index):
            return -1 if index == skipped else None

    with pytest.raises(NotElastic, match=r"on_train_batch_start.*limit_train_batches"):
        fit(Skipping)
