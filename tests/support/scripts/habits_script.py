"""An unedited script with habits of public programs. Its main process writes what it has trained to result.json.

Usage: habits_script.py HABIT. Variables: STOP_AT, a count of batches; RESUME, a checkpoint of the framework.
"""

import json
import os
import random
import signal
import sys
import time
import warnings
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.utils.data import DataLoader

WORKERS = 2
BATCH = 2
EPOCHS = 3
EVERY = 3  # an epoch has 7 batches for each rank, so an update has some of two epochs
ROWS = torch.randn(7 * BATCH * WORKERS, 4, generator=torch.Generator().manual_seed(1))
RESUME = os.environ.get("RESUME")
warnings.simplefilter("ignore")


class Model(nn.Sequential):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(nn.Linear(4, 4), nn.Tanh(), nn.Linear(4, 4))

    def forward(self, x):
        return (super().forward(x) - x.roll(1, 1).sin()).square().mean()


def stop_at(count):
    """Tell the agent to stop, as a cluster does, and wait until this worker knows."""
    if str(count) != os.environ.get("STOP_AT"):
        return
    member = sys.modules["elaswave.integrations.interface.launched"].role.job.member
    if member.engine.loop.is_main and not member.client.is_leaving:
        os.kill(os.getppid(), signal.SIGTERM)
    deadline = time.monotonic() + 100
    while not (member.client.is_leaving or member.engine.loop.is_catching_up):
        assert time.monotonic() < deadline
        member.communicator.poll(0.01)


def write_result(weights, counts):
    flat = torch.cat([weight.detach().flatten() for weight in weights])
    Path("result.json").write_text(json.dumps({"weights": flat.tolist(), "counts": counts}))


def unseeded_rows():
    """Stock has no common order, so it is given that of the elastic run."""
    order = random.sample(range(len(ROWS)), len(ROWS))
    order = torch.tensor(np.random.permutation(order))[torch.randperm(len(ROWS))].tolist()
    order = json.loads(os.environ.get("ORDER", "null")) or order
    return ROWS[order], order


def accelerate_accumulates():
    """It also looks at a batch in two ways. At the top of its loop it zeroes the gradients, and ends."""
    accelerator = import_module("accelerate").Accelerator(cpu=True)
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
    prepared, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(ROWS, BATCH))
    sample = next(iter(loader))
    assert torch.equal(sample, ROWS[BATCH * accelerator.process_index :][:BATCH])
    for x in loader:
        prepared(x)
        break
    count = updates = 0
    for epoch in range(EPOCHS):
        for number, x in enumerate(loader):
            if (epoch, number) == (2, 4):
                break
            if count % EVERY == 0:
                optimizer.zero_grad()
            count += 1
            with accelerator.no_sync(prepared) if count % EVERY else nullcontext():
                accelerator.backward(prepared(x))
            if count % EVERY == 0:
                accelerator.clip_grad_norm_(prepared.parameters(), 1.0)
                optimizer.step()
                updates += 1
            stop_at(count)
    if accelerator.is_main_process:
        write_result(model.parameters(), [updates])


def fabric_accumulates():
    """The gradients of an epoch's last batch get an update of their own, behind the loop."""
    fabric = import_module("lightning_fabric").Fabric(accelerator="cpu", devices=WORKERS)
    fabric.launch()
    model = Model()
    prepared, optimizer = fabric.setup(model, torch.optim.SGD(model.parameters(), 0.1, momentum=0.5))
    loader = fabric.setup_dataloaders(DataLoader(ROWS, BATCH))
    sample = next(iter(loader))
    updates = 0
    for epoch in range(EPOCHS):
        for number, x in enumerate(loader, 1):
            with fabric.no_backward_sync(prepared, enabled=number % EVERY != 0 and number < len(loader)):
                fabric.backward(prepared(x))
            if number % EVERY == 0:
                optimizer.step()
                optimizer.zero_grad()
                updates += 1
            stop_at(epoch * len(loader) + number)
        optimizer.step()
        optimizer.zero_grad()
    if fabric.is_global_zero:
        write_result(model.parameters(), [updates, len(sample)])


def trainer_is_unseeded():
    transformers = import_module("transformers")
    rows, order = unseeded_rows()

    class Trained(Model):
        def forward(self, x):
            return {"loss": super().forward(x)}

    class Stopping(transformers.TrainerCallback):
        def on_step_end(self, args, state, control, **_):
            stop_at(state.global_step)

    options = {"optim": "sgd", "learning_rate": 0.1, "train_sampling_strategy": "sequential", "disable_tqdm": True}
    arguments = transformers.TrainingArguments("out", BATCH, num_train_epochs=EPOCHS, use_cpu=True, **options)
    data = [{"x": row} for row in rows]
    trainer = transformers.Trainer(Trained(), arguments, train_dataset=data, callbacks=[Stopping()])
    if trainer.is_world_process_zero():
        Path("order.json").write_text(json.dumps(order))
    trainer.train(bool(RESUME))
    if trainer.is_world_process_zero():
        write_result(trainer.model.parameters(), order)


