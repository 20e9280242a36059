"""Trains with the front end that the first argument names, with its default bars, loggers and evaluations.

Each counts, keeps results, and makes a hook in step 10; the weights depend on all of that. Prints a digest of them.
"""

import copy
import hashlib
import os
import sys

import torch
from support.replaced import await_members
from support.replay_cases import inspect_regularly
from torch import nn
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, Subset

STEPS = 192
EPOCH_STEPS = 16
WORKERS = 2
torch.manual_seed(0)
data = [{"x": row, "labels": row[:4]} for row in torch.randn(EPOCH_STEPS * WORKERS * 2, 8)]
net = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Dropout(0.1), nn.Linear(16, 4))


def after_step(job, step):
    if step == 10:
        net[0].register_forward_hook(lambda module, inputs, output: output / 2)
    if str(step) in os.environ.get("COMPLETE_AT", "").split():
        await_members(job, WORKERS)


def finish(model, *more):
    weights = b"".join(parameter.detach().numpy().tobytes() for parameter in model.parameters())
    sys.stdout.write(f"\nbits {hashlib.sha256(weights).hexdigest()[:12]} {more}\n")


def sharded_loop():
    from tqdm import tqdm

    import elaswave as ew

    with ew.join() as job:
        torch.distributed.fsdp.fully_shard(net, mesh=job.mesh())
        optimizer = torch.optim.AdamW(net.parameters(), 1e-2)
        scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
        job.keep(net, optimizer)
        best, steps = 9.0, job.steps(DataLoader(data, 2, shuffle=True), batches_per_step=WORKERS, steps=STEPS)
        for number, step in enumerate(tqdm(steps, disable=not job.is_main)):
            for batch in step:
                (mse_loss(net(batch["x"]), batch["labels"]) * (1 + number / 100 + best)).backward()
            optimizer.step()
            scheduler.step()
            after_step(job, step.number)
            if step.ends_epoch:
                evaluation = job.share(DataLoader(data[:8], 4))
                for batch in evaluation:
                    with torch.no_grad():
                        evaluation.log(loss=mse_loss(net(batch["x"]), batch["labels"]))
                best = min(best, evaluation["loss"])
        finish(nn.Module(), best)


def with_lightning():
    import elaswave.auto  # noqa: F401, I001
    import lightning
    import torchmetrics

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.error = net, torchmetrics.MeanSquaredError()
            self.steps, self.epochs, self.results = 0, 0, []

        def training_step(self, batch, number):
            loss = mse_loss(self.net(batch["x"]), batch["labels"]) * (1 + self.steps / 100 + self.epochs + number / 100)
            self.log("loss", loss, on_epoch=True, on_step=True, batch_size=2)
            return loss

        def validation_step(self, batch, _):
            self.error(self.net(batch["x"]), batch["labels"].contiguous())
            self.log("error", self.error)

        def on_train_batch_end(self, *_):
            self.steps += 1
            after_step(self.trainer.strategy.job, self.global_step)

        def on_train_epoch_end(self):
            self.epochs += 1
            self.results.append(
                [round(float(self.trainer.callback_metrics[key]), 6) for key in ("error", "loss_epoch")]
            )

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), lr=1e-2)
            return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)]

    module = Module()
    stopping = lightning.pytorch.callbacks.EarlyStopping("error", patience=999)
    trainer = lightning.Trainer(
        accelerator="cpu", max_steps=STEPS, max_epochs=-1, default_root_dir=os.environ["OUT"], callbacks=[stopping]
    )
    trainer.fit(module, DataLoader(data, 2, shuffle=True), DataLoader(data[:8], 4))
    finish(net, module.steps, module.epochs, trainer.current_epoch, module.results)


def with_trainer():
    from transformers import TrainerCallback, TrainingArguments

    from elaswave.integrations.transformers import Trainer

    class Model(nn.Module):
        def __init__(self):
            super().__init__()
            self.net, self.factor = net, 1.0

        def forward(self, x, labels):
            outputs = self.net(x)
            return {"loss": self.factor * mse_loss(outputs, labels), "logits": outputs}

    class Averaging(TrainerCallback):
        def __init__(self):
            self.steps, self.epochs, self.average, self.results = 0, 0, copy.deepcopy(net), []

        def on_epoch_begin(self, *_, **__):
            self.epochs += 1

        def on_evaluate(self, *_, metrics, **__):
            self.results.append(round(metrics["eval_loss"], 6))

        def on_step_end(self, args, state, control, model, **_):
            self.steps += 1
            model.factor = 1 + self.steps / 100 + self.epochs / 10
            for average, weight in zip(self.average.parameters(), net.parameters(), strict=True):
                average.data.lerp_(weight.data, 0.1)
            after_step(trainer.job, state.global_step)

    own = Averaging()
    often = {"max_steps": STEPS, "logging_steps": 7, "eval_strategy": "epoch", "save_steps": 24, "save_total_limit": 1}
    arguments = TrainingArguments(
        os.environ["OUT"], per_device_train_batch_size=2, learning_rate=1e-2, use_cpu=True, report_to=[], **often
    )
    test = Subset(data, range(8))  # each evaluation makes another loader that refers to it
    trainer = Trainer(Model(), arguments, train_dataset=data, eval_dataset=test, callbacks=[own])
    loss = trainer.train().training_loss
    finish(own.average, own.steps, own.epochs, own.results, len(trainer.state.log_history), trainer.state.epoch, loss)


FRONT_ENDS = {"sharded": sharded_loop, "lightning": with_lightning, "trainer": with_trainer}
if __name__ == "__main__":
    inspect_regularly(10)
    FRONT_ENDS[sys.argv[1]]()
