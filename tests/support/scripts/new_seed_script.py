"""An unedited script whose later processes choose another seed. As Hydra does, it catches every exception.

Usage: new_seed_script.py FRAMEWORK. With SPLITS, the seed also chooses the training data.
"""

import json
import os
import sys
from importlib import import_module
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader

IS_FIRST = os.environ.get("ELASWAVE_SPARE") != "1" and not Path("logs").exists()
SEED = 1 if IS_FIRST else 2
ROWS = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))


class Model(nn.Sequential):
    def __init__(self):
        super().__init__(nn.Linear(4, 4), nn.Dropout(0.2), nn.Linear(4, 4))

    def forward(self, x):
        return {"loss": (super().forward(x) - x.sin()).square().mean()}


def samples():
    return [{"x": row} for row in (ROWS[torch.randperm(len(ROWS))] if "SPLITS" in os.environ else ROWS)[:16]]


def with_trainer():
    transformers = import_module("transformers")
    transformers.set_seed(SEED)
    arguments = transformers.TrainingArguments("out", 2, seed=SEED, use_cpu=True, disable_tqdm=True)
    trainer = transformers.Trainer(Model(), arguments, train_dataset=samples())
    trainer.accelerator.wait_for_everyone()
    if trainer.is_world_process_zero():
        os.system("mkdir -p logs")  # later workers would not see a folder that the setup has made itself
    trainer.train()
    return trainer.model, trainer.is_world_process_zero()


def with_lightning():
    lightning = import_module("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def setup(self, stage):
            self.trainer.strategy.barrier()
            if self.trainer.is_global_zero:
                os.system("mkdir -p logs")  # later workers would not see a folder that the setup has made itself

        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    lightning.seed_everything(SEED, workers=True)
    module = Module()
    trainer = lightning.Trainer(accelerator="cpu", devices=2, max_epochs=3, logger=False, enable_progress_bar=False)
    trainer.fit(module, DataLoader(samples(), 2, shuffle=True))
    return module, trainer.is_global_zero


try:
    model, is_main = globals()[f"with_{sys.argv[1]}"]()
except Exception as error:
    sys.exit(f"caught {error!r}")
if is_main:
    Path("result.json").write_text(json.dumps([weight.tolist() for weight in model.parameters()]))
