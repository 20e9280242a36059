"""An unedited script in which each rank has a history of its own, and writes it in the end.

The variable CASE says in what framework, and has `kills`: a step, place and rank, and the number of further calls after
which that worker kills itself once. With `how`, it tells its launcher to stop instead, or raises an error each time.
"""

import ctypes
import json
import os
import random
import signal
import sys
from contextlib import nullcontext
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import torch
import torch.distributed as dist
from support.library import Meter
from torch.utils.data import DataLoader

CASE = SimpleNamespace(**json.loads(os.environ["CASE"]) | {"kills": None})  # a resumed run has other kills
DEVICE = torch.device("pretend", 0) if hasattr(torch, "pretend") else None
if DEVICE:  # snapshots travel behind the next step there
    import_module("support.window_kills")  # by an import statement, this script would count as a user of elaswave
ROWS = 2  # of a batch
STEPS = 4  # of an epoch
EPOCHS = 3


def die_once(step, place, rank=lambda: dist.get_rank()):
    marker = Path("runs/latest" * (place == "standby"), f"died in step {step} {place}")  # a standby is in a sandbox
    kills = json.loads(os.environ["CASE"])["kills"]
    calls = next((iter(range(kill[3])) for kill in kills if kill[:3] == [step, place, rank()]), None)
    if calls is not None and (CASE.how == "error" or not marker.exists()):
        marker.touch()
        assert CASE.how != "error"
        if CASE.how == "notice":
            os.kill(os.getppid(), signal.SIGTERM)
            member = sys.modules["elaswave.integrations.interface.launched"].role.job.member
            member.communicator.wait(lambda: member.client.is_leaving)
        else:
            sys.setprofile(lambda *_: next(calls, None) is None and os.kill(os.getpid(), signal.SIGKILL))


def die_when_the_job_has_formed():
    boundaries = import_module("elaswave.script.loop.membership.boundaries").Boundaries
    begin = boundaries.begin_training
    boundaries.begin_training = lambda self: begin(self) or die_once(0, "start", lambda: self._member.rank)


class Block(torch.nn.Linear):
    pass


