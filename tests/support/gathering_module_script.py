"""An unedited Lightning script whose validation and test gather, over uneven rows.

IN_BATCHES=1 gathers in each batch, too. DIE=place:rank:epoch kills a rank once; RESUME names a checkpoint.
"""

import json
import os
import signal
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import MeanSquaredError


def say(key, value):
    os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6))
        self.metric = MeanSquaredError()
        self.errors = []
        self.largest = []

    def die(self, place):
        order = f"{place}:{self.global_rank}:{self.current_epoch}"
        if order == os.environ.get("DIE") and not (self.trainer.sanity_checking or Path("died").exists()):
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def training_step(self, x, _):
        self.die("batch")
        return (self.net(x) - x.sin()).square().mean()

    def validation_step(self, x, index):
        output = self.net(x)
        errors = (output - x.sin()).square().mean(1)
        self.errors.append(errors + index)
        self.metric.update(output, x.sin())
        self.log("error", errors.mean(), sync_dist=True)
        self.log("own", errors.mean())
        self.log("metric", self.metric)
        self.die("evaluation")
        if os.environ.get("IN_BATCHES"):
            self.largest.append(self.all_gather(errors.max()).tolist())

    def on_validation_epoch_end(self):
        self.die("end")
        errors = self.all_gather(torch.cat(self.errors))
        self.log("score", errors[-1].mean())
        if self.trainer.is_global_zero:
            say(f"{self.trainer.state.stage.value} {self.current_epoch}", [errors.tolist(), self.largest])
        self.errors.clear()
        self.largest = []

    test_step = validation_step
    on_test_epoch_end = on_validation_epoch_end

    def on_train_epoch_end(self):
        if self.trainer.is_global_zero:
            metrics = self.trainer.callback_metrics
            say(f"logged {self.current_epoch}", [metrics[name].item() for name in ("error", "own", "metric", "score")])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


torch.manual_seed(0)
module = Module()
loader = DataLoader(torch.randn(1, 6).repeat(36, 1), 4)  # so that their order, which is not DDP's, has no effect
validation = DataLoader(torch.randn(29, 6), 4)
saving = ModelCheckpoint("saved", "{epoch}", "score", save_top_k=-1)
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=3,
    strategy="ddp",
    max_epochs=3,
    num_sanity_val_steps=int(os.environ.get("SANITY_STEPS", "2")),
    callbacks=[saving],
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(module, loader, validation, ckpt_path=os.environ.get("RESUME"))
(tested,) = trainer.test(module, validation, verbose=False)
if trainer.is_global_zero:
    say("tested", [tested[name] for name in sorted(tested)])
    say("best", saving.best_model_score.item())
