"""An unedited script of Lightning that accumulates, and whose loss depends on the counters of the Trainer's loop.

The variable CASE has its sizes, and `kills`: the epoch, batch and rank at which a worker kills itself once.
"""

import json
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import lightning
import torch
from torch.utils.data import DataLoader

CASE = SimpleNamespace(**json.loads(os.environ["CASE"]))


def say(line):
    os.write(1, f"{line};\n".encode())


class Module(lightning.LightningModule):
    count = 0  # of hooks

    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.2), torch.nn.Linear(8, 1))

    def on_after_batch_transfer(self, batch, _):
        return batch.pop("x") + 0.1 * torch.randn(4)

    def training_step(self, x, index):
        place = [self.current_epoch, index, self.global_rank]
        if place in CASE.kills and not (marker := Path(CASE.folder, f"killed {place}")).exists():
            marker.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        say(f"batch of step {self.global_step} on {os.getpid()}")
        factor = 1 + index / 10 + self.trainer.fit_loop.total_batch_idx / 20 + self.trainer.is_last_batch
        loss = (factor + self.count % 7 / 7) * self.net(x).square().mean()
        self.log("loss", loss)
        return loss

    if CASE.has_hooks:

        def on_train_batch_start(self, x, index):
            self.count += 1 + int(torch.randint(3, ()))

        def on_train_batch_end(self, outputs, x, index):
            self.count += outputs["loss"].numel() + self.trainer.callback_metrics["loss"].numel()
            if index == 3:
                self.trainer.save_checkpoint(Path(CASE.folder, "between.ckpt"))

    def optimizer_step(self, epoch, index, optimizer, closure):
        self.count += CASE.has_hooks
        if CASE.gathers:
            say(f"ranks {self.all_gather(torch.tensor(self.global_rank)).tolist()}")
        optimizer.step(closure)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01, momentum=0.5)


lightning.seed_everything(0)
trainer = lightning.Trainer(
    accelerator="cpu",
    strategy=lightning.pytorch.strategies.FSDPStrategy() if CASE.is_sharded else "ddp",
    max_epochs=CASE.epochs,
    max_time={"days": 1},
    accumulate_grad_batches=CASE.accumulation,
    logger=False,
    enable_checkpointing=False,
    enable_progress_bar=False,
    enable_model_summary=False,
)
trainer.fit(Module(), DataLoader([{"x": x} for x in torch.randn(CASE.batches, 4)]))
if trainer.is_global_zero:
    say(f"result {trainer.global_step} {trainer.fit_loop.total_batch_idx} {float(trainer.callback_metrics['loss'])}")
