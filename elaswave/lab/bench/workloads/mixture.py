"""A small mixture of experts, for the benches of tensor and expert parallelism. It needs transformers."""

from transformers.models.qwen3_moe.modeling_qwen3_moe import Qwen3MoeConfig  # so a fork server imports the model, too

from elaswave.config import Model
from elaswave.engines.pipeline.models.huggingface import CausalLM


def qwen(model: Model) -> CausalLM:
    """Return a Qwen3 with the sizes of a config's model, whose tokens go to two of four experts."""
    sizes = {"vocab_size": model.vocabulary, "hidden_size": model.width, "num_hidden_layers": model.layers}
    sizes |= {"num_attention_heads": model.heads, "num_key_value_heads": model.heads}
    sizes |= {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": model.width}
    return CausalLM(Qwen3MoeConfig.from_dict({**sizes, "output_router_logits": True}))
