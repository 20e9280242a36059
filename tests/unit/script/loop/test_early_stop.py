"""A run that has stopped early decides again when it is resumed, from the same values, and so trains no step."""

import signal

import pytest
import torch
from support.lazy import Lazy
from torch import nn
from torch.utils.data import DataLoader

import elaswave
from elaswave.launch.worker.notices import NOTICE_SIGNALS

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("torch_as_before")]
lightning = Lazy("lightning")
transformers = Lazy("transformers")
elastic_lightning = Lazy("elaswave.integrations.lightning")
elastic_transformers = Lazy("elaswave.integrations.transformers")
SAMPLES = torch.linspace(0.5, 1.5, 16)[:, None]


@pytest.fixture(autouse=True)
def _signals_as_before():
    """Lightning puts back the handlers that it has found, which are those of a job that has ended by then."""
    handlers = {number: signal.getsignal(number) for number in NOTICE_SIGNALS}
    yield
    for number, handler in handlers.items():
        signal.signal(number, handler)


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(1))

    def forward(self, x, labels=None):
        return {"loss": (self.weight * x).square().mean()}


def own_loop(patience: int, *, breaks_in_step: bool = True):
    net = Net()
    optimizer = torch.optim.SGD(net.parameters(), lr=0.05)
    waited = 0
    with elaswave.join() as job:
        job.keep(net, optimizer)
        for _ in range(9):
            for step in job.steps(DataLoader(SAMPLES, 4)):
                for x in step:
                    net(x)["loss"].backward()
                optimizer.step()
                if breaks_in_step and waited == patience - 1 and step.number % 4 == 2:
                    break
            waited += 1
            if waited == patience:
                break
    return job.step, waited, net.weight.item()


def between_loops(patience: int):
    return own_loop(patience, breaks_in_step=False)


def with_lightning(patience: int):
    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()

        def training_step(self, x, _):
            return self.net(x)["loss"]

        def validation_step(self, x, _):
            self.log("rising", float(self.global_step))

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.05)

    stop = lightning.pytorch.callbacks.EarlyStopping("rising", patience=patience)
    quiet = dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary", "enable_checkpointing"), False)
    trainer = lightning.Trainer(strategy=elastic_lightning.NAME, max_epochs=9, callbacks=[stop], **quiet)
    trainer.fit(module := Module(), DataLoader(SAMPLES, 4), DataLoader(SAMPLES, 4))
    return trainer.global_step, trainer.current_epoch, module.net.weight.item()


def with_trainer(patience: int):
    falling = {"metric_for_best_model": "loss", "greater_is_better": True, "eval_strategy": "steps", "eval_steps": 3}
    arguments = transformers.TrainingArguments(
        "out", use_cpu=True, num_train_epochs=9, learning_rate=0.05, report_to=[], save_strategy="no", **falling
    )
    data = [{"x": x, "labels": 0} for x in SAMPLES]
    callbacks = [transformers.EarlyStoppingCallback(patience)]
    trainer = elastic_transformers.Trainer(Net(), arguments, train_dataset=data, eval_dataset=data, callbacks=callbacks)
    trainer.train()
    return trainer.state.global_step, len(trainer.state.log_history), trainer.model.weight.item()


def set_checkpoints(every_steps: int, tmp_path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    settings = f"--checkpoint.every_steps={every_steps} --checkpoint.folder=saved --checkpoint.resume=auto"
    monkeypatch.setenv("ELASWAVE_SETTINGS", f"{settings} --run.progress=false")


@pytest.mark.parametrize("every_steps", [1, 100])
@pytest.mark.parametrize("script", [own_loop, between_loops, with_lightning, with_trainer])
def test_a_resumed_run_stops_where_the_first_has(script, every_steps, tmp_path, monkeypatch):
    set_checkpoints(every_steps, tmp_path, monkeypatch)
    stopped = script(2)
    checkpoints = sorted(tmp_path.glob("saved/step-*"))
    assert checkpoints[-1].name == f"step-{stopped[0]:08d}"
    assert script(2) == stopped
    assert sorted(tmp_path.glob("saved/step-*")) == checkpoints


def test_with_more_patience_it_trains_on(tmp_path, monkeypatch):
    longer = own_loop(3)
    set_checkpoints(100, tmp_path, monkeypatch)
    assert own_loop(2)[0] == 6
    assert own_loop(3) == longer
