"""An unedited Lightning script whose validations and test collect, gather and synchronize, over uneven rows.

DIE="place:rank:call epoch" kills a rank once; RESUME names a checkpoint. With SEEDS_BY_RANK the first weights differ,
and the main worker needs a successor, as the script has read its rank. AVERAGES validates averaged weights.
"""

import csv
import json
import os
import signal
from pathlib import Path

import lightning
import torch
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.utils.data import DataLoader
from torchmetrics import MeanSquaredError

SCORES = [[5.0, 5.0, 5.0], [4.0, 6.0, 4.0], [3.0, 4.0, 4.5], [2.0, 3.0, 4.7], [1.0, 2.0, 3.0]]  # by epoch and rank


def say(key, value):
    os.write(1, f"RESULT {key} = {json.dumps(value)};\n".encode())


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6))
        self.metric = MeanSquaredError()
        self.register_buffer("total", torch.zeros(()))
        self.errors = []
        self.largest = []

    def die(self, place):
        call = "sanity" if self.trainer.sanity_checking else self.trainer.state.fn.value
        order = f"{place}:{self.global_rank}:{call} {self.current_epoch}"
        if order == os.environ.get("DIE") and not Path("died").exists():
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def training_step(self, x, _):
        self.die("batch")
        return (self.net(x) - x.sin()).square().mean()

    def validation_step(self, x, index):
        os.write(1, f"BATCH {index} of {self.global_rank} of {self.trainer.world_size}: {x[:, 0].tolist()};\n".encode())
        output = self.net(x)
        errors = (output - x.sin()).square().mean(1)
        self.errors.append(errors + index)
        self.metric.update(output, x.sin())
        self.log("error", errors.mean(), sync_dist=True)
        self.log("own", errors.mean())
        self.log("metric", self.metric)
        self.die("evaluation")
        self.largest.append(self.all_gather(errors.max()).tolist())

    def on_validation_epoch_end(self):
        self.die("end")
        self.log("spread", torch.cat(self.errors).std(), sync_dist=True)
        self.log("scripted", SCORES[self.current_epoch][self.global_rank])
        errors = self.all_gather(torch.cat(self.errors))
        self.log("score", errors[-1].mean())
        self.total += errors.mean()
        if self.trainer.is_global_zero:
            state = self.trainer.state
            say(f"{state.fn.value} {state.stage.value} {self.current_epoch}", [errors.tolist(), self.largest])
        if self.trainer.validating and self.trainer.state.fn == "fit":
            self.logger.log_metrics({"direct": errors.mean().item()}, self.current_epoch)
            self.trainer.save_checkpoint(f"own/{errors.mean():.3f}.ckpt")
        self.errors.clear()
        self.largest = []

    test_step = validation_step
    on_test_epoch_end = on_validation_epoch_end

    def on_validation_end(self):
        assert self.metric.update_called, "Lightning resets it after this hook"

    def on_train_epoch_end(self):
        if self.trainer.is_global_zero:
            metrics = self.trainer.callback_metrics
            names = ("error", "own", "metric", "score", "spread")
            say(f"logged {self.current_epoch}", [metrics[name].item() for name in names])

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


torch.manual_seed(int(os.environ["RANK"]) if "SEEDS_BY_RANK" in os.environ else 0)
module = Module()
torch.manual_seed(1)
loader = DataLoader(torch.randn(1, 6).repeat(36, 1), 4)  # so that their order, which is not DDP's, has no effect
validation = DataLoader(torch.randn(29, 6), 4)
saving = ModelCheckpoint("saved", "{epoch}", "scripted")
averaging = [EMAWeightAveraging(decay=0.9)] if "AVERAGES" in os.environ else []
trainer = lightning.Trainer(
    accelerator="cpu",
    devices=3,
    strategy=os.environ.get("STRATEGY", "ddp"),
    max_epochs=len(SCORES),
    callbacks=[saving, EarlyStopping("scripted", patience=2), *averaging],
    logger=CSVLogger("logs", version=0),
    enable_progress_bar=False,
    enable_model_summary=False,
)
(validated,) = trainer.validate(module, validation, verbose=False)
trainer.fit(module, loader, validation, ckpt_path=os.environ.get("RESUME"))
(tested,) = trainer.test(module, validation, verbose=False)
if trainer.is_global_zero:
    say("validated", [validated[name] for name in sorted(validated)])
    say("tested", [tested[name] for name in sorted(tested)])
    rows = [*csv.DictReader(Path("logs/lightning_logs/version_0/metrics.csv").read_text().splitlines())]
    say("rows", [[float(row[name]) for row in rows if row.get(name)] for name in ("direct", "spread")])
    say("saved", sorted(float(path.stem) for path in Path("own").glob("*.ckpt")))
    say("total", module.total.item())
    say("best", [saving.best_model_score.item(), trainer.current_epoch])
