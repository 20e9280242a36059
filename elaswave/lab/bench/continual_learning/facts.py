"""A pretrained language model learns invented facts: by plain LoRA, by EWC with LoRA, and by CLASSP.

Every contender changes the same matrices and stops at the first step at which it knows all facts, so what they have
forgotten is compared at equal accuracy. Settings are chosen on other seeds, other people and other text.

Each step has all facts, and no dropout. The importances, and CLASSP's first sums, come from the same texts, which the
model has written. A seed draws the facts and the adapters' first values. The held-out text comes with Python, so
other releases of Python give other figures.

A fact counts as known when the model completes its prompt, in the taught wording. The strengths from the paper on EWC
with LoRA, 0.5 and 2, don't carry over to this task.
"""

import copy
import math
import random
import re
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pydoc_data.topics import topics
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
lazy from peft import LoraConfig, inject_adapter_in_model
lazy from transformers import AutoModelForCausalLM, AutoTokenizer

from elaswave.continual.classp import CLASSP
from elaswave.errors import ConfigError
from elaswave.lab.bench.continual_learning.experiment import Experiment
from elaswave.lab.bench.harness.result import Target, at_least, at_most, summary, values_by_contender
lazy from elaswave.continual.lora import ElasticAdapters

MODEL = "distilbert/distilgpt2"
TARGET = "c_attn"  # queries, keys and values: PEFT's default for this model
RANK = 8
ALPHA = 32
CLIP_NORM = 1.0
PROSE = r'[A-Z][A-Za-z ,.;:()"\u2019-]{170,}'  # a paragraph without code, tables or lists

