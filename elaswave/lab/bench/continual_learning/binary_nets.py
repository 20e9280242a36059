"""Nets of binary weights that learn one task after another: variational fields beside straight-through estimators.

Variational learning is https://arxiv.org/abs/2212.02846, with the package's own optimizer. Beside it stand binarised
nets (https://arxiv.org/abs/1602.02830), whose hidden weights learn also with metaplasticity: the larger one has become,
the less it still shrinks (https://arxiv.org/abs/2003.03533).
"""

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from elaswave.continual import binary
from elaswave.continual.binary import FieldAdam, beta_at, preactivation
from elaswave.continual.tasks import Stream, Task
from elaswave.lab.bench.continual_learning.experiment import Experiment, score_contenders
from elaswave.lab.bench.continual_learning.perceptrons import Learner, Run, loss_of, optimizer_step, train_on_tasks
from elaswave.lab.bench.harness.result import at_least, at_most, summary

BATCH = 64
EPOCHS = 12
HIDDEN = (200, 200)
NOISE_SEED = 1000
GREY = 0.3  # about the mean of the digits' pixels; binarised nets see what is above it as positive


@dataclass(frozen=True, slots=True, kw_only=True)
class VariationalSettings:
    """The settings of a variational net with binary weights.

    `divergence`: penalize the divergence from the step before, as in the paper. `annealed`: the inverse temperature
    rises.
    """

    lr: float
    divergence: bool = True
    annealed: bool = True


@dataclass(frozen=True, slots=True, kw_only=True)
class BinarisedSettings:
    """The settings of a net that uses only the signs of its hidden weights. `metaplasticity` is m; 0 means none."""

    lr: float
    metaplasticity: float = 0.0


VARIATIONAL = "variational"
ANNEALED = "variational, no divergence"
FREE = "variational, no divergence or annealing"
BINARISED = "binarised"
METAPLASTIC = "binarised, metaplastic"
SETTINGS: Mapping[str, VariationalSettings | BinarisedSettings] = {
    VARIATIONAL: VariationalSettings(lr=0.01),
    ANNEALED: VariationalSettings(lr=0.01, divergence=False),
    FREE: VariationalSettings(lr=0.01, divergence=False, annealed=False),
    BINARISED: BinarisedSettings(lr=0.005),
    METAPLASTIC: BinarisedSettings(lr=0.005, metaplasticity=14.0),
}


