"""Trainings that log to W&B, MLflow and TensorBoard, by hand or with the loggers of a framework.

Usage: trackers_script.py own|transformers|accelerate|lightning TRACKERS FOLDER
"""

import logging
import os
import sys
import warnings

import torch
from support.replaced import await_members
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

warnings.filterwarnings("ignore")
TRACKERS, FOLDER = sys.argv[2].split(","), sys.argv[3]
torch.manual_seed(0)
x = torch.randn(48, 4)
data = TensorDataset(x, (x[:, 0] > 0).long())


def go_on(job, step):
    """Nobody does the last steps before all workers are there."""
    if step == 5:
        await_members(job, 2)


def own():
    import elaswave as ew

    net = nn.Linear(4, 2)
    optimizer = torch.optim.SGD(net.parameters(), lr=0.1)
    run = writer = None
    with ew.join() as job:
        job.keep(net, optimizer)
        for step in job.steps(DataLoader(data, 4), batches_per_step=2):
            for inputs, labels in step:
                loss = cross_entropy(net(inputs), labels)
                loss.backward()
                step.log(loss=loss)
            optimizer.step()
            if job.is_main:
                run, writer = log_by_hand(run, writer, step["loss"], step.number)
            go_on(job, step.number)


def log_by_hand(run, writer, loss, step):
    """As the manual does it: a worker makes its loggers when it first logs."""
    if "wandb" in TRACKERS:
        import wandb

        run = run or wandb.init(project="own")
        run.log({"loss": loss}, step=step)
    if "mlflow" in TRACKERS:
        import mlflow

        mlflow.log_metrics({"loss": loss}, step=step)
    if "tensorboard" in TRACKERS:
        from torch.utils.tensorboard import SummaryWriter

        writer = writer or SummaryWriter(FOLDER)
        writer.add_scalar("loss", loss, step)
        writer.flush()
    return run, writer


def with_transformers():
    from transformers import BertConfig, BertForSequenceClassification, TrainerCallback, TrainingArguments

    from elaswave.integrations.transformers import Trainer

    class Await(TrainerCallback):
        def on_step_end(self, args, state, control, **more):
            go_on(trainer.job, state.global_step)

    small = {"hidden_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1, "intermediate_size": 8}
    model = BertForSequenceClassification(BertConfig(vocab_size=8, **small))
    rows = [{"input_ids": torch.arange(4) + i % 4, "labels": i % 2} for i in range(48)]
    more = {"use_cpu": True, "disable_tqdm": True, "save_strategy": "no"}
    arguments = TrainingArguments(
        FOLDER, per_device_train_batch_size=4, num_train_epochs=1, logging_steps=1, report_to=TRACKERS, **more
    )
    trainer = Trainer(model, arguments, train_dataset=rows, callbacks=[Await()])
    trainer.train()


def with_accelerate():
    from elaswave.integrations.accelerate import Accelerator

    accelerator = Accelerator(cpu=True, log_with=TRACKERS, project_dir=FOLDER)
    accelerator.init_trackers("accelerate", config={"rate": 0.1})
    net = nn.Linear(4, 2)
    net, optimizer, loader = accelerator.prepare(net, torch.optim.SGD(net.parameters(), lr=0.1), DataLoader(data, 4))
    for inputs, labels in loader:
        loss = cross_entropy(net(inputs), labels)
        accelerator.backward(loss)
        optimizer.step()
        optimizer.zero_grad()
        if accelerator.sync_gradients:
            accelerator.log({"loss": loss.item()}, step=accelerator.job.step + 1)
            go_on(accelerator.job, accelerator.job.step + 1)
    accelerator.end_training()


def with_lightning():
    import lightning as L
    from lightning.pytorch.loggers import MLFlowLogger, TensorBoardLogger, WandbLogger

    import elaswave.integrations.lightning  # noqa: F401

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)

    class Module(L.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = nn.Linear(4, 2)

        def training_step(self, batch, number):
            loss = cross_entropy(self.net(batch[0]), batch[1])
            self.log("loss", loss)
            return loss

        def on_train_batch_end(self, *_):
            go_on(self.trainer.strategy.job, self.trainer.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=0.1)

    makers = {
        "wandb": lambda: WandbLogger(project="lightning", save_dir=FOLDER),
        "mlflow": lambda: MLFlowLogger("lightning", tracking_uri=os.environ["MLFLOW_TRACKING_URI"]),
        "tensorboard": lambda: TensorBoardLogger(FOLDER),
    }
    more = {"enable_progress_bar": False, "enable_model_summary": False, "enable_checkpointing": False}
    loggers = [makers[one]() for one in TRACKERS]
    trainer = L.Trainer(
        accelerator="cpu", strategy="elaswave", max_epochs=1, logger=loggers, log_every_n_steps=1, **more
    )
    trainer.fit(Module(), DataLoader(data, 4))


KINDS = {"own": own, "transformers": with_transformers, "accelerate": with_accelerate, "lightning": with_lightning}
KINDS[sys.argv[1]]()
