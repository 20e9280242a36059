"""An unedited script of TRL's SFTTrainer or DPOTrainer that asks for FSDP or ZeRO. Prints its bits and its log.

Its argument is JSON for `make_trainer`. `DIE="loss 3 other, write 4 main"` names places, steps and workers, as for
`trl_script.py`; the other places are `begin`, `update`, `end` and `evaluation`.
"""

import hashlib
import json
import os
import signal
import sys
import tempfile
from pathlib import Path

import torch
from datasets import Dataset, disable_progress_bars
from support.replaced import await_members
from support.scripts.trl_script import die, log_of
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    BitsAndBytesConfig,
    EarlyStoppingCallback,
    PreTrainedTokenizerFast,
    TrainerCallback,
    set_seed,
)
from trl import DPOConfig, DPOTrainer, SFTConfig, SFTTrainer

os.environ["CI"] = "1"  # TRL sends no telemetry then
DEVICE = torch.device("pretend", 0) if hasattr(torch, "pretend") else None
WORDS = 41  # no number of workers divides it
SIZES = {"hidden_size": 32, "intermediate_size": 64, "num_attention_heads": 2, "num_key_value_heads": 1, "head_dim": 16}
FAMILIES = {
    "llama": {"tie_word_embeddings": True, "attention_dropout": 0.1},
    "wide": {"model_type": "llama", "intermediate_size": 128},  # so that optimizers quantize its state
    "large": {"model_type": "llama", "hidden_size": 256, "intermediate_size": 512},  # its state fills a device
    "qwen3_moe": {
        "num_experts": 4,
        "num_experts_per_tok": 2,
        "moe_intermediate_size": 16,
        "output_router_logits": True,
    },
}
USUAL = {
    "max_steps": 6,
    "per_device_train_batch_size": 2,
    "learning_rate": 1e-2,
    "logging_steps": 2,
    "max_length": 16,
    "save_steps": 2,
    "eval_strategy": "steps",
    "per_device_eval_batch_size": 2,
    "report_to": "none",
    "disable_tqdm": True,
    "bf16": False,
    "use_cpu": True,
}


def reach(place, steps_ahead=0):
    """Asks the job itself, as a script's own question for the main worker may have effects."""
    loop = trainer.job and trainer.job.member.engine.loop
    assert not (loop and place == "loss" and "PICKY" in os.environ and loop.engine.has_lost_member), "invalid loss"
    if loop and not loop.is_catching_up:
        die(place, f"{trainer.state.global_step + steps_ahead} {'main' if loop.is_main else 'other'}")


class Places(TrainerCallback):
    """Also changes the weights where a repeated step undoes that: before the first one, and before each epoch's."""

    def on_train_begin(self, args, state, control, model, **_):
        if not state.global_step:
            scale_trained_weights(model, 1.01)

    def on_epoch_begin(self, args, state, control, model, **_):
        if float(state.epoch or 0).is_integer():
            scale_trained_weights(model, 0.99)

    def on_step_begin(self, *_, **__):
        reach("begin", 1)
        if "STALLED_SAVE" in os.environ:
            trainer.job.member.engine.loop.saver.wait()

    def on_pre_optimizer_step(self, *_, **__):
        reach("update", 1)

    def on_step_end(self, args, state, control, **_):
        reach("end")
        if f"{state.global_step}" == os.environ.get("STOP_AT"):
            os.kill(os.getpid(), signal.SIGTERM)
        if f"{state.global_step}" in os.environ.get("COMPLETE_AT", "").split():
            await_members(trainer.job, int(os.environ["ELASWAVE_WORKERS"]))

    def on_prediction_step(self, *_, **__):
        reach("evaluation")


@torch.no_grad()
def scale_trained_weights(model, factor):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.mul_(factor)


class Words(PreTrainedTokenizerFast):
    def save_pretrained(self, folder, **more):
        reach("final" if Path(folder).name == "final" else "write")
        return super().save_pretrained(folder, **more)


def tiny_model(family):
    set_seed(0)
    if folder := os.environ.get("PRETRAINED"):
        return AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokens = {"vocab_size": WORDS, "pad_token_id": 0, "bos_token_id": 1, "eos_token_id": 1}
    config = AutoConfig.for_model(**{"model_type": family, "num_hidden_layers": 2} | SIZES | tokens | FAMILIES[family])
    model = AutoModelForCausalLM.from_config(config)
    if DEVICE is not None:  # FSDP2 can't move a model to the pretended accelerator
        model.to(DEVICE).tie_weights()
    return model


def quantized(storage):
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_storage=storage, bnb_4bit_compute_dtype="bfloat16")
    with tempfile.TemporaryDirectory() as folder:
        tiny_model("llama").save_pretrained(folder)
        model = AutoModelForCausalLM.from_pretrained(
            folder, quantization_config=config, dtype="bfloat16", device_map="cpu"
        )
    for layer in model.modules():  # on such CPUs an evaluation would repack the weights for inference
        layer.support_avx512bf16_for_cpu = False
    return model


