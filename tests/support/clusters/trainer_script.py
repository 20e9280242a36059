"""A script for transformers' Trainer that knows nothing of elaswave."""

import hashlib
import os
import sys
import time

import torch
from transformers import Trainer, TrainerCallback, TrainingArguments


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(4, 8), torch.nn.Dropout(0.1), torch.nn.Linear(8, 1))

    def forward(self, x, labels):
        time.sleep(0 if os.path.exists("hurry") else 0.4)
        return {"loss": (self.layers(x) - labels).pow(2).mean()}


class PrintSteps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        if state.is_world_process_zero:
            sys.stdout.write(f"step {state.global_step} done\n")


sys.modules.setdefault("deepspeed", None)  # Accelerate would import it, which takes seconds on every node
torch.manual_seed(0)
data = [{"x": x, "labels": y} for x, y in zip(torch.randn(96, 4), torch.randn(96, 1), strict=True)]
model = Model()
arguments = TrainingArguments(
    "out",
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    max_steps=200,
    use_cpu=True,
    report_to=[],
    disable_tqdm=True,
)
Trainer(model, arguments, train_dataset=data, callbacks=[PrintSteps()]).train()
weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
sys.stdout.write(f"\nbits {hashlib.sha256(weights).hexdigest()[:16]}\n")
