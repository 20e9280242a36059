"""A script in each front end whose main worker opens a log before the loop, and is killed at chosen places.

Arguments: the front end, the folder for its files, and places such as `batch:3`; with `lazy` it opens nothing early.
Each line of the log has a digest of all that the script has at that moment, also of an average that no job keeps,
and of a list that only the main worker fills.
"""

import hashlib
import os
import shutil
import signal
import sys
from contextlib import nullcontext
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from elaswave.launch import write_sandbox

KIND, OUT, *KILLS = sys.argv[1:]
OUT = Path(OUT)
MARKS = Path(os.environ.get("ELASWAVE_RUN_FOLDER", OUT))
IS_LAZY = "lazy" in KILLS
EPOCHS = 3

torch.manual_seed(0)
inputs = torch.randn(32, 4)
dataset = TensorDataset(inputs, inputs.sum(1, keepdim=True))
model = nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
average = torch.zeros(1, 4)
log = None
history = []  # of the main worker alone


def die_at(place):
    mark = MARKS / f"killed-{place}"
    if place in KILLS and not mark.exists() and (place == "setup" or not write_sandbox.is_sandboxed()):
        mark.touch()
        if "node" in KILLS:
            os.kill(os.getppid(), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def set_up():
    """The job must neither lose what this removes, nor go back to the weights that it sets."""
    global log
    shutil.rmtree(OUT / "saved", ignore_errors=True)
    (OUT / "saved").mkdir(parents=True)
    log = (OUT / "log").open("w", buffering=1)
    log.write("begun\n")
    nn.init.constant_(model.weight, 0.5)
    die_at("setup")


def write(name, *more):
    die_at(f"before-{name}")
    buffers = [state["momentum_buffer"] for state in optimizer.state.values()]
    if KIND in ("own", "trainer", "lightning") and name.startswith("step-") and len(history) < 3:
        history.append({"average": average.clone()})
    tensors = [*model.parameters(), *buffers, average, *more, *(row["average"] for row in history)]
    digest = hashlib.sha256(b"".join(tensor.detach().numpy().tobytes() for tensor in tensors)).hexdigest()[:12]
    with (OUT / "log").open("a") if IS_LAZY else nullcontext(log) as file:
        file.write(f"{name} {digest} {optimizer.param_groups[0]['lr']}\n")
    if not IS_LAZY:
        torch.save(model.state_dict(), OUT / "saved" / name)
    die_at(f"after-{name}")
    return name


def note(name, value):
    die_at(f"before-{name}")
    log.write(f"{name} {value}\n")


def update_average():
    average.lerp_(model.weight.detach(), 0.3)


def in_batch(number):
    if log is not None:
        die_at(f"batch-{number}")


def own_loop():
    import elaswave as ew

    with ew.join() as job:
        if not IS_LAZY and job.is_main:
            set_up()
        job.keep(model, optimizer, schedule)
        for epoch in range(EPOCHS):
            for step in job.steps(DataLoader(dataset, 2), batches_per_step=4, epoch=epoch):
                for x, y in step:
                    in_batch(step.number)
                    nn.functional.mse_loss(model(x), y).backward()
                if job.is_main:
                    write(f"gradient-{step.number}", model.weight.grad)
                optimizer.step()
                schedule.step()
                update_average()
                if job.is_main:
                    write(f"step-{step.number}")
                if step.number == 11:
                    break
            assert job.on_main(lambda: write(f"epoch-{job.step}")) == f"epoch-{job.step}"
    with torch.no_grad():
        model.weight.mul_(2)
    if job.is_main:
        write("end")


def two_trainings():
    import elaswave as ew

    for training in range(2):
        with ew.join() as job:
            if not training and job.is_main:
                set_up()
            if job.is_main:
                own_log = (OUT / f"log-{training}").open("w", buffering=1)
            job.keep(model, optimizer)
            for step in job.steps(DataLoader(dataset, 2), batches_per_step=4):
                for x, y in step:
                    in_batch(4 * training + step.number)
                    nn.functional.mse_loss(model(x), y).backward()
                optimizer.step()
                if job.is_main:
                    own_log.write(f"{write(f'step-{4 * training + step.number}')}\n")
        if job.is_main:
            write(f"end-{training}")


def sharded():
    from torch.distributed.fsdp import fully_shard

    import elaswave as ew

    with ew.join() as job:
        if job.is_main:
            set_up()
        net = fully_shard(nn.Sequential(model, nn.Linear(1, 1)))
        stepper = torch.optim.SGD(net.parameters(), lr=0.05, momentum=0.9)
        job.keep(net, stepper)
        for step in job.steps(DataLoader(dataset, 2), batches_per_step=4, epochs=2):
            for x, y in step:
                in_batch(step.number)
                loss = nn.functional.mse_loss(net(x), y)
                loss.backward()
                step.log(loss=loss)
            stepper.step()
            if job.is_main:
                assert torch.distributed.get_rank() == 0
                note(f"step-{step.number}", step["loss"])
        weight = model.weight.full_tensor()
    if job.is_main:
        note("end", weight.tolist())


def layers():
    import elaswave as ew

    settings = ["--training.steps=8", "--training.train_batch_size=8", "--training.micro_batch_size=2"]
    with ew.join(ew.load_config(None, settings)) as job:
        if job.is_main:
            set_up()
        nn.init.constant_(model.weight, 0.5)
        net = job.pipeline(nn.Sequential(model, nn.Linear(1, 1)), dataset, loss=nn.MSELoss())
        stepper = job.shard(lambda groups: torch.optim.SGD(groups, lr=0.05), net)
        for attempt in job.attempts():
            with attempt:
                in_batch(job.step + 1)
                net.forward_backward(attempt.micro_batches)
                stepper.step()
                if job.is_main:
                    note(f"step-{job.step}", job.loss)


def with_accelerate():
    from elaswave.integrations.accelerate import Accelerator

    accelerator = Accelerator()
    if not IS_LAZY and accelerator.is_main_process:
        set_up()
    prepared, stepper, loader = accelerator.prepare(model, optimizer, DataLoader(dataset, 4))
    number = 0
    for _ in range(EPOCHS):
        for x, y in loader:
            in_batch(number + 1)
            accelerator.backward(nn.functional.mse_loss(prepared(x), y))
            stepper.step()
            stepper.zero_grad()
            if accelerator.sync_gradients:
                number += 1
                update_average()
                if accelerator.is_main_process:
                    write(f"step-{number}")
        if accelerator.is_main_process:
            write(f"epoch-{number}")
        accelerator.wait_for_everyone()
        assert IS_LAZY or (OUT / "saved" / f"epoch-{number}").exists()
    accelerator.end_training()
    if accelerator.is_main_process:
        write("end")


def with_trainer():
    from transformers import TrainerCallback, TrainingArguments

    from elaswave.integrations.transformers import Trainer

    class Wrapped(nn.Module):
        def __init__(self):
            super().__init__()
            self.model = model

        def forward(self, x, labels):
            in_batch(trainer.state.global_step + 1)
            return {"loss": nn.functional.mse_loss(self.model(x), labels)}

    class Writes(TrainerCallback):
        def on_train_begin(self, args, state, control, **_):
            if not IS_LAZY and state.is_world_process_zero:
                with torch.no_grad():
                    weight = model.weight.clone()  # the job has begun: all workers must keep the same
                    set_up()
                    model.weight.copy_(weight)

        def on_step_end(self, args, state, control, **_):
            update_average()
            if state.is_world_process_zero:
                write(f"step-{state.global_step}")

        def on_log(self, args, state, control, **_):
            if state.is_world_process_zero and state.global_step < 12:
                write(f"epoch-{state.global_step}")

    sizes = {"per_device_train_batch_size": 4, "num_train_epochs": EPOCHS, "logging_steps": 4, "save_steps": 4}
    arguments = TrainingArguments(str(OUT / f"trainer-{os.getpid()}"), **sizes, report_to=[], disable_tqdm=True)
    samples = [{"x": x, "labels": y} for x, y in dataset]
    trainer = Trainer(Wrapped(), arguments, train_dataset=samples, optimizers=(optimizer, schedule), callbacks=[Writes])
    trainer.train()
    if trainer.is_world_process_zero():
        write("end")


def with_lightning():
    import lightning
    from lightning.pytorch.callbacks import ModelCheckpoint
    from lightning.pytorch.loggers import CSVLogger

    from elaswave.integrations.lightning import NAME

    class Wrapped(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def on_fit_start(self):
            if not IS_LAZY and self.trainer.is_global_zero:
                set_up()

        def training_step(self, batch, _):
            in_batch(self.global_step + 1)
            loss = nn.functional.mse_loss(self.model(batch[0]), batch[1])
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, *_):
            update_average()
            if self.trainer.is_global_zero:
                write(f"step-{self.global_step}")

        def on_train_epoch_end(self):
            if self.trainer.is_global_zero:
                write(f"epoch-{self.global_step}")

        def configure_optimizers(self):
            return [optimizer], [schedule]

    folder = OUT / f"trainer-{os.getpid()}"  # as with the time in its name
    saver = ModelCheckpoint(folder, filename="checkpoint-{step}", auto_insert_metric_name=False, save_top_k=-1)
    quiet = {"enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(
        strategy=NAME, max_epochs=EPOCHS, callbacks=[saver], logger=CSVLogger(folder), log_every_n_steps=1, **quiet
    )
    trainer.fit(Wrapped(), DataLoader(dataset, 4))
    if trainer.is_global_zero:
        write("end")


KINDS = {"own": own_loop, "twice": two_trainings, "sharded": sharded, "layers": layers}
KINDS |= {"accelerate": with_accelerate, "trainer": with_trainer, "lightning": with_lightning}
KINDS[KIND]()
