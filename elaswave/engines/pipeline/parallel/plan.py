"""How a group shards a model: a *style* for patterns of names, in which `*` stands for one part of a name.

A model gives them as transformers does, in the dicts `tp_plan` and `ep_plan`. Matrices are sharded by columns and rows
as in https://arxiv.org/abs/1909.08053.
"""

import re
from collections.abc import Sequence
from functools import cache

from elaswave.base.degrees import Degrees
from elaswave.engines.pipeline.layers.spec import PLANS, PipelineModel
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
    """The styles of a model's modules and weights. Experts are spread over the whole group, also without `expert`."""

    def __init__(self, model: PipelineModel, degrees: Degrees) -> None:
        """Read a model's plans; raise ConfigError if it lacks one, or if `tensor` doesn't divide its heads."""
        by_degree, owner, self.may_be_unused = model.parallel_styles()
        for key, name in PLANS.items():
            if (degree := getattr(degrees, key)) > 1 and not by_degree[key]:
                article = "an" if name.startswith("e") else "a"
                raise ConfigError(f"parallelism.{key}", degree, f"{owner} lacks {article} {name}; leave it out")
        if odd := [heads for heads in model.attention_heads() if heads % degrees.tensor]:
            raise ConfigError("parallelism.tensor", degrees.tensor, f"must divide the model's {odd[0]} heads")
        self.styles = {**(by_degree["tensor"] if degrees.tensor > 1 else {}), **by_degree["expert"]}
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
        """Return the keys of `styles` that match `name`. Keys without `*` are looked up, as there is one per block."""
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
