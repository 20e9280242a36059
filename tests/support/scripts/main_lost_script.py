"""Scripts whose main process is killed just before it writes something: once for each name after the folder.

Usage: main_lost_script.py accelerate|fabric|transformers|lightning FOLDER [PLACE...]
"""

import os
import signal
import sys
from contextlib import suppress
from pathlib import Path

import elaswave.auto  # noqa: F401

# isort: split
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

FOLDER = Path(sys.argv[2])
torch.manual_seed(0)
X = torch.randn(48, 8)
Y = (X[:, 0] > 0).long()


def die_once(place):
    if place in sys.argv[3:]:
        with suppress(FileExistsError):
            FOLDER.with_name(f"died in {place}").touch(exist_ok=False)
            os.kill(os.getpid(), signal.SIGKILL)


def write(name, model):
    die_once(name)
    FOLDER.mkdir(exist_ok=True)
    (FOLDER / name).write_text(repr([parameter.tolist() for parameter in model.parameters()]))


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    model = nn.Linear(8, 2)
    parts = model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(TensorDataset(X, Y), 2, shuffle=True)
    model, optimizer, loader = accelerator.prepare(*parts)
    done = 0
    for number, (inputs, labels) in enumerate(loader):
        accelerator.backward(cross_entropy(model(inputs), labels) * (1 + number))
        optimizer.step()
        optimizer.zero_grad()
        done += 1  # noqa: SIM113
        if number == 2 and accelerator.is_main_process:
            write("step", model)
        if done >= 6:
            break
    accelerator.end_training()
    if accelerator.is_main_process:
        write("end", model)


def with_fabric():
    import lightning as L

    fabric = L.Fabric(accelerator="cpu")
    model = nn.Linear(8, 2)
    model, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1))
    for number, (inputs, labels) in enumerate(fabric.setup_dataloaders(DataLoader(TensorDataset(X, Y), 2))):
        fabric.backward(cross_entropy(model(inputs), labels))
        optimizer.step()
        optimizer.zero_grad()
        if number == 2 and fabric.is_global_zero:
            write("step", model)
        if number == 5:
            break
    if fabric.is_global_zero:
        write("end", model)


def with_transformers():
    from transformers import Trainer, TrainingArguments

    class Classifier(nn.Linear):
        def forward(self, inputs, labels):
            logits = super().forward(inputs)
            return {"loss": cross_entropy(logits, labels), "logits": logits}

    def metrics(_):
        if trainer.state.is_world_process_zero:
            die_once("evaluation")
        return {}

    data = [{"inputs": inputs, "labels": label} for inputs, label in zip(X, Y, strict=True)]
    arguments = TrainingArguments(FOLDER, max_steps=3, save_strategy="no", use_cpu=True, disable_tqdm=True)
    trainer = Trainer(Classifier(8, 2), arguments, train_dataset=data, eval_dataset=data, compute_metrics=metrics)
    trainer.train()
    trainer.save_model()
    trainer.save_metrics("eval", {"loss": trainer.evaluate()["eval_loss"]})
    if trainer.is_world_process_zero():
        write("end", trainer.model)


def with_lightning():
    import lightning as L
    from lightning.pytorch.loggers import CSVLogger

    class Classifier(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = nn.Linear(8, 2)

        def training_step(self, batch):
            return cross_entropy(self.net(batch[0]), batch[1])

        def test_step(self, batch):
            if self.trainer.is_global_zero:
                die_once("evaluation")
            self.log("test_loss", self.training_step(batch))

        def on_train_epoch_end(self):
            self.log("epochs", 1.0)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    model, loader = Classifier(), DataLoader(TensorDataset(X, Y), 4)
    trainer = L.Trainer(
        accelerator="cpu", max_epochs=1, logger=CSVLogger(FOLDER, version=0), enable_checkpointing=False
    )
    trainer.fit(model, loader)
    trainer.test(model, loader)
    if trainer.is_global_zero:
        write("end", model)


globals()[f"with_{sys.argv[1]}"]()
