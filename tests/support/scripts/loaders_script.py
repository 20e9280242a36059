"""An unedited Accelerate script that splits its batches, clips after each, and saves a file on every rank.

DIE=place:rank:count,... kills each of these ranks once. STREAM=1 trains on a stream. SAVES=main saves on the main
process alone, SAVES=all lets Accelerate name the folders, and SAVES=gathers calls a collective in the hook.
"""

import json
import os
import signal
from pathlib import Path

import torch
from accelerate import Accelerator, DataLoaderConfiguration, skip_first_batches
from accelerate.utils import ProjectConfiguration, gather_object
from torch.utils.data import DataLoader, IterableDataset

SAVES = os.environ.get("SAVES")


class Stream(IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


def die(place, rank):
    order = f"{place}:{rank}:{count}"
    if order in os.environ.get("DIE", "").split(",") and not Path(f"died {order}").exists():
        Path(f"died {order}").touch()
        os.kill(os.getpid(), signal.SIGKILL)


def say(key, value):
    accelerator.print(f"RESULT {key} = {json.dumps(value)};", flush=True)


def save_own_sum(models, weights, folder):
    total = accelerator.reduce(own_sum, "sum") if SAVES == "gathers" else 0
    die("hook", accelerator.process_index)
    Path(folder, f"sum-{accelerator.process_index}").write_text(str(float(own_sum + total)))


config = DataLoaderConfiguration(split_batches=True)
project = ProjectConfiguration("saved", automatic_checkpoint_naming=SAVES == "all")
accelerator = Accelerator(cpu=True, gradient_accumulation_steps=3, dataloader_config=config, project_config=project)
accelerator.register_save_state_pre_hook(save_own_sum)
count = 0
with accelerator.split_between_processes([*range(5)]) as part:
    die("split", part[0] // 3)
    say("parts", gather_object([sum(part)]))
torch.manual_seed(0)
model = torch.nn.Linear(3, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)
rows, held_out = torch.randn(34, 3), torch.randn(11, 3)
loader = DataLoader(Stream(rows) if os.environ.get("STREAM") else rows, 4, drop_last=True)
model, optimizer, scheduler, loader, *evaluations = accelerator.prepare(
    model, optimizer, scheduler, loader, DataLoader(held_out, 4), DataLoader(Stream(held_out), 4)
)
own_sum = torch.zeros(())
for epoch in range(3):
    model.train()
    for x in loader if epoch else skip_first_batches(loader, 3):
        count += 1
        die("batch", accelerator.process_index)
        with accelerator.accumulate(model):
            accelerator.backward(model(x).square().mean())
            accelerator.clip_grad_norm_(model.parameters(), 0.4)
            optimizer.step()
            scheduler.step()
            optimizer.zero_grad()
        own_sum += x.sum()
    model.eval()
    for number, evaluation in enumerate(evaluations):
        with torch.no_grad():
            outputs = torch.cat([accelerator.gather_for_metrics(model(x)) for x in evaluation])
        say(f"evaluation {epoch} {number}", [len(outputs), outputs.sum().item(), int(evaluation.end_of_dataloader)])
    if SAVES != "main" or accelerator.is_main_process:
        accelerator.save_state(f"saved/{epoch}")
say("ranks", gather_object([evaluations[0].batch_sampler.process_index]))
say("weights", accelerator.unwrap_model(model).weight.flatten().tolist())
accelerator.end_training()
if accelerator.is_last_process:
    die("last", 1)
    Path("saved/sum-last").write_text("1")