def text_of(row):
    return "".join(f" w{word}" for word in row) + " "


def make_trainer(kind="sft", family="llama", model=None, lora=False, patience=0, **arguments):
    words = Tokenizer(models.WordLevel({f"w{number}": number for number in range(WORDS)}, unk_token="w0"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    rows = [[2 + (at * (1 + row % 3) + row) % (WORDS - 2) for at in range(8 + row % 7)] for row in range(22)]
    pairs = [{"prompt": text_of(r[:4]), "chosen": text_of(r[4:]), "rejected": text_of(r[:3:-1])} for r in rows]
    data = Dataset.from_list(pairs) if kind == "dpo" else Dataset.from_dict({"input_ids": rows})
    config = (DPOConfig if kind == "dpo" else SFTConfig)(**USUAL | arguments)
    if DEVICE is not None:  # transformers doesn't know it
        type(config).device = DEVICE
    more = {"callbacks": [Places(), *([EarlyStoppingCallback(patience, 10.0)] if patience else [])]}
    if lora:
        from peft import LoraConfig

        more["peft_config"] = LoraConfig(r=2, target_modules=["q_proj", "v_proj"], task_type="CAUSAL_LM")
    elif kind == "dpo":
        more["ref_model"] = tiny_model(family)
    return (DPOTrainer if kind == "dpo" else SFTTrainer)(
        model or tiny_model(family),
        args=config,
        train_dataset=data,
        eval_dataset=data.select(range(8)),
        processing_class=Words(tokenizer_object=words, pad_token="w0", eos_token="w1", bos_token="w1"),
        **more,
    )


def digest_of(*parts):
    return hashlib.sha256(b"".join(parts)).hexdigest()[:16]


def stall_shards_until_a_death(step):
    from support.training import wait_until

    from elaswave.state.checkpoint import tensors

    write_part = tensors.write_part

    def write_late(folder, *arguments):
        if folder.name.startswith(f".step-{step:08d}"):
            wait_until(lambda: os.listdir(os.environ["MARKS"]))
        return write_part(folder, *arguments)

    tensors.write_part = write_late


def export(folder, who):
    """As a script does that doesn't know `save_model`."""
    model = trainer.model
    if who == "all" or trainer.is_world_process_zero():
        model.save_pretrained(folder / "own")
        model.save_pretrained(folder / "given", state_dict=model.state_dict())
        if hasattr(model, "peft_config"):
            model.merge_and_unload().save_pretrained(folder / "merged")


if __name__ == "__main__":
    disable_progress_bars()
    if step := os.environ.get("STALLED_SAVE"):
        stall_shards_until_a_death(int(step))
    given = json.loads(sys.argv[1])
    checkpoint = given.pop("resume", None)
    if storage := given.pop("four_bit", None):
        given["model"] = quantized(storage)
    if first := given.pop("first_training", None):
        trainer = make_trainer(**given | first)
        trainer.evaluate()
        trainer.train()
        prompt = torch.tensor([[2, 3, 4]], device=trainer.args.device)
        assert trainer.model.generate(prompt, min_new_tokens=3, max_new_tokens=3).shape == (1, 6)
        given["model"] = trainer.model
    trainer = make_trainer(**given)
    backward = trainer.accelerator.backward
    trainer.accelerator.backward = lambda loss, **more: (reach("loss", 1), backward(loss))
    if "PICKY" in os.environ:
        trainer.model.register_forward_pre_hook(lambda model, _: reach("forward", 1) if model.training else None)
    trainer.train(checkpoint)
    log = digest_of(json.dumps(log_of(trainer), sort_keys=True).encode())
    loss = trainer.evaluate()["eval_loss"]
    final = Path(trainer.args.output_dir, "final")
    if given.get("fsdp"):  # as axolotl does
        trainer.accelerator.state.fsdp_plugin.set_state_dict_type("FULL_STATE_DICT")
    trainer.save_model(final)
    bits = digest_of(*(path.read_bytes() for path in sorted(final.glob("*.safetensors"))))
    if "MERGES" in os.environ:  # as scripts for ZeRO-2 do, in one process
        if trainer.is_world_process_zero():
            die("merge", "0 main")
            trainer.model.merge_and_unload().save_pretrained(final / "merged")
            sys.stdout.write(f"merged {digest_of((final / 'merged/model.safetensors').read_bytes())}\n")
        sys.exit()
    if exports := os.environ.get("EXPORTS"):
        export(final, exports)
        sys.exit()
    kinds = {
        f"{type(parameter).__name__} on {parameter.device.type}"
        for parameter in trainer.model.parameters()
        if parameter.requires_grad
    }
    sys.stdout.write(
        f"bits {bits} after {trainer.state.global_step} steps, log {log}, loss {loss!r}, {sorted(kinds)}\n"
    )
