"""Workers that read only their shards of stored weights, or take unfilled layers over, train the same bits."""

from contextlib import closing
from pathlib import Path

import pytest
from support.huggingface import save_config
from support.lazy import Lazy, needs
from support.training import Starter, digests, fault, history_of

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
CONFIG = """
model = {{ name = "transformers", path = "{path}", sequence_length = 16 }}
training = {{ steps = 5, train_batch_size = 8, micro_batch_size = 2, precision = "bf16" }}
optimizer = {{ warmup_steps = 2 }}
parallelism = {{ tensor = 2 }}
"""


@pytest.mark.slow
def test_a_stored_mixture_in_groups_keeps_its_bits_when_survivors_take_layers_over(tmp_path: Path) -> None:
    experts = {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
    model = save_config(path := tmp_path / "model", "qwen3_moe", num_key_value_heads=2, **experts)
    transformers.AutoModelForCausalLM.from_config(model).bfloat16().save_pretrained(path)
    config = CONFIG.format(path=path)
    with closing(Starter("transformers.models.qwen3_moe.modeling_qwen3_moe")) as starter:
        healthy = history_of(starter, tmp_path / "healthy", workers=2, config=config)
        options = {"faults": fault([1], "backward", 3), "overrides": ["--parallelism.stages=2"], "replace": False}
        killed = history_of(starter, tmp_path / "killed", config=config, **options)
    assert [1] in [event.lost for event in killed.recovered]
    assert digests(killed) == digests(healthy)
