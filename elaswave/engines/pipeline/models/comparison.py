"""Compares a model of `transformers` that is cut into layers with the whole model, on a few tokens.

A script's model is compared itself. A config's may not fit into a worker's memory, so a narrow copy stands in for it:
the same blocks and options, with few heads, experts and tokens, and with random weights.
"""

import contextlib
import math
import re
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import nn
from torch.nn import functional

from elaswave.engines.pipeline.layers.spec import EAGER, MODEL_ERRORS
from elaswave.engines.pipeline.losses.auxiliary import LossPart
from elaswave.engines.pipeline.losses.next_token import IGNORED_LABEL
from elaswave.engines.pipeline.models.activations import Activations
from elaswave.engines.pipeline.models.attention import BY_DOCUMENTS, by_documents, config_views, is_replaceable
from elaswave.engines.pipeline.models.cutting import PartNames, set_training
from elaswave.engines.pipeline.models.documents import find_documents
from elaswave.engines.pipeline.models.head import loss_of
from elaswave.errors import ConfigError

OTHER_VALUES = "computes other values when it is cut into layers; train it whole, in a loop of your own: docs/loop.md"
PROBE_TOKENS = 8
PACKED_TOLERANCE = 1e-3  # relative; for what passes by the embeddings, such as positions and n-grams of tokens
is_close = partial(torch.allclose, rtol=1e-4, atol=1e-4)


def shifted(labels: torch.Tensor) -> torch.Tensor:
    """Return the targets for some labels: the target of each position is the label of the next one."""
    return functional.pad(labels[:, 1:], (0, 1), value=IGNORED_LABEL)


class Probe:
    """A few tokens, and what the whole model computes for them in evaluation mode, in which it is left."""

    @torch.no_grad()
    def __init__(self, model: Any, loss_sum: LossPart, *, has_mask: bool) -> None:
        """Run the whole model, which may raise its own errors. With `has_mask`, a token is masked as by padding."""
        tokens = torch.arange(2 * PROBE_TOKENS).view(2, -1) % model.config.get_text_config().vocab_size
        self._inputs = {"input_ids": tokens} | ({"attention_mask": (tokens.cumsum(1) > 0).long()} if has_mask else {})
        self._model = model
        self._loss_sum = loss_sum
        set_training(model, False)
        with torch.compiler.set_stance(EAGER):
            self.expected = model(**self._inputs, labels=tokens, use_cache=False)

    @torch.no_grad()
    def first_right_cut(
        self, cuts: Sequence[PartNames], make_layer: Callable[[PartNames, str], nn.Module], setting: str
    ) -> tuple[PartNames, bool]:
        """Return the first of the `cuts` into layers that reproduces the logits, and whether also the loss.

        It tells whether the model takes the attention by documents. If there is none, a ConfigError names `setting`.
        """
        targets = shifted(self._inputs["input_ids"])
        for parts in cuts:
            output: Any = self._inputs
            try:
                with torch.compiler.set_stance(EAGER):
                    for name in parts.layers:
                        output = make_layer(parts, name).eval()(output)
                if is_close(output[0] if isinstance(output, tuple) else output, self.expected.logits):
                    loss = self._loss_sum(output, targets) / (targets != IGNORED_LABEL).sum()
                    has_its_loss = is_close(loss, self.expected.loss)
                    return replace(parts, by_documents=_takes_documents(self._model)), has_its_loss
            except MODEL_ERRORS:
                continue
        raise ConfigError(setting, type(self._model).__name__, OTHER_VALUES)


def separates_documents(model: Any) -> bool:
    """Return whether a model computes the same for two documents alone as for both in a row, given their positions.

    No gradient may lead from the second one to the first. That is exact, so small multipliers can't hide a leak.
    """
    documents = torch.arange(2 * PROBE_TOKENS).view(2, -1) % model.config.get_text_config().vocab_size
    positions = torch.arange(PROBE_TOKENS).repeat(1, 2)
    shift = torch.zeros(1, 2 * PROBE_TOKENS, 1, requires_grad=True)  # its gradient shows which tokens had an effect

    def add_shift(module: nn.Module, inputs: object, embedded: torch.Tensor) -> torch.Tensor:
        return embedded + shift * torch.linspace(1, 2, embedded.shape[-1])  # a norm would undo an even one

    try:
        with torch.compiler.set_stance(EAGER):
            with torch.no_grad():
                alone = model(input_ids=documents, use_cache=False).logits
            with torch.enable_grad(), model.get_input_embeddings().register_forward_hook(add_shift):
                packed = model(input_ids=documents.view(1, -1), position_ids=positions, use_cache=False).logits
                (gradient,) = torch.autograd.grad(packed[:, PROBE_TOKENS:].square().sum(), shift)
    except MODEL_ERRORS:
        return False
    return _is_like(packed.view_as(alone), alone) and not gradient[:, :PROBE_TOKENS].any()


