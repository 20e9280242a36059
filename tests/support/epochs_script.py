"""A framework trains on data that changes with its epoch, and waits for all workers in some steps.

Usage: epochs_script.py trainer|stream|accelerate WORKERS FOLDER
"""

import random
import sys

import torch
from datasets import IterableDataset
from support.replaced import await_members
from torch.utils.data import DataLoader, Dataset

what, workers, folder = sys.argv[1], int(sys.argv[2]), sys.argv[3]
COMPLETE_EVERY = 5


class Reshuffled(Dataset):
    """Each call changes what the last one has left."""

    def __init__(self):
        self.rows = [*range(16)]
        self.factor = 0.0

    def set_epoch(self, epoch):
        random.shuffle(self.rows)
        self.factor = 1 + epoch

    def __getitem__(self, index):
        return {"x": torch.tensor([self.factor * self.rows[index] / 50])}

    def __len__(self):
        return len(self.rows)


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": (super().forward(x) - x.sin()).square().mean()}


def read(files):
    for rows in files:
        yield from ({"x": [row / 50]} for row in rows)


def with_trainer():
    from transformers import TrainerCallback

    from elaswave.integrations.transformers import Trainer, TrainingArguments

    class Waiting(TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            if state.global_step % COMPLETE_EVERY == 0:
                await_members(trainer.job, workers)

    is_stream = what == "stream"
    stream = IterableDataset.from_generator(read, gen_kwargs={"files": [range(40), range(40, 44), range(44, 50)]})
    options = {"max_steps": 22, "per_device_train_batch_size": 2, "learning_rate": 0.1, "save_strategy": "no"}
    options |= {"dataloader_num_workers": 2} if is_stream else {"train_sampling_strategy": "sequential"}
    arguments = TrainingArguments(folder, use_cpu=True, disable_tqdm=True, **options)
    trainer = Trainer(model, arguments, train_dataset=stream if is_stream else Reshuffled(), callbacks=[Waiting()])
    trainer.train()


def with_accelerate():
    from elaswave.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True)
    given = model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(Reshuffled(), 2)
    prepared, optimizer, loader = accelerator.prepare(*given)
    for _ in range(6):
        for batch in loader:
            accelerator.backward(prepared(**batch)["loss"])
            optimizer.step()
            optimizer.zero_grad()
            if accelerator.sync_gradients and accelerator.job.step % COMPLETE_EVERY == 0:
                await_members(accelerator.job, workers)
    accelerator.end_training()


torch.manual_seed(0)
model = Model(1, 1)
with_accelerate() if what == "accelerate" else with_trainer()
