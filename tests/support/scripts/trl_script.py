"""An ordinary script of TRL, whose model learns by rewards for what it generates. Prints its bits and its log.

Its argument is JSON for `make_trainer`. With `DIE="loss 3, reward 5"`, the first worker that comes to such a place in
such a step kills itself. `MARKS` is a folder where these deaths and all rewards are noted.
"""

import hashlib
import json
import os
import sys
from pathlib import Path
from unittest import mock

from datasets import Dataset
from support.replaced import await_newcomer, die
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast, TrainerCallback, set_seed

os.environ["TRL_EXPERIMENTAL_SILENCE"] = "1"
WORDS = ["<end>", *"abcdefghijklmno"]
PROMPTS = [f"{first} {second}" for first in WORDS[1:9] for second in WORDS[1:9]]
USUAL = {
    "max_steps": 4,
    "per_device_train_batch_size": 2,
    "gradient_accumulation_steps": 2,  # so it generates for two batches at once
    "learning_rate": 1e-2,
    "logging_steps": 1,
    "save_strategy": "no",
    "report_to": "none",
    "disable_tqdm": True,
    "bf16": False,
    "use_cpu": True,
}


def variety(completions, trainer_state, **_):
    die("reward", trainer_state.global_step + 1)
    if "MARKS" in os.environ:
        with open(Path(os.environ["MARKS"], "rewards"), "a") as file:
            file.write(f"{trainer_state.global_step + 1}\n")
    return [len(set(text)) / 10 for text in completions]


def brevity(completions, **_):
    return [-len(text) / 20 for text in completions]


def classes_of(kind):
    """The trainer, its config, and what that needs beyond `USUAL`."""
    import trl

    if kind == "distillation":
        return trl.DistillationTrainer, trl.DistillationConfig, {"max_completion_length": 6}
    sizes = {"num_generations": 4, "max_completion_length": 6}
    return (trl.GRPOTrainer, trl.GRPOConfig, sizes) if kind == "grpo" else (trl.RLOOTrainer, trl.RLOOConfig, sizes)


def tiny_model(dropout):
    set_seed(1)
    sizes = {"vocab_size": len(WORDS), "n_positions": 32, "n_embd": 16, "n_layer": 1, "n_head": 2}
    dropouts = dict.fromkeys(("resid_pdrop", "embd_pdrop", "attn_pdrop"), dropout)
    return GPT2LMHeadModel(GPT2Config(**sizes, **dropouts, bos_token_id=0, eos_token_id=0)).eval()  # as if loaded


def make_trainer(kind="grpo", lora=False, dropout=0.1, prompts=32, bases=(), rewards=(), **arguments):
    trainer_class, config_class, sizes = classes_of(kind)
    words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(WORDS)}, "a"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    more = {"reward_funcs": [*rewards] or [variety, brevity]}
    if lora:
        from peft import LoraConfig

        more["peft_config"] = LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True)
    elif kind == "distillation":
        more = {"teacher_model": tiny_model(dropout)}
        more["teacher_model"].transformer.ln_f.weight.data *= 20
    elif kind == "rloo":
        arguments.setdefault("beta", 0.0)  # its reference would be loaded by name
    if arguments.get("eval_strategy"):
        more["eval_dataset"] = Dataset.from_dict({"prompt": PROMPTS[-2:]})
    config = config_class(**USUAL | sizes | arguments)
    without_telemetry = mock.patch.dict(os.environ, CI="1")
    with without_telemetry:
        return (type(trainer_class.__name__, (trainer_class, *bases), {}) if bases else trainer_class)(
            tiny_model(dropout),
            args=config,
            train_dataset=Dataset.from_dict({"prompt": PROMPTS[:prompts]}),
            processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>", pad_token="<end>"),
            **more,
        )


def bits_of(model):
    parts = (part.full_tensor() if hasattr(part, "full_tensor") else part for part in model.state_dict().values())
    return hashlib.sha256(b"".join(part.numpy().tobytes() for part in parts)).hexdigest()[:16]


def log_of(trainer):
    """What was logged, without times."""
    times = ("time", "second")
    entries = trainer.state.log_history
    return [{name: value for name, value in entry.items() if not any(map(name.count, times))} for entry in entries]


class AwaitsNewcomers(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        await_newcomer(trainer.job, state.global_step)


class ScalesLoss(TrainerCallback):
    """Gives each loss a factor that `on_substep_end` changes."""

    def __init__(self, trainer):
        self.substeps = 0
        backward = trainer.accelerator.backward
        trainer.accelerator.backward = lambda loss, **more: backward(loss * (1 + self.substeps % 3), **more)
        trainer.add_callback(self)

    def on_substep_end(self, *_, **__):
        self.substeps += 1


if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    trainer = make_trainer(**given)
    trainer.add_callback(AwaitsNewcomers())
    backward = trainer.accelerator.backward
    trainer.accelerator.backward = lambda loss, **more: (die("loss", trainer.state.global_step + 1), backward(loss))
    trainer.train()
    log = hashlib.sha256(json.dumps(log_of(trainer), sort_keys=True).encode()).hexdigest()[:16]
    sys.stdout.write(f"bits {bits_of(trainer.model)} after {trainer.state.global_step} steps, log {log}\n")
