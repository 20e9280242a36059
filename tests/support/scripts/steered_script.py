"""An unedited script whose ranks sum their losses over an epoch, and reduce them for a scheduler or only for a log.

FRAMEWORK is accelerate, sharded, trainer or lightning; USE is plateau, log, or count for no collective.
DIE=place:step kills rank 1 there.
"""

# ruff: noqa: T201
import os
import signal
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

EPOCHS = 4
FRAMEWORK = os.environ["FRAMEWORK"]
STEERS = os.environ["USE"] == "plateau"
COUNTS = os.environ["USE"] == "count"
TARGETS = torch.tensor([3.0, 12.0, 0.0]).repeat(4)[:, None] + torch.arange(12)[:, None] / 8


def die(place, step):
    if os.environ.get("DIE") == f"{place}:{step}" and dist.get_rank() == 1 and not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(1, 6)

    def forward(self, y):
        return (self.layer(torch.ones(1, 1)) - y).square().mean()


def summand(loss):
    return 1.0 if COUNTS else loss.detach()


def plateau_of(optimizer):
    return torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, factor=0.5, patience=0, threshold=0.1)


def end_epoch(own_total, plateau):
    if COUNTS:
        print(f"TOTAL {own_total.item():.2f};", flush=True)
        return
    total = own_total.clone()
    dist.all_reduce(total)
    if STEERS:
        plateau.step(total.item())
    print(f"TOTAL {total.item():.2f};", flush=True)


def with_accelerate():
    from accelerate import Accelerator, FullyShardedDataParallelPlugin

    plugin = FullyShardedDataParallelPlugin(fsdp_version=2) if FRAMEWORK == "sharded" else None
    accelerator = Accelerator(cpu=True, fsdp_plugin=plugin)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    plateau = plateau_of(optimizer)
    model, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(TARGETS, 1))
    steps = 0
    for epoch in range(EPOCHS):
        die("epoch", steps + 1)
        total = torch.zeros(())
        for y in loader:
            die("batch", steps + 1)
            loss = model(y)
            accelerator.backward(loss)
            die("tail", steps + 1)
            optimizer.step()
            optimizer.zero_grad()
            total += summand(loss)
            steps += 1
        assert steps == (epoch + 1) * len(loader)
        end_epoch(total, plateau)
    print(f"STEPS {steps};", flush=True)
    accelerator.end_training()


def with_trainer():
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            die("batch", self.state.global_step + 1)
            loss = model(inputs["y"])
            self.total += summand(loss)
            return loss

    class Callback(transformers.TrainerCallback):
        def on_epoch_end(self, *_, **__):
            end_epoch(trainer.total, plateau)
            trainer.total = torch.zeros(())

    quiet = {"save_strategy": "no", "report_to": [], "disable_tqdm": True}
    sizes = {"per_device_train_batch_size": 1, "num_train_epochs": EPOCHS}
    arguments = transformers.TrainingArguments("out", use_cpu=True, **sizes, **quiet)
    model = Net()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    plateau = plateau_of(optimizer)
    optimizers = optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 1.0)
    rows = [{"y": y} for y in TARGETS]
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Callback()], optimizers=optimizers)
    trainer.total = torch.zeros(())
    trainer.train()


def with_lightning():
    import lightning
    import torchmetrics

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()
            self.total = torchmetrics.SumMetric(sync_on_compute=not COUNTS)

        def training_step(self, y, index):
            die("batch", self.global_step + 1)
            loss = self.net(y)
            self.total.update(summand(loss))
            return loss

        def on_train_epoch_end(self):
            total = self.total.compute()
            self.log("total", total)
            print(f"TOTAL {total.item():.2f};", flush=True)
            self.total.reset()

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), 0.1)
            return [optimizer], [{"scheduler": plateau_of(optimizer), "monitor": "total"}] * STEERS

    quiet = dict.fromkeys(["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"], False)
    trainer = lightning.Trainer(accelerator="cpu", devices=3, strategy="ddp", max_epochs=EPOCHS, **quiet)
    trainer.fit(Module(), DataLoader(TARGETS, 1))


{"trainer": with_trainer, "lightning": with_lightning}.get(FRAMEWORK, with_accelerate)()