def accelerate_is_unseeded():
    accelerator = import_module("accelerate").Accelerator(cpu=True)
    rows, order = unseeded_rows()
    model = Model()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    prepared, optimizer, loader = accelerator.prepare(model, optimizer, DataLoader(rows, BATCH))
    model.state_dict = lambda *_, **__: {"adapter": next(model.parameters())}  # as scripts with LoRA make files small
    if accelerator.is_main_process:
        Path("order.json").write_text(json.dumps(order))
    count = 0
    for _ in range(EPOCHS):
        for x in loader:
            accelerator.backward(prepared(x))
            optimizer.step()
            optimizer.zero_grad()
            count += 1
            stop_at(count)
    if accelerator.is_main_process:
        write_result(model.parameters(), order)


def _fit(package, **options):
    lightning = import_module(package)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()
            self.register_buffer("lengths", torch.zeros(()))

        def train_dataloader(self):
            epoch = self.current_epoch * bool(self.trainer.reload_dataloaders_every_n_epochs)
            return DataLoader((1 + epoch / 4) * ROWS[: len(ROWS) - epoch * BATCH * WORKERS], BATCH)

        def val_dataloader(self):
            return DataLoader(ROWS[: 2 * BATCH * WORKERS], BATCH)

        def training_step(self, x):
            return self.model(x)

        def validation_step(self, x):
            self.log("validated", self.model(x), sync_dist=True)

        def on_validation_end(self):
            Path(self.logger.log_dir, "samples", str(self.global_rank)).write_text("of every rank")
            if self.trainer.sanity_checking and self.trainer.global_rank == 0:
                Path("sanity.json").write_text(json.dumps(float(self.trainer.callback_metrics["validated"])))

        def on_train_batch_end(self, *_):
            self.lengths += self.trainer.num_training_batches
            stop_at(self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1, momentum=0.5)

    lightning.seed_everything(3, verbose=False)
    home = lightning.Trainer.__module__.split(".trainer")[0]
    saving = import_module(f"{home}.callbacks").ModelCheckpoint
    logger = import_module(f"{home}.loggers").CSVLogger("logs", version=f"of-{os.getpid()}")
    Path(logger.log_dir, "samples").mkdir(parents=True, exist_ok=True)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=WORKERS,
        max_epochs=EPOCHS,
        callbacks=[saving("saved", "{epoch}", save_top_k=-1, save_on_train_epoch_end=True)],
        **{"logger": logger, "enable_progress_bar": False, "enable_model_summary": False},
        **options,
    )
    module = Module()
    trainer.fit(module, ckpt_path=RESUME)
    weights = [getattr(weight, "full_tensor", weight.clone)() for weight in module.model.parameters()]
    if trainer.global_rank == 0:
        write_result(
            weights, [trainer.global_step, float(module.lengths), float(trainer.callback_metrics["validated"])]
        )


def lightning_reloads():
    _fit("pytorch_lightning", reload_dataloaders_every_n_epochs=1, sync_batchnorm=True)


def lightning_checks_sanity():
    """Stock's FSDP needs GPUs, so its run is one of DDP."""
    _fit("lightning", strategy="ddp" if "STOCK" in os.environ else "fsdp")


def _prepared():
    accelerator = import_module("accelerate").Accelerator(cpu=True)
    model = Model()
    return accelerator, *accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(ROWS, BATCH))


def renames_its_weights():
    class Renaming(Model):
        def state_dict(self, *args, **options):
            return {name.upper(): weight for name, weight in super().state_dict(*args, **options).items()}

    accelerator = import_module("accelerate").Accelerator(cpu=True)
    model = Renaming()
    torch.seed()
    model[0].reset_parameters()  # so that a worker needs the weights of the other
    model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters(), 0.1), DataLoader(ROWS))
    for x in loader:
        accelerator.backward(model(x))
        optimizer.step()
        optimizer.zero_grad()
    if accelerator.is_main_process:
        write_result(model.parameters(), [])


def branches_by_a_counter():
    accelerator, model, optimizer, loader = _prepared()
    count = 0
    for x in loader:
        count += 1  # noqa: SIM113
        if count % EVERY:
            accelerator.backward(model(x))
        else:
            accelerator.backward(model(x))
            optimizer.step()


def clips_between_updates():
    accelerator, model, _, loader = _prepared()
    for x in loader:
        with accelerator.no_sync(model):
            accelerator.backward(model(x))
        accelerator.clip_grad_norm_(model.parameters(), 1e-3)


def steps_another_optimizer():
    """Only in the fifth batch, which is no reason to end a job that has not trained yet."""
    accelerator, model, _, loader = _prepared()
    other = torch.optim.Adam(model.parameters())
    for number, x in enumerate(loader):
        accelerator.backward(model(x))
        if number == 4:
            other.step()


def leaves_before_backward():
    accelerator, model, _, loader = _prepared()
    batches = iter(loader)
    next(batches)
    for x in loader:
        accelerator.backward(model(x))


globals()[sys.argv[1]]()