def train(
    stream: Stream, setting: VariationalSettings | BinarisedSettings, seeds: Sequence[int], epochs: int = EPOCHS
) -> list[Run]:
    """Train a net of binary weights on the stream's tasks for each seed, and return each seed's accuracies."""

    def make_learner(tasks: list[Task]) -> Learner:
        widths = (tasks[0].train_x.shape[2], *HIDDEN, stream.classes)
        if isinstance(setting, BinarisedSettings):
            return BinarisedNets(setting, seeds, widths)
        steps = epochs * sum(task.train_x.shape[1] // BATCH for task in tasks)
        return VariationalNets(setting, seeds, widths, steps)

    return train_on_tasks(stream, seeds, make_learner, batch=BATCH, epochs=epochs)


class VariationalNets:
    """Variational nets with binary weights, one for each seed, whose fields are trained by `FieldAdam`."""

    def __init__(
        self, setting: VariationalSettings, seeds: Sequence[int], widths: Sequence[int], steps: int, **prior: Any
    ) -> None:
        """Initialize one net per seed, and the optimizer. A "field" is the real number whose sign is a binary weight.

        `prior` has further options of `FieldAdam`; by default it penalizes the divergence from the previous step.
        """
        self._fields = _random_layers(seeds, widths, torch.randn)
        self._anneal_steps = steps if setting.annealed else 0
        self._step = 0
        self._noise = [torch.Generator().manual_seed(NOISE_SEED + seed) for seed in seeds]
        strength = 1 / BATCH if setting.divergence else 0.0
        options: dict[str, Any] = {"strength": strength, "anneal_steps": self._anneal_steps, **prior}
        self._optimizer = FieldAdam(self._fields, lr=setting.lr, **options)

    def learn(self, x: Tensor, y: Tensor) -> None:
        """Take one training step, with each layer's outputs sampled from the distribution of its binary weights."""
        self._step += 1
        beta = beta_at(self._step, self._anneal_steps)
        for layer, field in enumerate(self._fields):
            shape = (x.shape[1], field.shape[2])
            noise = torch.stack([torch.randn(shape, generator=generator) for generator in self._noise])
            x = preactivation(x, field, beta, noise)
            x = x.relu() if layer + 1 < len(self._fields) else x
        optimizer_step(self._optimizer, loss_of(x, y))

    def end_task(self, task: Task) -> None:
        """Do nothing, as the fields hold all that has been learned."""

    def logits(self, x: Tensor) -> Tensor:
        """Evaluate the nets without noise: each weight is the sign of its real-valued field."""
        for layer, field in enumerate(self._fields):
            x = x @ field.sign() / math.sqrt(field.shape[1])
            x = x.relu() if layer + 1 < len(self._fields) else x
        return x


class BinarisedNets:
    """Binarised nets, one for each seed: weights and activations are signs, and each batch is normalized by itself."""

    def __init__(self, setting: BinarisedSettings, seeds: Sequence[int], widths: Sequence[int]) -> None:
        """Initialize the real-valued latent weights of one net per seed, and their optimizer."""
        drawn = _random_layers(seeds, widths, torch.rand)
        self._setting = setting
        self._weights = [nn.Parameter((weight.detach() - 0.5) / 10) for weight in drawn]  # uniform within ±0.05
        self._optimizer = MetaplasticAdam(self._weights, setting.lr, setting.metaplasticity)

    def learn(self, x: Tensor, y: Tensor) -> None:
        optimizer_step(self._optimizer, loss_of(self.logits(x), y))

    def end_task(self, task: Task) -> None:
        """Reset the optimizer's moments. Only the sizes of the hidden weights remember earlier tasks."""
        self._optimizer = MetaplasticAdam(self._weights, self._setting.lr, self._setting.metaplasticity)

    def logits(self, x: Tensor) -> Tensor:
        """Apply the nets with the signs of their weights and activations, normalizing each layer over the batch."""
        x = x - GREY  # centres the pixels
        for layer, weight in enumerate(self._weights):
            x = x @ _straight_through(weight, weight.sign())
            x = (x - x.mean(1, keepdim=True)) / (x.var(1, keepdim=True, unbiased=False) + 1e-5).sqrt()
            if layer + 1 < len(self._weights):
                x = _straight_through(functional.hardtanh(x), x.sign())
        return x


class MetaplasticAdam(torch.optim.Adam):
    """Adam whose steps towards zero are multiplied by 1 - tanh^2(m w)."""

    def __init__(self, params: Sequence[nn.Parameter], lr: float, metaplasticity: float) -> None:
        super().__init__(params, lr)
        self._metaplasticity = metaplasticity

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        """Take Adam's step, but damp each change that moves a weight towards zero: the larger the weight, the more."""
        weights = [weight for group in self.param_groups for weight in group["params"]]
        before = [weight.clone() for weight in weights]
        super().step(closure)
        for weight, old in zip(weights, before, strict=True):
            change = weight - old
            damping = 1 - torch.tanh(self._metaplasticity * old).square()
            weight.copy_(old + torch.where(change * old < 0, damping * change, change))


def nets_experiment(stream: Stream, seeds: Sequence[int]) -> Experiment:
    """Train all binary nets of `SETTINGS` on a stream of tasks, and return their figures and targets."""
    runs = {name: train(stream, setting, seeds) for name, setting in SETTINGS.items()}
    about = f"{stream.about} Every weight is 1 or -1."
    experiment, leads = score_contenders("binary weights", about, SETTINGS, runs, VARIATIONAL, epochs=EPOCHS)
    prefix = "binary weights: variational ahead of"
    experiment.targets += [
        at_least(f"{prefix} binarised, points", leads[BINARISED], 20),
        at_least(f"{prefix} the same without divergence and annealing, points", leads[FREE], 7),
    ]
    return experiment


def _random_layers(seeds: Sequence[int], widths: Sequence[int], draw: Callable[..., Tensor]) -> list[nn.Parameter]:
    """Draw each layer's initial values for one net per seed, as a (seeds, in, out) parameter.

    Each net's values are a function of its seed. `draw` is such as `torch.randn`.
    """
    generators = [torch.Generator().manual_seed(seed) for seed in seeds]
    return [
        nn.Parameter(torch.stack([draw(shape, generator=generator) for generator in generators]))
        for shape in pairwise(widths)
    ]


def _straight_through(soft: Tensor, hard: Tensor) -> Tensor:
    """Return the value of `hard` with the gradient of `soft`."""
    return soft + (hard - soft).detach()


# A perceptron of binary weights that learns from one teacher and then another, beside what theory predicts
# (https://arxiv.org/abs/2212.02846). All runs of one size of the second task are trained at once, as a batch.

FIRST_ALPHA = 2.0
LR = 1e-2
WEIGHT_DECAY = 5e-4
THEORY_GAP_MAX = 0.04
PROTECTED_MIN = 0.04
BETA = 20.0  # inverse temperature at which the paper solves its equations
THEORY = {
    (-0.5, 0.25): (0.2102, 0.6142, 0.2414, 0.6002),
    (-0.5, 0.5): (0.2586, 0.5808, 0.2882, 0.5642),
    (-0.5, 1.0): (0.3282, 0.5218, 0.3567, 0.5015),
    (-0.5, 2.0): (0.4341, 0.4150, 0.4605, 0.3901),
    (0.0, 0.5): (0.2236, 0.4582, 0.2517, 0.4517),
    (0.0, 1.0): (0.2795, 0.4116, 0.3038, 0.4013),
    (0.0, 2.0): (0.3661, 0.3145, 0.3837, 0.3000),
    (0.5, 0.5): (0.1758, 0.3227, 0.2040, 0.3266),
    (0.5, 1.0): (0.2122, 0.2856, 0.2326, 0.2859),
    (0.5, 2.0): (0.2761, 0.1905, 0.2833, 0.1905),
}
"""(overlap of the teachers, patterns per weight of the second task) -> errors that theory predicts on both teachers: in
the limit, and at `BETA`. The tests solve the equations."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Scale:
    """The size of the experiment with two teachers.

    `width`: inputs of the perceptron; theory is about infinitely many. `runs`: the number of runs for each cell.
    """

    width: int = 200
    runs: int = 16
    first_steps: int = 2000
    second_steps: int = 3000


def run(
    seed: int, scale: Scale, cells: Iterable[tuple[float, float]] = tuple(THEORY)
) -> dict[tuple[float, float], dict[str, list[float]]]:
    """Train binary perceptrons on one teacher and then a second; return their errors on both, beside the theory's.

    Each of the `cells` is (overlap of the two teachers, patterns per weight of the second task), and is a key of the
    result. Errors are those of the fields' signs, one for each run.
    """
    generator = torch.Generator().manual_seed(seed)
    teacher = _signs((scale.runs, scale.width), generator)
    start = torch.randn((scale.runs, scale.width), generator=generator)
    x, y = _patterns(teacher, FIRST_ALPHA, generator)
    learned = _learn(start, torch.zeros_like(start), x, y, 1.0, scale.first_steps)
    by_cell = {}
    cells = list(cells)
    for alpha in sorted({alpha for _, alpha in cells}):
        similarities = [similarity for similarity, other in cells if other == alpha]
        second_teachers = torch.cat([_similar_teachers(teacher, similarity, generator) for similarity in similarities])
        first_teachers = teacher.repeat(len(similarities), 1)
        prior = learned.repeat(len(similarities), 1)
        x, y = _patterns(second_teachers, alpha, generator)
        penalized, unpenalized = (_learn(prior, prior, x, y, gamma, scale.second_steps) for gamma in (1.0, 0.0))
        errors = [
            binary.generalisation_error(*pair)
            for pair in ((penalized, first_teachers), (unpenalized, first_teachers), (penalized, second_teachers))
        ]
        errors_by_cell = zip(*(error.view(-1, scale.runs).tolist() for error in errors), strict=True)
        for similarity, (first, first_unpenalized, second) in zip(similarities, errors_by_cell, strict=True):
            theory = THEORY[similarity, alpha]
            by_cell[similarity, alpha] = {
                "first_error": first,
                "first_error_in_theory": [theory[0]],
                "first_error_in_theory_as_published": [theory[2]],
                "first_error_without_divergence": first_unpenalized,
                "second_error": second,
                "second_error_in_theory": [theory[1]],
                "second_error_in_theory_as_published": [theory[3]],
            }
    return by_cell


def teachers_experiment(seed: int, scale: Scale) -> Experiment:
    """Run the experiment with two teachers, and return its errors compared with those that theory predicts."""
    by_cell = run(seed, scale)
    means = [{name: fmean(values) for name, values in errors.items()} for errors in by_cell.values()]

    def largest_gap(theory: str) -> float:
        """Return the largest gap between a measured mean error and the prediction of this `theory`, over all cells."""
        errors = "first_error", "second_error"
        return max(abs(cell[error] - cell[f"{error}_in_{theory}"]) for cell in means for error in errors)

    protected = min(cell["first_error_without_divergence"] - cell["first_error"] for cell in means)
    name = "two teachers"
    published = "theory_as_published"
    cells = {
        f"{name}: alike by {overlap:g}, {alpha:g} patterns per weight": cell
        for (overlap, alpha), cell in by_cell.items()
    }
    return Experiment(
        bench=name,
        about="A perceptron of binary weights learns from one teacher, then from another; theory foretells its errors.",
        contenders=summary(cells),
        targets=[
            at_most(f"{name}: mean error apart from theory, worst cell", largest_gap("theory"), THEORY_GAP_MAX),
            at_most(
                f"{name}: the same with theory at beta = {BETA:g}, as published", largest_gap(published), THEORY_GAP_MAX
            ),
            at_least(f"{name}: what the divergence takes off the first error, worst cell", protected, PROTECTED_MIN),
        ],
        config={"seed": seed, **asdict(scale)},
    )


def _learn(field: Tensor, prior: Tensor, x: Tensor, y: Tensor, gamma: float, steps: int) -> Tensor:
    """Train binary perceptrons on the patterns `x` with labels `y`, and return their new fields.

    A field is the real number whose sign is a weight. The penalty is `gamma` times the divergence from the fields
    `prior`.
    """
    field = field.clone().requires_grad_()
    optimizer = torch.optim.AdamW([field], lr=LR, weight_decay=WEIGHT_DECAY if gamma else 0.0)
    for _ in range(steps):
        loss = binary.perceptron_loss(field, x, y).sum()
        if gamma:
            loss = loss + gamma * binary.divergence(field, prior, 1.0)
        (field.grad,) = torch.autograd.grad(loss, field)
        optimizer.step()
    return field.detach()


def _signs(shape: tuple[int, ...], generator: torch.Generator) -> Tensor:
    return torch.randint(0, 2, shape, generator=generator) * 2.0 - 1


def _similar_teachers(teacher: Tensor, similarity: float, generator: torch.Generator) -> Tensor:
    """Draw teachers whose mean overlap with the given ones is `similarity`."""
    keeps_sign = torch.rand(teacher.shape, generator=generator) < (1 + similarity) / 2
    return torch.where(keeps_sign, teacher, -teacher)


def _patterns(teacher: Tensor, alpha: float, generator: torch.Generator) -> tuple[Tensor, Tensor]:
    """Draw `alpha` random +1/-1 inputs per weight, and label them with the `teacher` perceptron's weights."""
    num_runs, width = teacher.shape
    x = _signs((num_runs, int(alpha * width), width), generator)
    return x, ((teacher[:, None] @ x.mT)[:, 0] + 0.5).sign()  # the 0.5 labels a sum of zero as +1