class Net(torch.nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.first = Block(1, 4)
        self.last = Block(4, 1)
        self.to(DEVICE)  # FSDP2 can't move a model there

    def forward(self, x):
        return (self.last(self.first(x / 10).tanh()) - x.sin()).square().mean()


class History:
    """`samples` is the same on all ranks, and `seen` begins anew in each epoch."""

    def __init__(self):
        self.total = torch.zeros(())
        self.meter = Meter()
        self.samples = 0
        self.seen = []
        self.notes = []

    def add(self, x):
        x = x.cpu()
        self.total += x.sum()
        self.meter.update(x.sum().item())
        self.samples += len(x)
        self.seen += x.flatten().int().tolist()

    def gather(self, name, value):
        parts = [None] * dist.get_world_size()
        dist.all_gather_object(parts, value)
        self.note(name, parts)

    def note(self, *values):
        self.notes.append(json.dumps(values))

    def end_epoch(self):
        self.gather("epoch", [self.samples, self.seen, random.random(), np.random.rand(), torch.rand(()).item()])
        self.seen = []

    def write(self):
        die_once(STEPS * EPOCHS, "after")
        self.gather("end", [self.total.item(), self.meter.sum])
        Path(f"out/rank {dist.get_rank()}.txt").write_text("\n".join(self.notes))


def samples(rounds):
    return [{"x": torch.tensor([float(number)])} for number in range(rounds * CASE.workers * ROWS)]


def with_trainer():
    import transformers

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            self.history.add(inputs["x"])
            if model.training:
                die_once(self.state.global_step + 1, "batch")
            elif inputs["x"][0] >= CASE.workers * ROWS:
                die_once(self.state.global_step, "evaluation" if self.is_in_train else "test")
            loss = model(inputs["x"])
            return (loss, {"logits": inputs["x"]}) if return_outputs else loss

    class Callback(transformers.TrainerCallback):
        def on_step_begin(self, args, state, control, **_):
            if state.global_step in (1, 9):
                trainer.history.gather("head", trainer.history.seen[-1:])
            die_once(state.global_step + 1, "head")

        def on_pre_optimizer_step(self, args, state, control, model, **_):
            die_once(state.global_step + 1, "update")
            if not CASE.is_sharded:
                trainer.history.note(model.last.bias.grad.item(), model.last.bias.item())

        def on_step_end(self, args, state, control, **_):
            trainer.history.note(state.global_step, trainer.history.total.item())
            die_once(state.global_step, "behind")

        def on_save(self, args, state, control, **_):
            die_once(state.global_step, "save")

        def on_epoch_end(self, args, state, control, **_):
            trainer.history.end_epoch()

        def on_train_end(self, args, state, control, **_):
            trainer.history.note("the end")

    fsdp = {"fsdp": True, "fsdp_config": {"version": 2, "transformer_layer_cls_to_wrap": ["Block"]}}
    arguments = transformers.TrainingArguments(
        "out",
        use_cpu=not DEVICE,
        per_device_train_batch_size=ROWS,
        per_device_eval_batch_size=ROWS,
        gradient_accumulation_steps=CASE.accumulation,
        num_train_epochs=EPOCHS,
        eval_strategy="epoch",
        save_strategy="epoch",
        logging_steps=1,
        report_to=[],
        **(fsdp if CASE.is_sharded else {}),
    )
    if DEVICE:  # transformers doesn't know it
        type(arguments).device = DEVICE
    data = {"train_dataset": samples(STEPS * CASE.accumulation), "eval_dataset": samples(3)}
    trainer = Trainer(Net(), arguments, callbacks=[Callback()], **data)
    trainer.can_return_loss = True
    trainer.history = History()
    trainer.history.note(trainer.train().training_loss, trainer.evaluate()["eval_loss"], len(trainer.state.log_history))
    trainer.history.write()


def with_accelerate():
    import accelerate

    accelerator = accelerate.Accelerator(cpu=True)
    history = History()
    net = Net()
    loaders = DataLoader(samples(STEPS), ROWS), DataLoader(samples(3), ROWS)
    model, optimizer, training, evaluation = accelerator.prepare(net, torch.optim.AdamW(net.parameters()), *loaders)
    for epoch in range(EPOCHS):
        model.train()
        for step, batch in enumerate(training, epoch * STEPS + 1):
            die_once(step, "batch")
            history.add(batch["x"])
            accelerator.backward(model(batch["x"]))
            optimizer.step()
            optimizer.zero_grad()
        model.eval()
        for batch in evaluation:
            die_once(step, "evaluation")
            history.note(accelerator.gather_for_metrics(batch["x"] + net.last.bias).tolist())
        history.end_epoch()
        die_once(step, "save")
        accelerator.save_state(f"out/epoch {epoch}")
    accelerator.end_training()
    history.write()


def with_own_loop():
    net = Net()
    optimizer = torch.optim.AdamW(net.parameters())
    history = []
    with import_module("elaswave").join() as job:
        job.keep(net, optimizer)
        for step in job.steps(DataLoader(samples(STEPS), ROWS), batches_per_step=CASE.workers, epochs=EPOCHS):
            import_module("support.replaced").await_members(job, CASE.workers)
            die_once(step.number, "batch", lambda: job.member.rank)
            for batch in step:
                net(batch["x"]).backward()
            optimizer.step()
            if step.ends_epoch:
                for batch in (evaluation := job.share(DataLoader(samples(3), ROWS))):
                    die_once(step.number, "evaluation", lambda: job.member.rank)
                    evaluation.log(loss=net(batch["x"]).detach())
                history.append([evaluation["loss"], torch.rand(()).item()])
                job.save(f"out/step {step.number}.pt", {"model": net.state_dict(), "history": history})


def with_pipeline():
    """It evaluates before and after updates, keeps its best model, and stops early after step 12."""
    torch.manual_seed(0)
    x = torch.randn(24, 4)
    net = torch.nn.Sequential(Block(4, 4), torch.nn.Tanh(), Block(4, 1))
    ew = import_module("elaswave")
    sizes = ["--training.steps=99", "--training.train_batch_size=4", "--training.micro_batch_size=1"]
    history = History()
    of_main = []
    best, since_best = float("inf"), 0
    with ew.join(ew.load_config(None, [*sizes, "--parallelism.stages=2"])) as job:

        def die(step, place):
            die_once(step, place, lambda: job.rank)

        def evaluate():
            model.collect()
            return model(x[torch.randperm(8)[:4]]).sum().item()

        model = job.pipeline(net, torch.utils.data.TensorDataset(x, x[:, :1].sin()), loss=torch.nn.MSELoss())
        optimizer = job.shard(torch.optim.AdamW(net.parameters(), lr=0.05), model)
        Path("out").mkdir(exist_ok=True)
        log = open("out/log.csv", "w", buffering=1) if getattr(CASE, "has_setup", True) and job.is_main else None  # noqa: SIM115
        for attempt in job.attempts():
            with attempt:
                step = job.step + 1
                history.samples += 4
                die(step, "batch")
                if step % 5 == 0:
                    history.note("before", step, evaluate())
                    if job.is_main:
                        torch.save(model.state_dict(), f"out/before step {step}.pt")
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                history.total += attempt.loss
                if step % 4 == 0:
                    die(step, "evaluation")
                    history.note("after", step, evaluate())
                    best, since_best = (step, 0) if step < best else (best, since_best + 1)
                    if not since_best and job.is_main:
                        with open("out/best.pt", "wb") as file:
                            die(step, "save")
                            torch.save(net.state_dict(), file)
                die(step, "row")
                if job.is_main:
                    of_main.append(step)
                    with nullcontext(log) if log else open("out/log.csv", "a") as file:
                        print(step, attempt.loss, sep=",", file=file)
            if since_best == 2:
                break
        net.load_state_dict(torch.load("out/best.pt"))
        job.save("out/weights.pt", net.state_dict())
        die(attempt.step, "end")
        if job.is_main:
            result = [job.step, job.loss, best, history.samples, history.total, history.notes, of_main]
            torch.save([*result, net.state_dict()], "out/result.pt")
        sys.setprofile(None)
    die(attempt.step, "after")


def with_lightning():
    """No variable leads to the module."""
    import lightning
    import torchmetrics

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()
            self.history = History()
            self.metric = torchmetrics.SumMetric().to(DEVICE)

        def get_extra_state(self):
            return {"decay": 0.5}

        def set_extra_state(self, state):
            assert state == {"decay": 0.5}

        def on_train_batch_start(self, batch, index):
            die_once(self.global_step + 1, "head")

        def training_step(self, batch, index):
            self.history.add(batch["x"])
            self.metric(batch["x"])
            self.log("metric", self.metric, on_step=False, on_epoch=True)  # Lightning finds it by its address
            die_once(self.global_step + 1, "batch")
            loss = self.net(batch["x"])
            self.log("loss", loss, on_epoch=True)
            return loss

        def on_before_optimizer_step(self, optimizer):
            die_once(self.global_step + 1, "update")
            if not CASE.is_sharded:
                self.history.note(self.net.last.bias.grad.item(), self.net.last.bias.item())

        def on_train_batch_end(self, outputs, batch, index):
            if (index + 1) % CASE.accumulation == 0:
                die_once(self.global_step, "behind")
            self.history.note(index, outputs["loss"].item(), batch["x"].sum().item())

        def validation_step(self, batch, index):
            self.history.add(batch["x"])
            self.log("validation", self.net(batch["x"]), sync_dist=True)
            die_once(self.global_step, "evaluation" * index)

        def predict_step(self, batch):
            die_once(self.global_step, "prediction")
            self.history.note(self.net(batch["x"]).item())

        def on_train_epoch_end(self):
            self.history.end_epoch()

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.1)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)]

    class Files(lightning.pytorch.plugins.TorchCheckpointIO):
        def save_checkpoint(self, checkpoint, *args, **more):
            die_once(checkpoint["global_step"], "save")
            super().save_checkpoint(checkpoint, *args, **more)

    class Pretended(lightning.pytorch.accelerators.CPUAccelerator):
        def setup_device(self, device):
            pass

        @staticmethod
        def get_parallel_devices(devices):
            return [DEVICE] * (devices if type(devices) is int else len(devices))

    strategies = lightning.pytorch.strategies
    trainer = lightning.Trainer(
        accelerator=Pretended() if DEVICE else "cpu",
        devices=CASE.workers,
        strategy=strategies.FSDPStrategy(auto_wrap_policy={Block}) if CASE.is_sharded else "ddp",
        max_epochs=EPOCHS,
        accumulate_grad_batches=CASE.accumulation,
        logger=lightning.pytorch.loggers.CSVLogger("out", "", ""),
        log_every_n_steps=1,
        callbacks=[lightning.pytorch.callbacks.ModelCheckpoint("out", monitor="validation", save_top_k=EPOCHS)],
        plugins=[] if CASE.is_sharded else [Files()],
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(Module(), DataLoader(samples(STEPS * CASE.accumulation), ROWS), DataLoader(samples(3), ROWS))
    if not CASE.is_sharded:
        trainer.lightning_module.history.note(trainer.lightning_module.net.last.bias.item(), trainer.current_epoch)
        trainer.predict(
            dataloaders=DataLoader(samples(2), ROWS), ckpt_path=min(Path("../healthy/out").glob("epoch=0*"))
        )
    trainer.lightning_module.history.write()


if __name__ == "__main__":
    die_once(0, "standby", lambda: bool(ctypes.CDLL(None).getenv(b"ELASWAVE_SPARE")))  # os.environ hides it
    die_when_the_job_has_formed()
    globals()[f"with_{CASE.framework}"]()
