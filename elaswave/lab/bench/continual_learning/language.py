"""A small language model that has learned one source learns another: with adapters alone, and with EWC on them.

After https://arxiv.org/abs/2305.10626, on sources that are drawn here: the old one is a chain in which each token
depends on the two before it; the new one asks how often a token was among the ten before.
"""

import copy
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

from elaswave.config import Model
from elaswave.continual.ewc import mean_squares
from elaswave.engines.pipeline.models.build import adapt, penalty
from elaswave.engines.pipeline.models.gpt import GPT
from elaswave.lab.bench.continual_learning.experiment import Experiment
from elaswave.lab.bench.harness.result import Target, at_least, at_most, summary, values_by_contender

ROWS = 256
VOCABULARY = 32
LENGTH = 32
CHAIN_TOKENS = 20
SHARPNESS = 2.5
ITEMS = 10
KINDS = 5
ASK = 20
IS = 21
FIRST_NUMBER = 22
MOST = 9
TARGETS = ("attend", "project", "widen", "narrow")
EWC_STRENGTH = 300.0
EWC_LR = 5e-3
LORA_LR = 5e-4
WARM_UP = 0.04
"""The adapters' hyperparameters, chosen on seeds 100 to 102 and judged on others. The learning rate rises over the
first `WARM_UP` share of steps, and then falls linearly to zero. Adapters that are held back need a high rate: at a
lower or a constant one, some seeds leave the new source half learned, whatever the strength. Free adapters fall apart
at that rate, so they are shown at a rate of their own too."""
FULL_LR = 1e-3
UNREGULARIZED = "LoRA, at the rate of EWC-LoRA"

Batch = tuple[Tensor, Tensor]  # (batch, length) tokens, and (batch, length) weights of the tokens as targets


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """The sizes of the language model and of its training.

    `rank` is that of one adapter for queries, keys and values, three times the paper's 8; alpha / rank is 4 as there.
    """

    width: int = 64
    layers: int = 2
    heads: int = 4
    rank: int = 24
    alpha: float = 96.0
    pretraining_steps: int = 700
    pretraining_batch: int = 64
    adaptation_steps: int = 1200
    adaptation_batch: int = 64
    fisher_samples: int = 400
    test_samples: int = 512


class Sources:
    def __init__(self, seed: int) -> None:
        """Draw the old source: a Markov chain with the next token's probabilities for each pair of previous tokens."""
        self.generator = torch.Generator().manual_seed(seed)
        shape = (CHAIN_TOKENS, CHAIN_TOKENS, CHAIN_TOKENS)
        self._chain = (SHARPNESS * torch.randn(shape, generator=self.generator)).softmax(-1)

    def old(self, count: int) -> Batch:
        """Draw sequences of the old source, which are walks along the chain. Every token is a target."""
        tokens = list(torch.randint(0, CHAIN_TOKENS, (2, count), generator=self.generator))
        while len(tokens) < LENGTH + 1:
            chances = self._chain[tokens[-2], tokens[-1]]
            tokens.append(torch.multinomial(chances, 1, generator=self.generator)[:, 0])
        return torch.stack(tokens, 1), torch.ones(count, LENGTH + 1)

    def new(self, count: int) -> Batch:
        """Draw sequences of the new source: ten items, a question and an answer. Only the answer is a target."""
        items = torch.randint(0, KINDS, (count, ITEMS), generator=self.generator)
        asked = torch.randint(0, KINDS, (count, 1), generator=self.generator)
        number = (items == asked).sum(1, keepdim=True).clamp(max=MOST)
        ask = torch.full((count, 1), ASK)
        is_ = torch.full((count, 1), IS)
        tokens = torch.cat([items, ask, asked, is_, FIRST_NUMBER + number], 1)
        weights = torch.zeros(tokens.shape)
        weights[:, -1] = 1
        return tokens, weights


def part(seeds: Sequence[int], scale: Scale) -> Experiment:
    """Run the experiment with two token sources for each seed, and return it as a part of the `continual` bench."""
    runs = [run(seed, scale) for seed in seeds]
    return Experiment(
        bench="language",
        about="A small language model that knows one source learns another, and is then asked about both.",
        contenders=summary({f"language: {name}": metrics for name, metrics in values_by_contender(runs).items()}),
        targets=targets(runs),
        config={"seeds": list(seeds), "ewc_strength": EWC_STRENGTH, "ewc_lr": EWC_LR, "lora_lr": LORA_LR},
    )