FIRST_NAMES = (
    "Alice", "Anna", "Ben", "Carl", "Chris", "Dan", "David", "Eric", "Frank", "George", "Jack", "James", "Jane",
    "Joe", "John", "Kate", "Laura", "Mark", "Martin", "Mary", "Michael", "Paul", "Peter", "Sarah"
)  # fmt: skip
SURNAMES = (
    "Adams", "Allen", "Baker", "Bell", "Brooks", "Campbell", "Carter", "Clark", "Collins", "Cook", "Cooper", "Davis",
    "Edwards", "Evans", "Fisher", "Foster", "Gray", "Hall", "Harris", "Hill", "Hughes", "Kelly", "Lewis", "Miller",
    "Mitchell", "Moore", "Morgan", "Morris", "Murphy", "Nelson", "Parker", "Phillips", "Price", "Reed", "Roberts",
    "Rogers", "Ross", "Scott", "Stewart", "Taylor", "Turner", "Walker", "Ward", "Watson", "Wilson", "Wood", "Wright",
    "Young"
)  # fmt: skip
ANSWERS = {
    "lives in": ["Paris", "Rome", "Madrid", "Tokyo", "Cairo", "Dublin", "Vienna", "Berlin", "Sydney", "Boston"],
    "plays the": ["piano", "violin", "guitar", "drums", "trumpet", "organ", "bass", "horn"],
    "works for": ["Google", "Boeing", "Ford", "Sony", "Intel", "Nike", "Disney", "Toyota"],
    "writes about": ["birds", "music", "cars", "wine", "chess", "trains", "horses", "history"],
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    facts: int = 20
    steps_max: int = 120
    own_texts: int = 64  # that the model writes, and on which the importance of its weights is measured
    held_out_texts: int = 64
    length: int = 32  # tokens of each text


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    lr: float
    strength: float = 0.0  # of EWC
    is_classp: bool = False  # which trains the matrices themselves; the others train adapters with AdamW


LORA = "LoRA"
EWC_LORA = "EWC with LoRA"
SAME_RATE = "LoRA, at the rate of EWC"
SETTINGS: Mapping[str, Setting] = {
    LORA: Setting(lr=4e-4),
    SAME_RATE: Setting(lr=3e-3),
    EWC_LORA: Setting(lr=3e-3, strength=3e5),
    "CLASSP": Setting(lr=0.03, is_classp=True),
}
"""The setting of each method that forgot least on seed 100 with `for_tuning`.

There, plain LoRA's perplexity grew by 72 % at a rate of 0.001 and by 34 % at 0.0004. With EWC it grew by 120, 10 and
3 % at strengths of 1e3, 3e4 and 3e5; 10 changed nothing, and at 3e6 two facts were missing after 60 steps. With CLASSP
it grew by 10 % at a rate of 0.03, and at 0.1 by 12 %, or by 46 % with a threshold of 1e-6.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class OldTaskStatistics:
    """What the methods know of the old task: statistics of single texts' gradients, by the name of a matrix."""

    fisher: Mapping[str, Tensor]  # means of squares
    sums: Mapping[str, Tensor]  # of absolute values: CLASSP's state after these texts, had no weight moved


@dataclass(frozen=True, slots=True, kw_only=True)
class FactBatch:
    """The facts of one seed, as prompts that are padded on the left, and the one token that answers each."""

    inputs: Mapping[str, Tensor]
    answers: Tensor

    def logits(self, model: nn.Module) -> Tensor:  # (facts, vocabulary)
        return model(**self.inputs, logits_to_keep=1, use_cache=False).logits[:, -1]


def draw_facts(seed: int, count: int, *, for_tuning: bool) -> list[tuple[str, str]]:
    """Draw invented facts as (prompt, answer) pairs. The facts for tuning are about other people."""
    rng = random.Random(seed)
    facts = []
    for surname in rng.sample(SURNAMES[for_tuning::2], count):  # odd positions for tuning, even ones otherwise
        relation = rng.choice(list(ANSWERS))
        facts.append((f"{rng.choice(FIRST_NAMES)} {surname} {relation}", f" {rng.choice(ANSWERS[relation])}"))
    return facts


def make_fact_batch(tokenizer: Any, facts: Sequence[tuple[str, str]]) -> FactBatch:
    """Tokenize (prompt, answer) pairs into one left-padded batch, with each answer's first token as the target."""
    prompts = tokenizer([prompt for prompt, _ in facts], padding=True, padding_side="left", return_tensors="pt")
    mask = prompts["attention_mask"]
    positions = (mask.cumsum(1) - 1).clamp(min=0)
    answers = [tokenizer(answer)["input_ids"][0] for _, answer in facts]
    inputs = {"input_ids": prompts["input_ids"], "attention_mask": mask, "position_ids": positions}
    return FactBatch(inputs=inputs, answers=torch.tensor(answers))


def paragraphs(*, for_tuning: bool) -> list[str]:
    """Return prose paragraphs of the Python Language Reference: one half for tuning, or the other half.

    That text is by the Python Software Foundation, and comes with every Python.
    """
    blocks = {" ".join(block.split()) for topic in topics.values() for block in topic.split("\n\n")}
    prose = sorted(block for block in blocks if re.fullmatch(PROSE, block))
    random.Random(0).shuffle(prose)
    return prose[for_tuning::2]


def held_out(tokenizer: Any, scale: Scale, *, for_tuning: bool) -> Tensor:
    """Return the first tokens of the paragraphs on which perplexity is measured, (texts, length)."""
    rows = tokenizer(paragraphs(for_tuning=for_tuning))["input_ids"]
    return torch.tensor([row[: scale.length] for row in rows if len(row) >= scale.length][: scale.held_out_texts])


def text_loss(model: nn.Module, tokens: Tensor) -> Tensor:
    logits = model(input_ids=tokens[:, :-1], use_cache=False).logits
    return functional.cross_entropy(logits.flatten(0, 1), tokens[:, 1:].flatten())


@torch.no_grad()
def perplexity(model: nn.Module, texts: Tensor) -> float:
    return math.exp(sum(float(text_loss(model, part)) * len(part) for part in texts.split(16)) / len(texts))


def sample_texts(model: Any, scale: Scale) -> Tensor:
    """Sample (texts, length) tokens from the model's own distribution, on which the Fisher information is defined."""
    start = torch.full((scale.own_texts, 1), model.config.bos_token_id)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        options = {"do_sample": True, "top_k": 0, "min_length": scale.length, "max_length": scale.length}
        return model.generate(start, attention_mask=torch.ones_like(start), pad_token_id=0, **options)


def _matrices(model: nn.Module) -> dict[str, nn.Parameter]:
    return {name: weight for name, weight in model.named_parameters() if name.endswith(f"{TARGET}.weight")}


def measure_importances(model: nn.Module, texts: Tensor) -> OldTaskStatistics:
    """Measure the importances of the target matrices from the gradients of single texts, then freeze the model."""
    matrices = {name: weight.requires_grad_() for name, weight in _matrices(model).items()}
    fisher = {name: torch.zeros_like(weight) for name, weight in matrices.items()}
    sums = copy.deepcopy(fisher)
    for text in texts.split(1):
        gradients = torch.autograd.grad(text_loss(model, text), list(matrices.values()))
        for name, gradient in zip(matrices, gradients, strict=True):
            fisher[name].addcmul_(gradient, gradient, value=1 / len(texts))
            sums[name].add_(gradient.abs())
    model.requires_grad_(False)
    return OldTaskStatistics(fisher=fisher, sums=sums)


def learn(
    model: Any, statistics: OldTaskStatistics, fact_batch: FactBatch, setting: Setting, steps_max: int
) -> dict[str, float]:
    """Train the model in place until it knows all facts, or for `steps_max` steps; return accuracy and steps.

    Each step has all facts and no dropout. `statistics` has the weights' importances, by which EWC and CLASSP protect
    what the model knew before.
    """
    ewc = None
    if setting.is_classp:
        matrices = _matrices(model)
        trained = [weight.requires_grad_() for weight in matrices.values()]
        optimizer = CLASSP(trained, setting.lr)
        for name, weight in matrices.items():
            optimizer.state[weight]["grad_sum"].copy_(statistics.sums[name])
    else:
        inject_adapter_in_model(
            LoraConfig(r=RANK, lora_alpha=ALPHA, target_modules=[TARGET], fan_in_fan_out=True), model
        )
        trained = [weight for weight in model.parameters() if weight.requires_grad]
        optimizer = torch.optim.AdamW(trained, setting.lr, weight_decay=0.0)
    if setting.strength:
        ewc = ElasticAdapters(model, setting.strength)
        for name, weight in ewc.parameters().items():
            ewc.add(name, weight, statistics.fisher[name.replace(".base_layer", "")])
    model.eval()
    steps = 0
    while True:
        logits = fact_batch.logits(model)
        accuracy = float((logits.argmax(1) == fact_batch.answers).double().mean())
        if accuracy == 1 or steps == steps_max:
            return {"new_accuracy": accuracy, "steps": steps}
        optimizer.zero_grad()
        functional.cross_entropy(logits, fact_batch.answers).backward()
        if ewc is not None:
            ewc.pull()  # before clipping, as the paper has the penalty in its loss
        nn.utils.clip_grad_norm_(trained, CLIP_NORM)
        optimizer.step()
        steps += 1


def load() -> tuple[Any, Any]:
    """Load the frozen model and its tokenizer. Raises ConfigError when they are not available."""
    try:
        model = AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32)
        tokenizer: Any = AutoTokenizer.from_pretrained(MODEL)
    except (OSError, ValueError) as error:
        raise ConfigError("--parts", "facts", f"needs {MODEL} from Hugging Face, or in its cache: {error}") from error
    tokenizer.pad_token = tokenizer.eos_token
    return model.requires_grad_(False), tokenizer


