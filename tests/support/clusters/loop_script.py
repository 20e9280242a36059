"""A loop of one's own that says nothing of checkpoints.

SAVE_S: every save takes so much longer, as with a large model; with a file `stall` it never ends.
BALLAST_MB: its checkpoints have this size. KILL_IN_UPLOAD: writers to S3 die, once at each of two points.
"""

import hashlib
import os
import signal
import sys
import time

import torch
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew


def slow_save(*arguments, save=torch.save, **options):
    if not os.path.exists("hurry"):
        time.sleep(1000 if os.path.exists("stall") else float(os.environ.get("SAVE_S", 0)))
    save(*arguments, **options)


def die_in_uploads():
    from fsspec.asyn import sync_wrapper
    from s3fs import S3FileSystem

    call = S3FileSystem._call_s3

    async def call_or_die(store, method, *arguments, **options):
        is_manifest = method == "put_object" and options["Key"].endswith("elaswave.json")
        if (is_manifest or options.get("PartNumber") == 2) and not os.path.exists(f"killed-{method}"):
            open(f"killed-{method}", "w").close()
            os.kill(os.getpid(), signal.SIGKILL)
        return await call(store, method, *arguments, **options)

    S3FileSystem._call_s3 = call_or_die
    S3FileSystem.call_s3 = sync_wrapper(call_or_die)


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))
        self.ballast = torch.nn.Parameter(torch.ones(int(os.environ.get("BALLAST_MB", 0)) << 18), requires_grad=False)

    def forward(self, x):
        time.sleep(0 if os.path.exists("hurry") else 0.3)
        return self.layers(x)


torch.save = slow_save
if "KILL_IN_UPLOAD" in os.environ:
    die_in_uploads()
torch.manual_seed(0)
loader = DataLoader(TensorDataset(torch.randn(96, 4), torch.randn(96, 1)), batch_size=2, shuffle=True)
model = Model()
optimizer = torch.optim.AdamW(model.layers.parameters(), lr=0.01)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(loader, batches_per_step=3, steps=300):
        for x, y in step:
            (model(x) - y).pow(2).mean().backward()
        optimizer.step()
        if job.is_main:
            sys.stdout.write(f"step {step.number} done\n")
    if job.is_main:
        weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.layers.parameters())
        sys.stdout.write(f"bits {hashlib.sha256(weights).hexdigest()[:16]}\n")