def targets(runs: Sequence[Mapping[str, Mapping[str, float]]]) -> list[Target]:
    """Return the targets that EWC-LoRA keeps its perplexity on the old source low, and still learns the new one."""

    def perplexity_ratio(other: str) -> float:
        """Return EWC-LoRA's perplexity on the old source divided by that of `other`, for the worst seed."""
        return max(seed_run["EWC-LoRA"]["old_perplexity"] / seed_run[other]["old_perplexity"] for seed_run in runs)

    accuracy = min(seed_run["EWC-LoRA"]["new_accuracy"] for seed_run in runs)
    return [
        at_most("language: EWC-LoRA's old perplexity over the base model's, worst seed", perplexity_ratio("base"), 2),
        at_most("language: the same over that of LoRA at the same rate", perplexity_ratio(UNREGULARIZED), 0.2),
        at_most("language: the same over that of LoRA at a rate of its own", perplexity_ratio("LoRA"), 0.2),
        at_least("language: EWC-LoRA's new accuracy, worst seed", accuracy, 0.80),
    ]


def run(seed: int, scale: Scale) -> dict[str, dict[str, float]]:
    """Pretrain a model, adapt it by each contender, and return "old_perplexity" and "new_accuracy" by contender.

    "base" is the model before it learns the new source.
    """
    sources = Sources(seed)
    torch.manual_seed(seed)
    base = _model(scale)
    _train(base, sources.old, scale.pretraining_steps, scale.pretraining_batch, 3e-3)
    tests = sources.old(scale.test_samples), sources.new(2 * scale.test_samples)
    sequences = zip(*(part.split(1) for part in sources.old(scale.fisher_samples)), strict=True)
    losses = (_loss(base(tokens[:, :-1]), tokens, target_weights) for tokens, target_weights in sequences)
    fisher = mean_squares(dict(base.named_parameters()), losses)

    def adapt_and_evaluate(lr: float, strength: float | None = None) -> dict[str, float]:
        """Train a copy of the base model on the new source, and return its scores.

        With a `strength`, which may be 0, adapters are trained and held back by it; without one, all weights are
        trained.
        """
        model = copy.deepcopy(base)
        regularizer = None
        if strength is not None:
            adapters = adapt(model, TARGETS, scale.rank, scale.alpha, generator=torch.Generator().manual_seed(seed))
            regularizer = partial(penalty, adapters, fisher, strength) if strength else None
        steps = scale.adaptation_steps
        batch = scale.adaptation_batch
        _train(model, Sources(seed).new, steps, batch, lr, regularizer, decays_lr=strength is not None)
        return _evaluate(model, tests)

    return {
        "base": _evaluate(base, tests),
        "LoRA": adapt_and_evaluate(LORA_LR, 0.0),
        UNREGULARIZED: adapt_and_evaluate(EWC_LR, 0.0),
        "EWC-LoRA": adapt_and_evaluate(EWC_LR, EWC_STRENGTH),
        "all weights": adapt_and_evaluate(FULL_LR),
    }


def _model(scale: Scale) -> nn.Module:
    """Build a small GPT with freshly drawn weights, and with logits for the sources' tokens only."""
    size = {"width": scale.width, "layers": scale.layers, "heads": scale.heads, "sequence_length": LENGTH}
    layers = [spec.build() for spec in GPT(Model(vocabulary=ROWS, dropout=0.0, **size)).layers()]
    layers[-1].logits = nn.Linear(scale.width, VOCABULARY)  # tokens that no source has would only be in the way
    model = nn.Sequential(*layers)
    for layer in model.modules():
        if isinstance(layer, nn.Linear | nn.Embedding):
            layer.reset_parameters()  # adapters train no embedding: tokens of the new source must differ from the start
    return model


def _train(
    model: nn.Module,
    source: Callable[[int], Batch],
    steps: int,
    batch: int,
    lr: float,
    regularizer: Callable[[], Tensor] | None = None,
    *,
    decays_lr: bool = False,
) -> None:
    """Train the model's unfrozen weights with AdamW on batches from `source`, adding `regularizer()` to the loss.

    With `decays_lr`, the learning rate warms up and then falls linearly to zero.
    """
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr)
    for step in range(steps):
        if decays_lr:
            optimizer.param_groups[0]["lr"] = lr * min(1.0, (step + 1) / (WARM_UP * steps)) * (1 - step / steps)
        tokens, weights = source(batch)
        loss = _loss(model(tokens[:, :-1]), tokens, weights)
        if regularizer is not None:
            loss = loss + regularizer()
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()


def _loss(logits: Tensor, tokens: Tensor, weights: Tensor) -> Tensor:
    """Return the mean cross entropy of the next tokens, each weighted by `weights`, where 0 means no target."""
    token_losses = functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten(), reduction="none")
    target_weights = weights[:, 1:].flatten()
    return (token_losses * target_weights).sum() / target_weights.sum()


@torch.no_grad()
def _evaluate(model: nn.Module, tests: tuple[Batch, Batch]) -> dict[str, float]:
    """Return the model's perplexity on the old source's test batch, and its accuracy on the new source's."""
    old, new = tests  # each is (tokens, target weights); a new sequence ends with its answer
    answers = model(new[0][:, :-1])[:, -1].argmax(1)
    return {
        "old_perplexity": math.exp(float(_loss(model(old[0][:, :-1]), *old))),
        "new_accuracy": float((answers == new[0][:, -1]).float().mean()),
    }
