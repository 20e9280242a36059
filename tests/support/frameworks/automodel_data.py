"""Tiny models, texts and a recipe for NeMo Automodel."""

import json
import random
from pathlib import Path

import torch
import yaml

COMPONENTS = "nemo_automodel.components"
SIZES = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 2}
LATENT = {"q_lora_rank": 8, "kv_lora_rank": 8, "qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 8}
EXPERTS = {"n_routed_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "first_k_dense_replace": 1}
EXPERTS |= {"n_group": 1, "topk_group": 1, "num_key_value_heads": 4}
BALANCED = {"num_experts": 6, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "router_aux_loss_coef": 1.0}
MODELS = {
    "llama": {"num_key_value_heads": 2},
    "deepseek_v3": EXPERTS | LATENT,  # its routers have biases
    "qwen3_moe": BALANCED | {"num_key_value_heads": 2, "head_dim": 8},  # its routers have an auxiliary loss
}


def write_data(folder: Path) -> None:
    """The models, and questions for four steps of an epoch, of which the last is shorter."""
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import AutoConfig, AutoModelForCausalLM, PreTrainedTokenizerFast

    words = ["<s>", "</s>", *(f"w{number}" for number in range(62))]
    splitter = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="w0"))
    splitter.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=splitter, bos_token="<s>", eos_token="</s>", pad_token="w1")
    torch.manual_seed(0)
    for kind, options in MODELS.items():
        config = AutoConfig.for_model(kind, **SIZES, num_attention_heads=4, **options)
        AutoModelForCausalLM.from_config(config).bfloat16().save_pretrained(folder / kind)
        tokenizer.save_pretrained(folder / kind)
    chance = random.Random(0)
    (folder / "text").mkdir()
    for split, count in {"train": 28, "validation": 8}.items():
        texts = [" ".join(chance.choices(words[4:12], k=chance.randint(1, 12))) for _ in range(count)]
        rows = [{"context": text, "question": "w2", "answers": {"text": [text]}} for text in texts]
        (folder / f"text/{split}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))


def write_recipe(folder: Path, data: Path, model: str) -> Path:
    questions = {"_target_": f"{COMPONENTS}.datasets.llm.squad.make_squad_dataset", "dataset_name": f"{data}/text"}
    recipe = {
        "recipe": "TrainFinetuneRecipeForNextTokenPrediction",
        "model": {
            "_target_": "nemo_automodel.NeMoAutoModelForCausalLM.from_pretrained",
            "pretrained_model_name_or_path": str(data / model),
        },
        "dist_env": {"backend": "gloo"},
        "distributed": {"strategy": "fsdp2"},
        "step_scheduler": {"global_batch_size": 8, "local_batch_size": 2, "max_steps": 9, "val_every_steps": 3},
        "loss_fn": {"_target_": f"{COMPONENTS}.loss.masked_ce.MaskedCrossEntropy"},
        "dataset": questions | {"split": "train"},
        "validation_dataset": questions | {"split": "validation"},
        "optimizer": {"_target_": "torch.optim.AdamW", "lr": 0.01},
        "lr_scheduler": {"lr_warmup_steps": 2, "lr_decay_steps": 9, "wd_incr_steps": 9},
    }
    (folder / "recipe.yaml").write_text(yaml.safe_dump(recipe))
    return folder / "recipe.yaml"
