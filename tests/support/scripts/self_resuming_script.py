"""Unedited scripts that resume from their own newest file. One keeps an average on its main process only.

Arguments: `accelerate` or `trainer`, the folder for the files, the epochs, and further words:
`strict` refuses a folder that has files but no checkpoint; with `moody`, no successor of a running job can join.
With `dies-in-save` or `dies-at-end`, the first main process is killed there.
"""

import os
import signal
import sys
from pathlib import Path

import torch
from torch.utils.data import DataLoader

KIND, OUT, EPOCHS, *WORDS = sys.argv[1:]
OUT = Path(OUT)
torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
inputs = torch.randn(32, 4)


def is_moody():
    is_restart = Path(os.environ["ELASWAVE_RUN_FOLDER"], "going_back.json").exists()
    return "moody" in WORDS and "ELASWAVE_SUCCESSOR" in os.environ and not is_restart


def die_at(place):
    if place in WORDS and "ELASWAVE_SUCCESSOR" not in os.environ:
        os.kill(os.getpid(), signal.SIGKILL)


def with_accelerate():
    from accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    if accelerator.is_main_process:
        average = {"weight": model.weight.detach().clone(), "steps": 0}
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    prepared, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(inputs, batch_size=4))
    first_epoch = 0
    if (OUT / "last.pt").exists():
        saved = torch.load(OUT / "last.pt")
        model.load_state_dict(saved["model"])
        first_epoch = saved["epochs"]
        if accelerator.is_main_process:
            average = saved["average"]
    for epoch in range(first_epoch, first_epoch + 1 if is_moody() else int(EPOCHS)):
        for x in loader:
            accelerator.backward((prepared(x) - x.sum(1, keepdim=True)).square().mean() / (1 + epoch))
            optimizer.step()
            optimizer.zero_grad()
            if accelerator.is_main_process:
                average["weight"].lerp_(model.weight.detach(), 0.1)
                average["steps"] += 1
        accelerator.wait_for_everyone()
        if accelerator.is_main_process:
            die_at("dies-in-save" if epoch == 1 else "")
            torch.save({"model": model.state_dict(), "average": average, "epochs": epoch + 1}, OUT / "last.pt")
    if accelerator.is_main_process:
        die_at("dies-at-end")
        (OUT / "result").write_text(f"{average['steps']} {average['weight'].tolist()} {model.weight.tolist()}")
    accelerator.end_training()


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.linear = model

    def forward(self, x):
        return {"loss": (self.linear(x) - x.sum(1, keepdim=True)).square().mean()}


def with_trainer():
    from transformers import Trainer, TrainingArguments
    from transformers.trainer_utils import get_last_checkpoint

    saves = {"save_steps": 4, "save_total_limit": 1, "report_to": []}
    args = TrainingArguments(
        str(OUT), use_cpu=True, per_device_train_batch_size=4, num_train_epochs=int(EPOCHS), **saves
    )
    last = get_last_checkpoint(OUT)
    if args.should_save:
        if "strict" in WORDS and last is None and (OUT / "arguments").exists():
            raise ValueError("the folder is not empty")
        (OUT / "arguments").write_text(KIND)
    trainer = Trainer(Regression(), args, train_dataset=[{"x": x} for x in inputs])
    trainer.train(resume_from_checkpoint=last)
    if args.should_save:
        origin = last and "strict" not in WORDS and Path(last).name
        (OUT / "result").write_text(f"{trainer.state.global_step} {origin or None} {model.weight.tolist()}")


with_trainer() if KIND == "trainer" else with_accelerate()
