"""An ordinary loop of Accelerate's own style: batch norm, dropout, accumulation, clipping, a schedule, evaluation.

It goes on from the latest checkpoint that it finds. Usage: accelerate_script.py FOLDER
"""

import hashlib
import os
import sys
from pathlib import Path

import torch
from support.replaced import await_newcomer, share_outputs
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from elaswave.integrations.accelerate import Accelerator


def main():
    share_outputs()
    accelerator = Accelerator(gradient_accumulation_steps=2, cpu=True)
    torch.manual_seed(0)
    x = torch.randn(104, 8)
    data = TensorDataset(x, (x[:, 0] > 0).long())
    train, test = DataLoader(data, 4, shuffle=True), DataLoader(data, 16)
    model = nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.ReLU(), nn.Dropout(0.2), nn.Linear(16, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.1, 3 * len(train) // 2)
    model, optimizer, train, test, scheduler = accelerator.prepare(model, optimizer, train, test, scheduler)
    computed = []  # here, of the evaluations
    model[0].register_forward_pre_hook(lambda module, _: None if module.training else computed.append(1))
    steps = batches = first = 0
    if saved := sorted(Path(sys.argv[1]).glob("*"), key=lambda folder: folder.stat().st_mtime):
        accelerator.load_state(saved[-1])
        first = int(saved[-1].name.removeprefix("epoch-")) + 1
    for epoch in range(first, 3):
        model.train()
        total = 0.0
        for inputs, labels in train:
            batches += 1
            with accelerator.accumulate(model):
                loss = cross_entropy(model(inputs), labels)
                total += accelerator.gather(loss)[0].item() / 2  # imitated ranks don't have the others' values
                accelerator.backward(loss)
                if accelerator.sync_gradients:
                    accelerator.clip_grad_norm_(model.parameters(), 1.0)
                    steps += 1
                    if steps % 7 == 3:
                        accelerator.print(f"evaluated step {steps} after {batches} batches: loss {total}")
                    total = 0.0
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                await_newcomer(accelerator.job, accelerator.job.step + 1)
        model.eval()
        right = count = 0
        for inputs, labels in test:
            with torch.no_grad():
                found = model(inputs).argmax(-1)
            found, labels = accelerator.gather_for_metrics((found, labels))
            right, count = right + int((found == labels).sum()), count + len(labels)
        accelerator.print(f"epoch {epoch} right {right} of {count}")
        accelerator.save_state(f"{sys.argv[1]}/epoch-{epoch}")
    accelerator.end_training()
    found = hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.state_dict().values()))
    sys.stdout.write(f"{len(computed)} forward passes\n")
    sys.stdout.write(f"computes on GPU {os.environ.get('CUDA_VISIBLE_DEVICES')}\n")
    sys.stdout.write(f"bits {found.hexdigest()[:16]}\n")


main()