def _takes_documents(model: Any) -> bool:
    """Return whether a model computes the same with the attention by documents as with its own, packed and padded.

    It must also keep documents apart. One that doesn't has other mixers of tokens, which read the mask themselves.
    """
    if not is_replaceable(model):
        return False
    documents = torch.arange(2 * PROBE_TOKENS).view(2, -1) % model.config.get_text_config().vocab_size
    mask = torch.ones(3, PROBE_TOKENS, dtype=torch.int64)
    mask[-1, :3] = 0
    packed = Activations(documents.view(1, -1), position_ids=torch.arange(PROBE_TOKENS).repeat(1, 2))
    padded = Activations(documents[[0, 1, 1]], attention_mask=mask)

    def logits_of(batch: Activations, documents: str | None = None) -> torch.Tensor:
        with by_documents(batch, documents) as given:
            return model(**given.keywords(are_tokens=True), use_cache=False).logits

    views = dict(config_views(model, BY_DOCUMENTS))
    configs = {module: module.config for module in views}
    try:
        with torch.compiler.set_stance(EAGER):
            expected = logits_of(packed), logits_of(padded)
            if not _is_like(expected[0].view_as(expected[1][:2]), expected[1][:2]):
                return False
            for module, view in views.items():
                module.config = view
            results = [logits_of(batch, find_documents(batch)) for batch in (packed, padded)]
    except MODEL_ERRORS:
        return False
    finally:
        for module, config in configs.items():
            module.config = config
    return all(map(_is_like, results, expected, strict=True))


def _is_like(logits: torch.Tensor, expected: torch.Tensor) -> bool:
    return bool((logits - expected).norm() <= PACKED_TOLERANCE * expected.norm())


# Configs have no common names for their sizes. A name that these patterns miss or mistake can't change a verdict: the
# copy is then too large or doesn't run, and the user is told that nothing was compared.
LIMITS = {
    r".*vocab(_size.*)?": 64,
    r".*token_id|pad_index": 63,
    r".*(intermediate|ffn|feed_forward|chunk|state)_(hidden_)?(size|dim)(_mlp)?|[nd]_inner|dff|dim_ff": 32,
    r".*_rank|mamba_d_state|hidden_size_per_layer_input": 16,
    r"(n_routed|num_local|num|moe_num)_experts|zero_expert_num": 16,
    r"num_experts_per_tok(en)?|moe_topk": 2,
}
"""The largest values of independent sizes in the copy, by name."""
WIDTHS = (
    r".*_heads|n_head|(attention_)?hidden_size|d_model|n_embd|emb(edding)?_dim|lru_width|mamba_d_ssm|num_query_groups"
)
"""Sizes that are divided by one factor, so that heads keep their size, on which other options may depend."""
HEAD_SIZE = 32  # for a model without heads
PARAMETERS_MAX = 100_000_000
NOISE = 0.1


def narrow_copy(model: Any, times: int = 1) -> tuple[Any, Probe] | None:
    """Return the narrowest copy of a model's architecture that runs, with its probe; None if there is no small one.

    It is made wider again by `times`. Its weights are drawn from torch's global generator.
    """
    text = model.config.get_text_config()
    heads = text.to_dict().get(text.attribute_map.get("num_attention_heads", "num_attention_heads"))
    width = model.get_output_embeddings().weight.shape[1]
    common = math.gcd(width, heads if isinstance(heads, int) else max(1, width // HEAD_SIZE))
    for factor in (number for number in range(common, 0, -1) if common % number == 0):  # the narrowest first
        with contextlib.suppress(Exception):  # configs raise errors of their own when sizes don't fit together
            config = type(model.config).from_dict(_narrowed("", model.config.to_dict(), factor, times))
            with torch.device("meta"):
                if type(model)(config).num_parameters() > PARAMETERS_MAX:
                    return None
            narrow = type(model)(config).float()
            for parameter in narrow.parameters():  # a weight that begins at zero would hide a path through the model
                parameter.detach().add_(torch.rand_like(parameter) - 0.5, alpha=NOISE)
            probe = Probe(narrow, loss_of(narrow), has_mask=False)
            if probe.expected.logits.isfinite().all():
                return narrow, probe
    return None


def _narrowed(name: str, value: Any, factor: int, times: int) -> Any:
    """Return a config's entry, which may have entries itself, for a model that is `times` / `factor` as wide."""
    if isinstance(value, dict):
        return {key: _narrowed(str(key), entry, factor, times) for key, entry in value.items()}
    if isinstance(value, list):
        return [_narrowed(name, entry, factor, times) for entry in value]
    if type(value) is not int or value < 1:
        return value
    if re.fullmatch(WIDTHS, name):
        return max(1, value // factor) * times
    return min([value, *(limit for pattern, limit in LIMITS.items() if re.fullmatch(pattern, name))])