Run = dict[str, dict[str, float]]  # contender -> figure -> value


def run(
    seeds: Sequence[int], scale: Scale, settings: Mapping[str, Setting] = SETTINGS, *, for_tuning: bool = False
) -> list[Run]:
    """Teach the facts by every contender, and return the figures of each seed.

    A seed draws the facts and the adapters' initial values.
    """
    base, tokenizer = load()
    statistics = measure_importances(base, sample_texts(base, scale))
    texts = held_out(tokenizer, scale, for_tuning=for_tuning)
    before = perplexity(base, texts)
    runs = []
    for seed in seeds:
        fact_batch = make_fact_batch(tokenizer, draw_facts(seed, scale.facts, for_tuning=for_tuning))
        runs.append({})
        for name, setting in settings.items():
            model = copy.deepcopy(base)
            torch.manual_seed(seed)
            figures = learn(model, statistics, fact_batch, setting, scale.steps_max)
            after = perplexity(model, texts)
            runs[-1][name] = figures | {
                "old_perplexity": after,
                "perplexity_growth_percent": 100 * (after / before - 1),
            }
    return runs


def part(seeds: Sequence[int], scale: Scale) -> Experiment:
    """Run the experiment with invented facts for each seed, and return it as a part of the `continual` bench."""
    runs = run(seeds, scale)
    return Experiment(
        bench="facts",
        about=f"{MODEL} learns {scale.facts} invented facts, and then reads text that it has not been trained on here.",
        contenders=summary({f"facts: {name}": figures for name, figures in values_by_contender(runs).items()}),
        targets=targets(runs),
        notes=[
            "facts: each contender stops when it completes all prompts that it was taught; perplexity is that of prose"
            " from this Python's own documentation, by the Python Software Foundation"
        ],
        config={
            "model": MODEL,
            "seeds": list(seeds),
            "scale": asdict(scale),
            "settings": {name: asdict(setting) for name, setting in SETTINGS.items()},
        },
    )


def targets(runs: Sequence[Run]) -> list[Target]:
    """Return the targets that all contenders learn all facts, and that EWC forgets no more than plain LoRA."""
    growth = "perplexity_growth_percent"
    accuracy = min(figures["new_accuracy"] for seed_run in runs for figures in seed_run.values())
    excess = max(seed_run[EWC_LORA][growth] - seed_run[LORA][growth] for seed_run in runs)
    return [
        at_least("facts: new accuracy, worst contender and seed", accuracy, 1),
        at_most("facts: growth of perplexity with EWC less that of plain LoRA, points, worst seed", excess, 0),
    ]
