"""An unedited script that runs the code of the variables BEFORE, DURING (after each step) and AFTER its training.

FIRST runs before a framework is imported. SKIPS is an expression for whether a loop leaves the batch out.
"""

import hashlib
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

exec(os.environ.get("FIRST", ""))

from accelerate import Accelerator  # noqa: E402
from support.replaced import await_members  # noqa: E402
from torch.distributed import get_rank  # noqa: E402

kind, steps = sys.argv[1], int(sys.argv[2])
torch.manual_seed(0)
samples = torch.randn(2 * steps, 4)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().sum()}


def summed(tensor):
    total = tensor.clone()
    dist.all_reduce(total)
    return total


def run(place, step=0):
    exec(os.environ.get(place, ""), globals(), {"step": step})


def die_once():
    if not Path("died").exists():
        Path("died").touch()
        os.kill(os.getpid(), 9)


def wait_for(is_ready):
    deadline = time.monotonic() + 100
    while not is_ready():
        assert time.monotonic() < deadline
        time.sleep(0.02)


def wait_for_two():
    await_members(sys.modules["elaswave.integrations.interface.launched"].role.job, 2)


def train_with_accelerate():
    accelerator = Accelerator(cpu=True)
    run("BEFORE")
    loader = DataLoader(samples)
    prepared, optimizer, loader = accelerator.prepare(model, torch.optim.Adam(model.parameters()), loader)
    for step, x in enumerate(loader, 1):
        loss = prepared(x)["loss"]
        if eval(os.environ.get("SKIPS", "False"), globals(), {"loss": loss}):
            continue
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        run("DURING", step)
    return accelerator


def train_with_trainer():
    transformers = __import__("transformers")

    class During(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            run("DURING", state.global_step)

    options = {"deepspeed": {"zero_optimization": {"stage": int(kind[-1])}}} if "zero" in kind else {}
    options |= {"per_device_train_batch_size": 1, "save_strategy": "no", "use_cpu": True, "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", max_steps=steps, **options)
    run("BEFORE")
    trainer = transformers.Trainer(model, arguments, train_dataset=[{"x": x} for x in samples], callbacks=[During()])
    trainer.train()
    return trainer


model = Model(4, 2)
framework = train_with_accelerate() if kind == "accelerate" else train_with_trainer()
run("AFTER")
weight = getattr(model.weight, "full_tensor", model.weight.clone)()
if get_rank() == 0:
    run("SAVING")
    with open("result", "a") as file:
        file.write(hashlib.sha256(weight.detach().numpy().tobytes()).hexdigest() + "\n")
