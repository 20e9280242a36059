"""Ordinary scripts for Lightning's Trainer and for Fabric: batch norm, dropout, accumulation, clipping, validation.

Usage: lightning_script.py trainer|fabric FOLDER
"""

import hashlib
import logging
import sys
import warnings

import lightning as L
import torch
from lightning.pytorch.callbacks import EarlyStopping, EMAWeightAveraging, ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger
from support.replaced import await_newcomer, share_outputs
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from elaswave.integrations.lightning import FabricStrategy

logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
warnings.filterwarnings("ignore")


class Classifier(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.steps = 0  # only the checkpoint hooks save it
        self.net = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 2))

    def prepare_data(self):
        sys.stdout.write("data prepared\n")

    def forward(self, x):
        return self.net(x)

    def training_step(self, batch, number):
        loss = cross_entropy(self(batch[0]), batch[1]) * (1 + self.steps / 10)
        self.log("train_loss", loss, on_epoch=True)
        return loss

    def validation_step(self, batch, number):
        self.log("val_loss", cross_entropy(self(batch[0]), batch[1]))

    def on_save_checkpoint(self, checkpoint):
        checkpoint["steps"] = self.steps

    def on_load_checkpoint(self, checkpoint):
        self.steps = checkpoint["steps"]

    def on_train_batch_end(self, *_):
        self.steps += 1
        await_newcomer(self.trainer.strategy.job, self.trainer.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.8)]


def main():
    share_outputs()
    L.seed_everything(0)
    x = torch.randn(104, 8)
    data = TensorDataset(x, (x[:, 0] > 0).long())
    train, test = DataLoader(data, 4, shuffle=True), DataLoader(data, 16)
    model = Classifier()
    if sys.argv[1] == "trainer":
        trainer = L.Trainer(
            accelerator="cpu",
            strategy="elaswave",
            max_epochs=4,
            accumulate_grad_batches=2,
            gradient_clip_val=1.0,
            callbacks=[
                EarlyStopping("val_loss", patience=2),
                EMAWeightAveraging(decay=0.9),
                ModelCheckpoint(sys.argv[2], monitor="val_loss"),
            ],
            logger=CSVLogger(sys.argv[2]),
            log_every_n_steps=1,
            enable_progress_bar=False,
            enable_model_summary=False,
        )
        trainer.fit(model, train, test)
        if trainer.is_global_zero:
            sys.stdout.write(f"step {trainer.global_step} best {trainer.checkpoint_callback.best_model_score:.6f}\n")
    else:
        for epochs in (3, 1):  # two trainings
            fabric = L.Fabric(accelerator="cpu", strategy=FabricStrategy(accumulate=2))
            fabric.launch()
            optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 5)
            found, optimizer, scheduler = fabric.setup(model, optimizer, scheduler=scheduler)
            batches = fabric.setup_dataloaders(train)
            for _ in range(epochs):
                found.train()
                for inputs, labels in batches:
                    optimizer.zero_grad()
                    fabric.backward(cross_entropy(found(inputs), labels))
                    fabric.clip_gradients(found, optimizer, max_norm=1.0)
                    optimizer.step()
                    scheduler.step()
                    if fabric.strategy.is_whole:
                        await_newcomer(fabric.strategy.job, fabric.strategy.job.step + 1)
                fabric.print(f"best of {fabric.strategy.job.step}")
                fabric.save(f"{sys.argv[2]}/last.ckpt", {"model": found, "optimizer": optimizer})
    found = hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.state_dict().values()))
    sys.stdout.write(f"bits {found.hexdigest()[:16]}\n")


main()
