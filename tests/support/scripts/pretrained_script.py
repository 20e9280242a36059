"""Trains a small model of transformers that the script has made: python pretrained_script.py KIND [SETTING ...]."""

import sys

import torch
from support.huggingface import SHAPE

import elaswave as ew

HEADS = {"num_key_value_heads": 2, "head_dim": 8}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
KINDS = {
    "llama": HEADS | {"tie_word_embeddings": True},
    "qwen3": HEADS,
    "qwen3_moe": HEADS | EXPERTS | {"num_experts": 4, "mlp_only_layers": [0]}
    | {"output_router_logits": True, "router_aux_loss_coef": 0.5},
    "mixtral": HEADS | {"num_local_experts": 4, "output_router_logits": True},
    "gemma": HEADS,
    "gemma2": HEADS | {"sliding_window": 4, "final_logit_softcapping": 0.3},
    "gemma3_text": HEADS | {"sliding_window": 4, "layer_types": ["sliding_attention", "full_attention"] * 2},
    "gpt2": {"attn_pdrop": 0.0, "resid_pdrop": 0.0, "embd_pdrop": 0.0},  # a plain loop would draw other masks
    "deepseek_v3": EXPERTS | {"n_routed_experts": 5, "n_group": 1, "topk_group": 1, "first_k_dense_replace": 1}
    | {"num_key_value_heads": 4, "q_lora_rank": 8, "kv_lora_rank": 8}
    | {"qk_rope_head_dim": 4, "qk_nope_head_dim": 4, "v_head_dim": 8},
}  # fmt: skip
BIAS, BIAS_RATE = "e_score_correction_bias", 0.01


def make_model(kind, **settings):
    from transformers import AutoConfig, AutoModelForCausalLM

    torch.manual_seed(3)
    config = AutoConfig.for_model(kind, **SHAPE | {"num_hidden_layers": 4} | KINDS[kind] | settings)
    return AutoModelForCausalLM.from_config(config)


def with_lora(model, **settings):
    from peft import LoraConfig, get_peft_model

    config = LoraConfig(r=2, target_modules=["o_proj"], init_lora_weights=False, task_type="CAUSAL_LM", **settings)
    return get_peft_model(model, config)


def routers_of(model):
    return [module for module in model.modules() if hasattr(module, BIAS)]


def balance(model):
    for router in routers_of(model):
        ew.balance_experts(router, BIAS, lambda output: output[2], BIAS_RATE)


def make_samples(count, *, packed=False):
    """Of different lengths, with a prompt that doesn't count; packed ones have two documents."""
    generator = torch.Generator().manual_seed(5)
    samples = []
    for number in range(count):
        tokens = torch.randint(3, 256, (7 + number % 5,), generator=generator).tolist()
        sample = {"input_ids": tokens, "labels": [-100] * (1 + number % 3) + tokens[1 + number % 3 :]}
        if packed:
            sample["position_ids"] = [*range(4), *range(len(tokens) - 4)]
        samples.append(sample)
    return samples


def train(net, data, config, make=lambda parameters: torch.optim.AdamW(parameters, lr=1e-2), **options):
    """Returns the loss of each step."""
    losses = []
    with ew.join(config) as job:
        model = job.pipeline(net, data, **options)
        optimizer = job.shard(make(net.parameters()), model)
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
    return losses


if __name__ == "__main__":
    kind, *settings = sys.argv[1:]
    net = make_model(kind, attention_dropout=0.1)
    if kind == "qwen3_moe":
        net = with_lora(net, lora_dropout=0.1, modules_to_save=["norm"])
    balance(net)
    sizes = ["--training.steps=6", "--training.train_batch_size=8", "--training.micro_batch_size=2"]
    train(net, make_samples(40, packed=kind == "llama"), ew.load_config(None, [*sizes, *settings]))
    sys.stdout.write(f"weights {sum(value.double().abs().sum().item() for value in net.state_dict().values())}\n")
