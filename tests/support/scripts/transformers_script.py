"""An ordinary script of transformers' Trainer: a small GPT-2 with dropout, evaluated, saved, and the best one loaded.

Usage: transformers_script.py FOLDER
"""

import hashlib
import sys
from collections import defaultdict
from pathlib import Path

import torch
from support.replaced import await_newcomer
from torch.utils.data import Dataset
from transformers import (
    EarlyStoppingCallback,
    GPT2Config,
    GPT2LMHeadModel,
    TrainerCallback,
    TrainingArguments,
    set_seed,
)

from elaswave.integrations.transformers import Trainer


class Text(Dataset):
    def __init__(self, size):
        self.size = size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        ids = (torch.arange(12) * (1 + index % 7) + index) % 32
        return {"input_ids": ids, "labels": ids.masked_fill(torch.arange(12) < index % 9, -100)}


class Counting(Trainer):
    """Has a counter, takes its part of what all have gathered, and logs numbers of its own, as TRL's trainers do."""

    __module__ = "trl.counting"

    def __init__(self, *args, **more):
        super().__init__(*args, **more)
        self._step = self._total_train_tokens = 0
        self._metrics = {"train": defaultdict(list), "eval": defaultdict(list)}

    def compute_loss(self, model, inputs, *args, **more):
        self._step += 1
        size, index = len(inputs["input_ids"]), self.accelerator.process_index
        gathered = self.accelerator.gather(inputs["input_ids"])
        assert torch.equal(gathered[index * size : (index + 1) * size], inputs["input_ids"])
        self._metrics["train" if model.training else "eval"]["mean"].append(inputs["input_ids"].double().mean().item())
        if model.training:
            self._total_train_tokens += int((inputs["labels"] >= 0).sum())
            self._metrics["train"]["num_tokens"] = [self._total_train_tokens]
        return super().compute_loss(model, inputs, *args, **more)

    def log(self, logs, *args, **more):
        numbers = self._metrics["train" if self.model.training else "eval"]
        super().log(logs | {name: sum(found) / len(found) for name, found in numbers.items()}, *args, **more)
        numbers.clear()


class Await(TrainerCallback):
    def on_step_end(self, args, state, control, **more):
        await_newcomer(self.trainer.job, state.global_step)


def accuracy(found):
    logits, labels = found
    return {"accuracy": float((logits[:, :-1].argmax(-1) == labels[:, 1:]).mean())}


def main():
    set_seed(0)
    model = GPT2LMHeadModel(GPT2Config(vocab_size=32, n_positions=16, n_embd=16, n_layer=1, n_head=2))
    arguments = TrainingArguments(
        sys.argv[1],
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        max_steps=16,
        learning_rate=1e-2,
        lr_scheduler_type="cosine",
        logging_steps=2,
        eval_strategy="steps",
        eval_steps=4,
        save_steps=4,
        save_total_limit=2,
        load_best_model_at_end=True,
        metric_for_best_model="accuracy",
        report_to=[],
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = Counting(
        model,
        arguments,
        train_dataset=Text(55),
        eval_dataset=Text(20),
        compute_metrics=accuracy,
        callbacks=[EarlyStoppingCallback(3), newcomers := Await()],
    )
    newcomers.trainer = trainer
    done = trainer.train(resume_from_checkpoint=bool(list(Path(sys.argv[1]).glob("checkpoint-*"))))
    found = hashlib.sha256(b"".join(value.numpy().tobytes() for value in model.state_dict().values()))
    loss = trainer.evaluate()["eval_loss"]
    sys.stdout.write(f"step {done.global_step} loss {done.training_loss:.6f} evaluated {loss:.6f}\n")
    numbers = [(line.get("num_tokens"), line["mean"]) for line in trainer.state.log_history if "mean" in line]
    sys.stdout.write(f"numbers beside what was evaluated {numbers}\n")
    sys.stdout.write(f"bits {found.hexdigest()[:16]}\n")


main()
