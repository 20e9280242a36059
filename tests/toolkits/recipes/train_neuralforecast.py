"""Trains NHITS with NeuralForecast, which has no command of its own."""

import pandas as pd
from neuralforecast import NeuralForecast
from neuralforecast.models import NHITS
from pytorch_lightning.callbacks import ModelCheckpoint

model = NHITS(
    h=4,
    input_size=8,
    mlp_units=3 * [[8, 8]],
    batch_size=2,
    windows_batch_size=8,
    max_steps=12,
    val_check_steps=4,
    accelerator="cpu",
    devices=2,
    enable_checkpointing=True,
    callbacks=[ModelCheckpoint("out", every_n_train_steps=4, save_last=True)],
)
NeuralForecast([model], freq=1).fit(pd.read_csv("data.csv"), val_size=4)
