"""Configs of torchtitan with tiny models, for `--module support.frameworks.titan_recipes`; nothing here knows elaswave.

The environment has TITAN_DATA, a folder from `write_data`. Flex attention has no backward pass on a CPU.
"""

import os
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist
from torch.nn.functional import scaled_dot_product_attention
from torchtitan.components.checkpoint import CheckpointManager
from torchtitan.components.loss import ChunkedLossWrapper, CrossEntropyLoss
from torchtitan.components.metrics import MetricsProcessor
from torchtitan.components.optimizer import LRSchedulersContainer, default_adamw
from torchtitan.components.validate import Validator
from torchtitan.config import TrainingConfig
from torchtitan.hf_datasets.text_datasets import HuggingFaceTextDataLoader
from torchtitan.models import llama3, qwen3
from torchtitan.models.common import ComplexRoPE, CosSinRoPE
from torchtitan.models.common.attention import FlexAttention, ScaledDotProductAttention
from torchtitan.models.common.moe import MoE
from torchtitan.protocols.module import Module
from torchtitan.trainer import Trainer

WORDS, WIDTH = 64, 32


class PieceAttention(FlexAttention):
    """Gets the keys of all context-parallel workers as flex attention does, for pieces that follow each other."""

    @dataclass(kw_only=True, slots=True)
    class Config(Module.Config):
        kernel_options: None = None

    def forward(self, q_BLNH, k_BLNH, v_BLNH, *, scale=None, enable_gqa=False, **_):
        length, whole_length = q_BLNH.shape[1], k_BLNH.shape[1]
        first = dist.get_rank() % (whole_length // length) * length
        is_seen = torch.arange(whole_length) <= first + torch.arange(length)[:, None]
        heads_first = (part.transpose(1, 2) for part in (q_BLNH, k_BLNH, v_BLNH))
        return scaled_dot_product_attention(*heads_first, is_seen, scale=scale, enable_gqa=enable_gqa).transpose(1, 2)


def _recipe(spec, layers):
    model = spec.model
    spec.model = replace(
        model,
        dim=WIDTH,
        vocab_size=WORDS,
        tok_embeddings=replace(model.tok_embeddings, num_embeddings=WORDS, embedding_dim=WIDTH),
        norm=replace(model.norm, normalized_shape=WIDTH),
        lm_head=replace(model.lm_head, in_features=WIDTH, out_features=WORDS),
        layers=layers,
    )
    for _, _, parent, name in [*spec.model.traverse(FlexAttention.Config)]:
        setattr(parent, name, ScaledDotProductAttention.Config())
    folder = os.environ["TITAN_DATA"]
    data = HuggingFaceTextDataLoader.Config(dataset="c4_test", dataset_path=f"{folder}/text")
    return Trainer.Config(
        model_spec=spec,
        hf_assets_path=f"{folder}/tokenizer",
        loss=ChunkedLossWrapper.Config(num_chunks=2, loss_fn=CrossEntropyLoss.Config(global_vocab_size=WORDS)),
        optimizer=default_adamw(lr=1e-2),
        lr_scheduler=LRSchedulersContainer.Config(warmup_steps=2),
        training=TrainingConfig(local_batch_size=2, global_batch_size=8, seq_len=16, steps=12),
        dataloader=data,
        metrics=MetricsProcessor.Config(log_freq=1, disable_color_printing=True),
        checkpoint=CheckpointManager.Config(enable=True, interval=5, last_save_model_only=False),
        validator=Validator.Config(freq=6, steps=2, dataloader=data),
    )


def llama():
    rope = ComplexRoPE.Config(dim=8, max_seq_len=64, theta=10000)
    sizes = {"n_layers": 2, "dim": WIDTH, "n_heads": 4, "n_kv_heads": 2, "hidden_dim": 48}
    layers = llama3._build_llama3_layers(**sizes, rope=rope, attn_backend="flex")
    return _recipe(llama3.model_registry("debugmodel"), layers)


def experts(count=3, dispatch="standard"):
    """Fewer experts than some tests have workers; the routers are balanced by their biases."""
    rope = CosSinRoPE.Config(dim=8, max_seq_len=64, theta=10000)
    sizes = {"n_layers": 1, "dim": WIDTH, "n_heads": 4, "n_kv_heads": 2, "head_dim": 8, "moe_hidden_dim": 32}
    layers = qwen3._build_qwen3_moe_layers(
        **sizes, num_experts=count, top_k=2, rope=rope, attn_backend="flex", moe_comm_backend=dispatch
    )
    config = _recipe(qwen3.model_registry("debugmodel_moe"), layers)
    for _, moe, _, _ in config.model_spec.model.traverse(MoE.Config):
        moe.load_balance_coeff = 0.01
    return config


def four_experts():
    return experts(4)


def experts_in_pieces():
    config = experts(4)
    config.parallelism.context_parallel_load_balancer = None
    for _, _, parent, name in [*config.model_spec.model.traverse(ScaledDotProductAttention.Config)]:
        setattr(parent, name, PieceAttention.Config())
    return config
