"""Lets the Trainer of transformers train the Llama on the recorded device: the stock one, or the elastic one."""

import os
import tempfile
from collections.abc import Callable
from typing import Any

import torch
import transformers
from torch.utils.data import TensorDataset

from elaswave.integrations.interface import launched
from elaswave.integrations.transformers import Trainer
from elaswave.job import Job
from elaswave.lab.playback.kernels import DEVICE
from elaswave.lab.playback.llama import Llama
from elaswave.lab.playback.recorded_device import replace
from elaswave.lab.playback.setup import Setup
from elaswave.lab.playback.trace import Recorded


class LanguageModel(Llama):
    """The Llama with the interface that the Trainer expects.

    It takes `num_items_in_batch`, so that the Trainer counts tokens as it does for the models of transformers.
    """

    accepts_loss_kwargs = True

    def forward(self, ids: torch.Tensor, labels: torch.Tensor | None = None, **_: Any) -> Any:
        return {"loss": super().forward(ids)}


class _StepMarks(transformers.TrainerCallback):
    def __init__(self, mark_step: Callable[[], None], steps: int) -> None:
        self._mark_step = mark_step
        self._steps = steps

    def on_step_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Mark the step's beginning in the trace, and end the training by `Recorded` once enough steps are done."""
        self._mark_step()
        if state.global_step == self._steps:
            raise Recorded


def train(
    model: LanguageModel,
    optimizer: torch.optim.Optimizer,
    ids: torch.Tensor,
    setup: Setup,
    *,
    job: Job | None,
    steps: int,
    mark_step: Callable[[], None],
) -> None:
    """Train the model with a Trainer on batches that are all `ids`, and raise `Recorded` after `steps` steps.

    Without a job, the stock Trainer runs as if alone: only the model exchanges something.
    """
    os.environ["ACCELERATE_TORCH_DEVICE"] = DEVICE.type
    if job is not None:  # it has no launcher, so its size is declared as for a process alone
        for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):
            del os.environ[name]
        os.environ["ELASWAVE_WORKERS"] = str(setup.workers)
        launched.hide_launcher()
    with tempfile.TemporaryDirectory() as folder:
        arguments = transformers.TrainingArguments(
            folder,
            per_device_train_batch_size=1,
            gradient_accumulation_steps=setup.batches,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
            dataloader_pin_memory=False,
            remove_unused_columns=False,
            fsdp="full_shard" if job is not None and setup.is_sharded else None,
        )
        replace(transformers.TrainingArguments, "device", DEVICE)  # only now: the first read sets Accelerate up
        options: dict[str, Any] = {
            "train_dataset": TensorDataset(torch.arange((steps + 2) * setup.workers * setup.batches)),
            "data_collator": lambda _: {"ids": ids, "labels": ids},
            "optimizers": (optimizer, None),
            "callbacks": [_StepMarks(mark_step, steps)],
        }
        trainer = (
            Trainer(model, arguments, job=job, **options) if job else transformers.Trainer(model, arguments, **options)
        )
        trainer.train()
