"""An unedited Accelerate script that keeps all its results in objects of libraries. DIE=body kills rank 1 once."""

import hashlib
import os
import signal
from pathlib import Path

import numpy as np
import torch
from accelerate import Accelerator
from sklearn.preprocessing import StandardScaler
from support.library import Average, Meter, Meters
from torch.utils.data import DataLoader
from tqdm import tqdm

accelerator = Accelerator(cpu=True)
torch.manual_seed(0)
net = torch.nn.Linear(4, 4)
optimizer = torch.optim.SGD(net.parameters(), 0.1)
model, optimizer, loader = accelerator.prepare(net, optimizer, DataLoader(torch.randn(72, 4), 4))
statistics = StandardScaler()
average = Average(torch.zeros)
opaque = Meter(digest=hashlib.sha256())
buffer = Meter(rows=np.zeros(100_000))
table = Meter(rows=np.zeros(100_000))
bar = tqdm(disable=True)
bodies = 0
for _ in range(2):
    meters = Meters()
    for x in loader:
        bodies += 1
        statistics.partial_fit(x.numpy())
        loss = (model(x) - x.sin()).square().mean()
        for meter in meters, opaque, buffer:
            meter.update(loss.item())
        if str(bodies) == os.environ.get("DIE") and accelerator.process_index == 1 and not Path("died").exists():
            Path("died").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        average.update(net.bias.detach().sum())
        bar.update()
results = {
    "statistics": [statistics.n_samples_seen_, *statistics.mean_],
    "meters": [meters.by_name["loss"].count, buffer.sum],
    "average": [average.shadow["weight"][0]],
}
for key, values in results.items():
    accelerator.print(f"RESULT {key} = {accelerator.gather(torch.tensor(values)).tolist()};", flush=True)
accelerator.end_training()
