"""The scripts of `long_runs`: one small training for each front end, with its default bars, loggers and evaluations.

They are texts, as a script for a library must know nothing of this package. `SAVE_AT` names the steps after which a
script writes the library's own checkpoint, and `RESUME_AT` the one that it resumes from.
"""

from typing import NamedTuple

COMMON = """\
import os
import time

import torch
from torch import nn
from torch.utils.data import DataLoader

STEPS, EPOCH_STEPS, BATCH = 10**7, 1000, 8
SAVE_AT = [*map(int, os.environ.get("SAVE_AT", "").split())]
RESUME_AT = int(os.environ.get("RESUME_AT", "0"))


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 256), nn.ReLU(), nn.Linear(256, 10))

    def forward(self, x, labels):
        return {"loss": nn.functional.cross_entropy(self.layers(x), labels)}


class Rows(torch.utils.data.Dataset):
    def __init__(self, count):
        self.x = torch.randn(count, 64)

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return {"x": self.x[index], "labels": self.x[index, :10].argmax()}


def stamp(step):
    with open(os.environ["STAMPS"], "a") as file:
        file.write(f"{os.getpid()} {step} {time.time()}\\n")


torch.manual_seed(0)
net, train, test = Net(), Rows(2 * EPOCH_STEPS * BATCH), Rows(4 * BATCH)
"""
_LOOP = """\
from tqdm import tqdm

import elaswave as ew

with ew.join() as job:
    {shard}
    optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    job.keep(net, optimizer, scheduler)
    steps = job.steps(DataLoader(train, BATCH, shuffle=True), batches_per_step=2, steps=STEPS)
    best = 9.0
    for step in tqdm(steps, disable=not job.is_main):
        for batch in step:
            net(**batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
        stamp(step.number)
        if step.ends_epoch:
            evaluation = job.share(DataLoader(test, BATCH))
            for batch in evaluation:
                with torch.no_grad():
                    evaluation.log(**net(**batch))
            best = min(best, evaluation["loss"])
"""
_TORCH = """\
import torch.distributed as dist
from torch.utils.data import DistributedSampler

dist.init_process_group("gloo")
{wrap}
optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
parts = net, optimizer, scheduler
if RESUME_AT:
    for part, state in zip(parts, torch.load(f"saved-{{RESUME_AT}}-{{dist.get_rank()}}.pt", weights_only=False)):
        part.load_state_dict(state)
step = RESUME_AT
while True:
    for batch in DataLoader(train, BATCH, sampler=DistributedSampler(train, seed=step)):
        net(**batch)["loss"].backward()
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        step += 1
        if step in SAVE_AT:
            torch.save([part.state_dict() for part in parts], f"saved-{{step}}-{{dist.get_rank()}}.pt")
        stamp(step)
"""
_ACCELERATE = """\
from accelerate import Accelerator
from tqdm import tqdm

accelerator = Accelerator(cpu=True)
optimizer = torch.optim.AdamW(net.parameters(), lr=1e-3)
scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
loaders = DataLoader(train, BATCH, shuffle=True), DataLoader(test, BATCH)
net, optimizer, loader, test_loader, scheduler = accelerator.prepare(net, optimizer, *loaders, scheduler)
if RESUME_AT:
    accelerator.load_state(f"saved-{RESUME_AT}")
step, results = RESUME_AT, []
bar = tqdm(total=STEPS, disable=not accelerator.is_main_process)
while True:
    net.train()
    for batch in accelerator.skip_first_batches(loader, step % EPOCH_STEPS) if step % EPOCH_STEPS else loader:
        accelerator.backward(net(**batch)["loss"])
        optimizer.step()
        scheduler.step()
        optimizer.zero_grad()
        step += 1
        bar.update()
        if step in SAVE_AT:
            accelerator.save_state(f"saved-{step}")
        stamp(step)
    net.eval()
    with torch.no_grad():
        losses = [accelerator.gather_for_metrics(net(**batch)["loss"].repeat(BATCH)) for batch in test_loader]
    results.append(torch.cat(losses).mean().item())
"""
_LIGHTNING = """\
import lightning


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = net

    def training_step(self, batch, _):
        loss = self.net(**batch)["loss"]
        self.log("loss", loss)
        return loss

    def validation_step(self, batch, _):
        self.log("test", self.net(**batch)["loss"])

    def on_train_batch_end(self, *_):
        if self.global_step in SAVE_AT and self.global_step > RESUME_AT:
            self.trainer.save_checkpoint(f"saved-{self.global_step}.ckpt")
        stamp(self.global_step)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters(), lr=1e-3)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


trainer = lightning.Trainer(accelerator="cpu", devices=2, strategy="ddp", max_steps=STEPS, max_epochs=-1)
loaders = DataLoader(train, BATCH, shuffle=True), DataLoader(test, BATCH)
trainer.fit(Module(), *loaders, ckpt_path=f"saved-{RESUME_AT}.ckpt" if RESUME_AT else None)
"""
_TRAINER = """\
from transformers import Trainer, TrainerCallback, TrainingArguments


class Stamps(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        control.should_save = state.global_step in SAVE_AT
        stamp(state.global_step)


arguments = TrainingArguments(
    ".", per_device_train_batch_size=BATCH, max_steps=STEPS, eval_strategy="epoch", save_strategy="no", use_cpu=True
)
trainer = Trainer(net, arguments, train_dataset=train, eval_dataset=test, callbacks=[Stamps()])
trainer.train(resume_from_checkpoint=f"checkpoint-{RESUME_AT}" if RESUME_AT else None)
"""
_FSDP = """\
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

fully_shard(net, mesh=init_device_mesh("cpu", (2,)))"""


class FrontEnd(NamedTuple):
    """A front end's elastic and plain scripts for two workers, without their `COMMON` beginning."""

    elastic: str  # for `elaswave run`
    plain: str  # for torchrun
    library: str  # that it imports


FRONT_ENDS = {
    "loop": FrontEnd(
        _LOOP.format(shard=""), _TORCH.format(wrap="net = nn.parallel.DistributedDataParallel(net)"), "tqdm"
    ),
    "sharded": FrontEnd(
        _LOOP.format(shard="from torch.distributed.fsdp import fully_shard\n\n    fully_shard(net, mesh=job.mesh())"),
        _TORCH.format(wrap=_FSDP),
        "tqdm",
    ),
    "accelerate": FrontEnd(_ACCELERATE, _ACCELERATE, "accelerate"),
    "lightning": FrontEnd(_LIGHTNING, _LIGHTNING, "lightning"),
    "trainer": FrontEnd(_TRAINER, _TRAINER, "transformers"),
}
