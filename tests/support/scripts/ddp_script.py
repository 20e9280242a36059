"""A script for torchrun that knows nothing of elaswave: DistributedDataParallel, and a snapshot after every epoch.

`FOLDER KILLS`: KILLS names moments, such as `backward-2-1`, in which a process kills itself once: the place, the epoch
and the rank.
"""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

EPOCHS = 4
folder, kills = Path(sys.argv[1]), sys.argv[2].split(",")
snapshot = folder / "snapshot.pt"


def at(place: str, epoch: int) -> None:
    moment = f"{place}-{epoch}-{os.environ['RANK']}"
    if moment in kills and not (folder / moment).exists():
        (folder / moment).touch()
        os.kill(os.getpid(), signal.SIGKILL)


def save(epoch: int) -> None:
    with open(folder / "aside.pt", "wb") as file:
        file.write(b"half of a snapshot")
        file.flush()
        at("save", epoch)
    torch.save([model.module.state_dict(), optimizer.state_dict(), epoch], folder / "aside.pt")
    (folder / "aside.pt").replace(snapshot)


at("start", 0)
dist.init_process_group("gloo")
torch.manual_seed(1)
layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.ReLU(), torch.nn.Linear(8, 1))
# Otherwise DDP orders its buckets anew after each start's first batch, and a sum of three rounds otherwise then.
model = DistributedDataParallel(layers, find_unused_parameters=True)
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
data = TensorDataset(torch.randn(24, 4), torch.randn(24, 1))
sampler = DistributedSampler(data)
done = 0
if snapshot.exists():
    weights, state, done = torch.load(snapshot)
    model.module.load_state_dict(weights)
    optimizer.load_state_dict(state)
for epoch in range(done + 1, EPOCHS + 1):
    sampler.set_epoch(epoch)
    for step, (x, y) in enumerate(DataLoader(data, batch_size=2, sampler=sampler)):
        loss = (model(x) - y).pow(2).mean()
        at("forward", epoch)
        loss.backward()
        at("backward", epoch)
        if step % 2:
            optimizer.step()
            optimizer.zero_grad()
    if dist.get_rank() == 0:
        save(epoch)
    dist.barrier()
dist.destroy_process_group()
at("end", EPOCHS)
(folder / f"done-{os.environ['RANK']}").touch()
