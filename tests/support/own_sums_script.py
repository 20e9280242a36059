"""An unedited script of the Trainer or Lightning in which each rank counts its own samples, and all sum them later.

The variable CASE says in what framework, and has `kills`: the step, place and rank at which a worker kills itself once.
"""

import json
import os
import signal
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import torch
import torch.distributed as dist
from support.library import Meter
from torch.utils.data import DataLoader

CASE = SimpleNamespace(**json.loads(os.environ["CASE"]))
DEVICE = torch.device("pretend", 0) if hasattr(torch, "pretend") else None
if DEVICE:  # snapshots travel behind the next step there
    import_module("support.window_kills")  # by an import statement, this script would count as a user of elaswave
ROWS = 2  # of a batch
EPOCHS = 3


def die_once(step, place):
    marker = Path(f"died in step {step}")
    if [step, place, dist.get_rank()] in CASE.kills and not marker.exists():
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)


def show(key, value):
    os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())


class Block(torch.nn.Linear):
    pass


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = Block(1, 4)
        self.last = Block(4, 1)
        self.to(DEVICE)  # FSDP2 can't move a model there

    def forward(self, x):
        return (self.last(self.first(x / 10).tanh()) - x.sin()).square().mean()


class Counts:
    """`samples` is the same on all ranks of a healthy job, and only `total` and `meter` outlast an epoch."""

    def __init__(self):
        self.total = torch.zeros(())
        self.meter = Meter()
        self.reset()

    def reset(self):
        self.samples = 0
        self.seen = []

    def add(self, x):
        x = x.cpu()
        self.total += x.sum()
        self.meter.update(x.sum().item())
        self.samples += len(x)
        self.seen += x.flatten().int().tolist()

    def end_epoch(self, epoch):
        parts = [None] * dist.get_world_size()
        dist.all_gather_object(parts, [self.samples, self.seen])
        if dist.get_rank() == 0:
            show(f"samples {epoch}", sum(samples for samples, _ in parts))
            if getattr(CASE, "shows_shares", False):
                show(f"shares {epoch}", [samples for samples, _ in parts])
            show(f"seen {epoch}", sorted(number for _, seen in parts for number in seen))
        self.reset()

    def end_training(self):
        total = torch.tensor([self.total, self.meter.sum])
        dist.all_reduce(total)
        show("total", int(total[0]))
        show("meter", int(total[1]))


def samples():
    size = CASE.steps * CASE.accumulation * CASE.workers * ROWS
    return [{"x": torch.tensor([float(number)])} for number in range(size)]


def with_trainer():
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            self.counts.add(inputs["x"])
            die_once(self.state.global_step + 1, "batch")
            return model(inputs["x"])

    class Callback(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            die_once(state.global_step, "behind")

        def on_epoch_end(self, args, state, control, **_):
            trainer.counts.end_epoch(round(state.epoch))

    fsdp = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": ["Block"]}}
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=not DEVICE,
        per_device_train_batch_size=ROWS,
        gradient_accumulation_steps=CASE.accumulation,
        num_train_epochs=EPOCHS,
        save_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **(fsdp if CASE.is_sharded else {}),
    )
    if DEVICE:  # transformers doesn't know it
        type(arguments).device = DEVICE
    trainer = Trainer(Net(), arguments, train_dataset=samples(), callbacks=[Callback()])
    trainer.counts = Counts()
    trainer.train()
    trainer.counts.end_training()


def with_lightning():
    """No variable leads to the module."""
    import lightning
    import torchmetrics

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()
            self.counts = Counts()
            self.metric = torchmetrics.SumMetric().to(DEVICE)
            self.logged = torchmetrics.SumMetric().to(DEVICE)

        def get_extra_state(self):
            return {"decay": 0.5}

        def set_extra_state(self, state):
            assert state == {"decay": 0.5}

        def training_step(self, batch, index):
            self.counts.add(batch["x"])
            self.metric.update(batch["x"])
            self.logged(batch["x"])
            self.log("logged", self.logged)  # Lightning finds such an object by its address
            die_once(self.global_step + 1, "batch")
            return self.net(batch["x"])

        def on_train_batch_end(self, *_):
            die_once(self.global_step, "behind")

        def on_train_epoch_end(self):
            self.counts.end_epoch(self.current_epoch + 1)
            total = self.metric.compute()
            if self.trainer.is_global_zero:
                show(f"metric {self.current_epoch + 1}", int(total))
            self.metric.reset()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    class Pretended(lightning.pytorch.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

        @staticmethod
        def get_parallel_devices(devices):
            return [DEVICE] * (devices if type(devices) is int else len(devices))

    strategies = lightning.pytorch.strategies
    trainer = lightning.Trainer(
        accelerator=Pretended() if DEVICE else "cpu",
        devices=CASE.workers,
        strategy=strategies.FSDPStrategy(auto_wrap_policy={Block}) if CASE.is_sharded else "ddp",
        max_epochs=EPOCHS,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(samples(), ROWS * CASE.accumulation))
    trainer.lightning_module.counts.end_training()


if __name__ == "__main__":
    globals()[f"with_{CASE.framework}"]()
