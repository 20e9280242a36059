"""Trains with one of TRL's trainers and its default gradient checkpointing; a worker is replaced near the end.

Its argument is JSON: `kind`, `lora`, and training arguments.
"""

import json
import os
import sys

import trl
from datasets import Dataset
from peft import LoraConfig
from support.replaced import await_members, die
from support.replay_cases import inspect_regularly
from support.scripts import trl_script
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import GPT2ForSequenceClassification, PreTrainedTokenizerFast, TrainerCallback

STEPS = 14
OFFLINE = {
    "sft": (trl.SFTTrainer, trl.SFTConfig),
    "offline dpo": (trl.DPOTrainer, trl.DPOConfig),
    "reward": (trl.RewardTrainer, trl.RewardConfig),
}


class Replaces(TrainerCallback):
    def on_step_end(self, args, state, control, **_):
        loop = trainer.job.member.engine.loop
        if not (loop.is_catching_up or loop.is_main):
            die("end", state.global_step)
        if state.global_step == STEPS - 1:
            await_members(trainer.job, 2)


os.environ["CI"] = "1"  # TRL sends no telemetry then
inspect_regularly(1)
given = json.loads(sys.argv[1])
kind = given.pop("kind")
words = Tokenizer(models.WordLevel({word: number for number, word in enumerate(trl_script.WORDS)}, "a"))
words.pre_tokenizer = pre_tokenizers.Whitespace()
model = trl_script.tiny_model(0.0)
if kind == "reward":
    model.config.num_labels = 1
    model = GPT2ForSequenceClassification(model.config)
model.config.name_or_path = os.environ["MODEL"]  # references are loaded from there
more = {"peft_config": LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True)} if given.pop("lora", 0) else {}
rows = [{"prompt": prompt} for prompt in trl_script.PROMPTS[:32] * 4]
if kind in OFFLINE:
    trainer_class, config_class, sizes = *OFFLINE[kind], {}
    rows = [row | ({"completion": " a b"} if kind == "sft" else {"chosen": " a b", "rejected": " b"}) for row in rows]
else:
    trainer_class, config_class, sizes = trl_script.classes_of(kind)
    is_taught = kind == "distillation"
    more |= {"teacher_model": trl_script.tiny_model(0.0)} if is_taught else {"reward_funcs": [trl_script.brevity]}
config = config_class(**trl_script.USUAL | sizes | given | {"max_steps": STEPS})
assert config.gradient_checkpointing
tokenizer = PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>", pad_token="<end>")
data = Dataset.from_list(rows)
trainer = trainer_class(
    model, args=config, train_dataset=data, processing_class=tokenizer, callbacks=[Replaces()], **more
)
trainer.train()
