"""How a group shards a model: a *style* for patterns of names, in which `*` stands for one part of a name.

A model gives them as transformers does, in the dicts `tp_plan` and `ep_plan`. Matrices are sharded by columns and rows
as in https://arxiv.org/abs/1909.08053.
"""

import re
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any

from torch import nn

from elaswave.base.degrees import Degrees
from elaswave.engines.pipeline.models.build import PretrainedModel
from elaswave.engines.pipeline.models.cutting import CutLM
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.errors import ConfigError
from elaswave.state.weight_shards import WeightShard

COLUMNS = {"colwise": 1, "unit_colwise": 1, "packed_colwise": 2, "colwise_qkv": 3}  # with the blocks of their matrices
GATHERED = "colwise_gather_output"
ROWS = ("rowwise", "unit_rowwise")
SPLIT_INPUT = "rowwise_split_input"
EMBEDDING = "embedding_rowwise"
MATRICES = {*COLUMNS, GATHERED, *ROWS, SPLIT_INPUT}
SEQUENCE = "sequence_parallel"  # a layer in which only the modules with matrices need all tokens
EXPERTS = "ep_dispatch_experts"  # a module that computes all experts
BY_EXPERT = "grouped_gemm"  # a parameter of it whose first dimension is the expert
REPLICATED = "replicate"
# With these, transformers mends gradients, which need nothing here; see `group`.
UNCUT_STYLES = (REPLICATED, "replicated_with_grad_allreduce", "mla_kv_a_proj", "local_params")
STYLES = {*MATRICES, EMBEDDING, SEQUENCE, EXPERTS, BY_EXPERT, *UNCUT_STYLES}


class ParallelPlan:
    """The styles of a model's modules and weights. Experts are spread over the whole group, also without `expert`.

    Attributes:
        model: the model, without the wrapper that `model.base` gives it.
    """

    def __init__(self, model: Any, degrees: Degrees) -> None:
        """Read a model's plans; raise ConfigError if it lacks one, or if `tensor` doesn't divide its heads."""
        self.model = model = model.model if isinstance(model, PretrainedModel) else model
        source = model.whole_model if isinstance(model, CutLM) else model
        for_matrices = dict(getattr(source, "tp_plan", None) or {}) if degrees.tensor > 1 else {}
        for_experts = dict(getattr(source, "ep_plan", None) or {})
        if isinstance(model, CutLM):
            for_matrices = _completed(for_matrices, model)
            for_experts = {pattern: style for pattern, style in for_experts.items() if style in (EXPERTS, BY_EXPERT)}
        for key, styles, name in (("tensor", for_matrices, "a tp_plan"), ("expert", for_experts, "an ep_plan")):
            if (degree := getattr(degrees, key)) > 1 and not styles:
                raise ConfigError(f"parallelism.{key}", degree, f"{type(source).__name__} lacks {name}; leave it out")
        if odd := [heads for heads in _heads_of(model) if heads % degrees.tensor]:
            raise ConfigError("parallelism.tensor", degrees.tensor, f"must divide the model's {odd[0]} heads")
        self.styles = for_matrices | for_experts
        self._order = {key: number for number, key in enumerate(self.styles)}
        self._patterns = {key: re.compile(re.escape(key).replace(r"\*", "[^.]*")) for key in self.styles if "*" in key}
        self.style_of = cache(self._find_style)

    def _find_style(self, name: str) -> str:
        """Return the style of a module or weight, or an empty text; raise ConfigError for one that is unknown."""
        first_key = min(self._matching_keys(name), key=self._order.__getitem__, default=None)
        style = "" if first_key is None else self.styles[first_key]
        if style and style not in STYLES:
            raise ConfigError("model", name, f"its plan has the style {style}; use one of {', '.join(sorted(STYLES))}")
        return style

    def _matching_keys(self, name: str) -> list[str]:
        """Return the keys of `styles` that name something. Plain ones are looked up, as each block has its own."""
        plain = [name] if name in self.styles else []
        return [*plain, *(key for key, pattern in self._patterns.items() if pattern.fullmatch(name))]

    def style_around(self, name: str) -> str:
        """Return the style of a weight, or else that of the nearest module around it that has one."""
        return name and (self.style_of(name) or self.style_around(name.rpartition(".")[0]))

    def shard_of(self, name: str, shape: Sequence[int], degrees: Degrees, rank: int) -> WeightShard | None:
        """Return the weight shard that a rank has of a weight; None if it has all."""
        style = self.style_around(name)
        dim = int(style in (*ROWS, SPLIT_INPUT))
        if style not in (*MATRICES, EMBEDDING, BY_EXPERT) or dim >= len(shape):
            return None
        degree = degrees.group_size if style == BY_EXPERT else degrees.tensor
        return WeightShard(dim, COLUMNS.get(style, 1), degree, rank % degree, shape[dim])

    def unused_patterns(self, names: Sequence[str]) -> list[str]:
        used = {key for name in names for key in self._matching_keys(name)}
        return [key for key in self.styles if key not in used]


def _completed(tp_plan: Mapping[str, str], model: CutLM) -> dict[str, str]:
    """Add to the plan of a model of transformers what it has no words for: sequence, vocabulary and adapters."""
    parts = model.parts
    styles = {pattern: style for pattern, style in tp_plan.items() if "*" in pattern}
    if not styles:
        return {}
    for pattern, style in [*styles.items()]:  # of LoRA's two matrices, one is cut like the weight
        styles[f"{pattern}.lora_{'B' if style in (*ROWS, SPLIT_INPUT) else 'A'}"] = REPLICATED
    token, head = map(model.whole_model.get_submodule, (parts.token, parts.head))
    if isinstance(token, nn.Embedding) and isinstance(head, nn.Linear):  # not so if PEFT has wrapped them
        styles |= {parts.token: EMBEDDING, parts.head: GATHERED}
    return styles | dict.fromkeys((*parts.blocks, *parts.after_blocks), SEQUENCE)


def _heads_of(model: Any) -> list[int]:
    """Return the numbers of a model's heads for queries and for keys; none for a script's own layers."""
    if not isinstance(model, CutLM):
        return [model.heads] if isinstance(model, GPT) else []
    config = model.whole_model.config.get_text_config()
    counts = (getattr(config, name, None) for name in ("num_attention_heads", "num_key_value_heads"))
    return [count for count in counts if isinstance(count, int)]
