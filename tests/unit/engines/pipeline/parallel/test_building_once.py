"""A worker draws a layer once, reads only its weight shards, and writes nothing into a layer to be filled."""

from collections import Counter
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from support.huggingface import save_config
from support.lazy import Lazy, needs
from support.models.groups import prepared, weights_of
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.config import Model
from elaswave.engines.pipeline.layers.initial_pieces import initial_pieces
from elaswave.engines.pipeline.layers.layers import Layers
from elaswave.engines.pipeline.layers.spec import FROZEN, marked
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.engines.pipeline.models.huggingface import CausalLM
from elaswave.engines.pipeline.models.stored_weights import StoredWeights, find_weight_files
from elaswave.engines.pipeline.parallel.group import ModelParallelGroup
from elaswave.engines.pipeline.parallel.sharded_layers import ShardedLayers
from elaswave.state import weight_shards

transformers, pytestmark = Lazy("transformers"), needs("hf", "transformers")
EXPERTS = {"num_experts": 8, "num_experts_per_tok": 2, "moe_intermediate_size": 16}
CASES = {
    "tensor": ("llama", {"tie_word_embeddings": True, "pad_token_id": 0}, Degrees(tensor=4)),
    "expert": ("qwen3_moe", EXPERTS, Degrees(expert=4)),
    "both": ("qwen3_moe", EXPERTS, Degrees(tensor=2, expert=4)),
    "alone": ("llama", {"tie_word_embeddings": True}, NO_GROUPS),
}
RANK = 3
SMALL = 128  # elements; no matrix or shard is as small, but vectors and the samples that workers compare are


class Elements(TorchDispatchMode):
    """Counts the elements that are drawn, read from stored tensors, and written; views and empty tensors are free."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self.counts = Counter[str]()
        self._stored: dict[int, torch.Tensor] = {}
        read = StoredWeights._read

        def noting(weights, keys):
            tensors = read(weights, keys)
            self._stored |= {tensor.untyped_storage().data_ptr(): tensor for tensor in tensors.values()}
            return tensors

        monkeypatch.setattr(StoredWeights, "_read", noting)

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        result = func(*args, **(kwargs or {}))
        is_free = func.is_view or any(word in str(func) for word in ("empty", "set_", "_unsafe_view"))
        if isinstance(result, torch.Tensor) and not (is_free or result.is_meta):
            tensors = (x for x in tree_leaves(args) if isinstance(x, torch.Tensor))
            if result.numel() > SMALL and result.is_floating_point():
                self.counts["written"] += result.numel()
                self.counts["read"] += sum(x.numel() for x in tensors if x.untyped_storage().data_ptr() in self._stored)
            self.counts["drawn"] += result.numel() * (torch.Tag.nondeterministic_seeded in func.tags)
        return result


def model_of(case: str, folder: Path, *, is_stored: bool, lora=None) -> CausalLM:
    kind, options, _ = CASES[case]
    config = save_config(folder, kind, num_key_value_heads=4, **options)
    if is_stored:
        transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return CausalLM(config, find_weight_files(folder), lora)


def of_rank(model, degrees: Degrees) -> Layers:
    layers = Layers(model, seed=0)
    if degrees.group_size > 1:
        layers = ShardedLayers(layers, ModelParallelGroup(degrees))
        layers.enter(RANK)
    return layers


def held_by(layers: Layers):
    table = layers.parameter_table
    return [table.parameters[index] for index in sorted({index for uses in table.layers for _, index in uses})]


def start(layers: Layers) -> torch.Tensor:
    """Fill a shard with all that the rank holds, as in a job without replicas."""
    ranges = [(weight.start, weight.stop) for weight in held_by(layers)]
    pieces = [piece for unit in initial_pieces(layers, ranges) for piece in unit.pieces]
    return torch.cat([torch.empty_like(piece).copy_(piece) for piece in pieces])


def expected_shard(layers: Layers) -> torch.Tensor:
    """Cut the rank's weights out of whole layers."""
    whole = layers.whole
    values = {
        name: weight.detach()
        for number, layer in enumerate(whole.names)
        for name, weight in whole.build(number).named_parameters(layer)
    }
    return torch.cat([weight_shards.shard_in(values[x.name], x.part).flatten() for x in held_by(layers)])


@pytest.mark.parametrize("case", CASES)
def test_a_start_reads_its_shards_once_and_draws_nothing(case, tmp_path, monkeypatch):
    layers = of_rank(model_of(case, tmp_path, is_stored=True), CASES[case][2])
    expected = expected_shard(layers)
    with Elements(monkeypatch) as elements, monkeypatch.context() as patch:
        patch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")  # a mode sees only its own thread
        shard = start(layers)
    assert torch.equal(shard, expected)
    sizes = (weight.stop - weight.start for weight in held_by(layers))
    assert elements.counts["read"] == sum(size for size in sizes if size > SMALL)
    assert elements.counts["drawn"] == 0


@pytest.mark.parametrize("case", CASES)
def test_a_start_draws_each_random_layer_once(case, tmp_path, monkeypatch):
    layers = of_rank(model_of(case, tmp_path, is_stored=False), CASES[case][2])
    expected = expected_shard(layers)
    with Elements(monkeypatch) as elements:
        shard = start(layers)
    assert torch.equal(shard, expected)
    matrices = (weight for weight in layers.whole.parameter_table.parameters if len(weight.shape) > 1)
    assert elements.counts["drawn"] == sum(weight.stop - weight.start for weight in matrices)


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("case", CASES)
def test_a_resume_or_a_takeover_draws_reads_and_writes_no_weights(case, is_stored, tmp_path, monkeypatch):
    layers = of_rank(model_of(case, tmp_path, is_stored=is_stored), CASES[case][2])
    with Elements(monkeypatch) as elements:
        built = [prepared(layers, number, torch.bfloat16) for number in range(layers.num_layers)]
    assert not +elements.counts
    for number, layer in enumerate(built):
        for weight, index in layers.parameters_in(number, layer):
            assert weight.untyped_storage().nbytes() == 2 * weight.numel()
            assert weight.shape == layers.parameter_table.parameters[index].shape


@needs("hf", "peft")
def test_under_adapters_a_takeover_reads_only_its_shards_of_the_frozen_weights(tmp_path, monkeypatch):
    layers = of_rank(model_of("tensor", tmp_path, is_stored=True, lora={"r": 2}), Degrees(tensor=4))
    whole = marked(layers.whole.build(1), FROZEN)
    with Elements(monkeypatch) as elements:
        frozen = marked(prepared(layers, 1, torch.float32), FROZEN)
    assert elements.counts["read"] == sum(weight.numel() for weight in whole.values() if weight.dim() > 1) // 4
    assert elements.counts["drawn"] < min(weight.numel() for weight in whole.values() if weight.dim() > 1)
    assert torch.equal(frozen["mlp.down_proj.weight"], whole["mlp.down_proj.weight"].tensor_split(4, 1)[RANK])


def test_the_weights_of_a_base_are_read_without_a_build(tmp_path, monkeypatch):
    sizes = {"layers": 1, "width": 16, "heads": 4, "sequence_length": 8, "tied": True}
    stored = {name: weight + 1 for name, weight in weights_of(Layers(GPT(Model(**sizes)), seed=1)).items()}
    save_file(stored, tmp_path / "base.safetensors")
    layers = of_rank(build_model(Model(base=str(tmp_path / "base.safetensors"), **sizes), 0), Degrees(tensor=4))
    with Elements(monkeypatch) as elements:
        shard = start(layers)
    assert elements.counts["drawn"] == 0
    assert torch.equal(shard, expected_shard(layers))
