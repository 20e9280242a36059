"""A framework's run that resumes from the step of an error has the schedule and the weights of a run without it."""

import lightning
import pytest
import torch
from torch import nn
from torch.utils.data import DataLoader
from transformers import TrainerCallback, TrainingArguments

import elaswave
from elaswave.integrations.accelerate import Accelerator
from elaswave.integrations.lightning import TrainerStrategy
from elaswave.integrations.transformers import Trainer

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("as_in_a_new_process")]
DATA = torch.randn(8, 2, generator=torch.Generator().manual_seed(0))


def with_accelerate(job, net, optimizer, scheduler, reach):
    accelerator = Accelerator(job=job, cpu=True)
    net, optimizer, loader, scheduler = accelerator.prepare(net, optimizer, DataLoader(DATA, 4), scheduler)
    done = 0
    for _ in range(3):
        for x in loader:
            accelerator.backward(net(x).square().mean())
            optimizer.step()
            reach(done + 1)
            scheduler.step()
            optimizer.zero_grad()
            done += 1
    return done


def with_trainer(job, net, optimizer, scheduler, reach):
    class Model(nn.Sequential):
        def forward(self, x):
            return {"loss": net(x).square().mean()}

    class Failing(TrainerCallback):
        def on_optimizer_step(self, args, state, control, **_):
            reach(state.global_step + 1)

    args = TrainingArguments("out", use_cpu=True, per_device_train_batch_size=4, report_to=[], save_strategy="no")
    given = {"train_dataset": [{"x": x} for x in DATA], "optimizers": (optimizer, scheduler), "callbacks": [Failing()]}
    trainer = Trainer(Model(net), args, job=job, **given)
    return trainer.train().global_step


def with_lightning(job, net, optimizer, scheduler, reach):
    class Module(lightning.LightningModule):
        def training_step(self, x):
            return net(x).square().mean()

        def configure_optimizers(self):
            return [optimizer], [scheduler]

        def lr_scheduler_step(self, scheduler, metric):
            reach(self.global_step)
            scheduler.step()

    (module := Module()).net = net
    quiet = dict.fromkeys(("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"), False)
    trainer = lightning.Trainer(strategy=TrainerStrategy(job=job), max_epochs=3, accelerator="cpu", **quiet)
    trainer.fit(module, DataLoader(DATA, 4))
    return trainer.global_step


@pytest.mark.parametrize("train", [with_accelerate, with_trainer, with_lightning])
def test_a_scheduler_makes_up_the_step_that_an_error_has_kept_from_it(train, tmp_path, monkeypatch):
    def run(name, fails_at=0):
        def reach(step):
            if step == fails_at:
                raise ValueError("the script's error")

        for setting, value in {"FOLDER": tmp_path / name, "EVERY_STEPS": 100, "RESUME": "auto"}.items():
            monkeypatch.setenv(f"ELASWAVE_CHECKPOINT_{setting}", str(value))
        torch.manual_seed(0)
        net = nn.Linear(2, 2)
        optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
        with elaswave.join() as job:
            return train(job, net, optimizer, scheduler, reach), scheduler.last_epoch, net.weight.tolist()

    monkeypatch.chdir(tmp_path)
    with pytest.raises(ValueError, match="script's error"):
        run("failed", fails_at=4)
    assert [path.name for path in tmp_path.glob("failed/step-*")] == ["step-00000004"]
    assert run("failed") == run("healthy")
