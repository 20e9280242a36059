"""Perceptrons that learn one task after another with an optimizer, and with EWC if the setting says so."""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from statistics import fmean
from typing import Any, Protocol, cast

import numpy as np
import torch
from torch import Tensor, nn
from torch.nn import functional

from elaswave.continual.classp import CLASSP
from elaswave.continual.ewc import EWC, mean_squares
from elaswave.continual.tasks import STREAMS, Stream, Task, scores

EXACT = "exact"
BATCH_MEAN = "batch_mean"


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """The optimizer and the tuned hyperparameters of one contender."""

    optimizer: str
    lr: float = 0.0
    power: float = 1.0
    threshold: float = 0.0
    eps: float = 1e-5
    free_first: bool = False
    forgetful: bool = False  # the optimizer's state is lost at each switch of tasks
    strength: float | None = None  # of elastic weights; None without them
    online: bool = False
    fisher: str = EXACT  # kind of `importance`


def make_optimizer(
    setting: Setting, parameters: Iterable[torch.nn.Parameter], first_task_steps: int
) -> torch.optim.Optimizer:
    """Create the setting's optimizer. `first_task_steps` is the length of the first task, for CLASSP's schedule."""
    kinds = {"sgd": torch.optim.SGD, "adam": torch.optim.Adam, "adagrad": torch.optim.Adagrad}
    if setting.optimizer in kinds:
        return kinds[setting.optimizer](parameters, lr=setting.lr)
    options = {"power": setting.power, "threshold": setting.threshold, "eps": setting.eps}
    return CLASSP(parameters, setting.lr, first_task_steps=first_task_steps * setting.free_first, **options)


def state_multiple(setting: Setting, tasks: int) -> int:
    """Return how many numbers a setting keeps per weight, besides the weight.

    EWC adds an anchor and an importance for each earlier task, as in its paper; online EWC has only one such pair.
    """
    of_optimizer = {"sgd": 0, "adam": 2, "adagrad": 1, "classp": 1}[setting.optimizer]
    if setting.strength is None:
        return of_optimizer
    return of_optimizer + (2 if setting.online else 2 * (tasks - 1))


SGD = "SGD"
ADAM = "Adam"
ADAGRAD = "AdaGrad"
CLASSP_1 = "CLASSP, p = 1"
CLASSP_2 = "CLASSP, p = 2"
CLASSP_FREE = "CLASSP, p = 1, threshold 0"
EWC_SEPARATE = "EWC, separate"
EWC_ADAM = "EWC, separate, Adam"
EWC_ONLINE = "EWC, online"
EWC_BATCH = "EWC, separate, batch-mean Fisher"
FORGETFUL = "CLASSP, sums lost at each switch"

SEARCH_SPACES: Mapping[str, tuple[Setting, Mapping[str, tuple[float, float]]]] = {
    SGD: (Setting(optimizer="sgd"), {"lr": (1e-3, 1.0)}),
    ADAM: (Setting(optimizer="adam"), {"lr": (1e-4, 1e-2)}),
    ADAGRAD: (Setting(optimizer="adagrad"), {"lr": (1e-3, 0.2)}),
    CLASSP_1: (Setting(optimizer="classp"), {"lr": (0.02, 1.0), "eps": (1e-6, 1.0), "threshold": (1e-8, 1e-3)}),
    CLASSP_FREE: (Setting(optimizer="classp"), {"lr": (0.02, 1.0), "eps": (1e-6, 1.0)}),
    CLASSP_2: (
        Setting(optimizer="classp", power=2.0),
        {"lr": (0.002, 0.2), "eps": (1e-10, 1e-2), "threshold": (1e-8, 1e-3)},
    ),
    EWC_SEPARATE: (Setting(optimizer="sgd"), {"lr": (0.01, 0.5), "strength": (1, 1e3)}),
    EWC_ADAM: (Setting(optimizer="adam"), {"lr": (3e-4, 1e-2), "strength": (1, 1e3)}),
    EWC_ONLINE: (Setting(optimizer="sgd", online=True), {"lr": (0.01, 0.5), "strength": (1, 1e3)}),
    EWC_BATCH: (Setting(optimizer="sgd", fisher=BATCH_MEAN), {"lr": (0.01, 0.5), "strength": (1, 1e3)}),
}
"""Contender -> what is the same in all its settings, and between which bounds the rest is drawn when it is tuned."""


# Known settings of the bench on streams of tasks: the best of 5 to 60 each that were tried on the seeds of tuning. By
# contender: what they have besides the fixed part, on each of `STREAMS`.

_TUNED: Mapping[str, Mapping[str, Sequence[float]]] = {
    SGD: {"lr": (0.067, 0.026, 0.00368, 0.0125, 1.34)},
    ADAM: {"lr": (0.0011, 0.00032, 0.000127, 0.000252, 0.00636)},
    ADAGRAD: {"lr": (0.0581, 0.0132, 0.00242, 0.00634, 0.106)},
    CLASSP_1: {
        "lr": (0.33, 0.324, 0.0297, 0.56, 0.704),
        "threshold": (1e-07, 1.57e-05, 1.41e-07, 1.97e-08, 1.08e-07),
        "eps": (0.22, 1.86e-06, 0.703, 2.48e-06, 0.108),
        "free_first": (True, True, True, False, False),
    },
    CLASSP_FREE: {
        "lr": (0.4, 0.33, 0.0155, 0.0225, 0.477),
        "eps": (0.41, 0.22, 0.0203, 0.00446, 0.0474),
        "free_first": (True, True, False, True, False),
    },
    CLASSP_2: {
        "lr": (0.0185, 0.0185, 0.00207, 0.00376, 0.0857),
        "threshold": (1.52e-05, 1.52e-05, 6.72e-07, 6.72e-07, 4.57e-06),
        "eps": (0.000664, 0.000664, 5.13e-05, 5.13e-05, 1.91e-07),
    },
    EWC_SEPARATE: {"lr": (0.215, 0.25, 0.0103, 0.0145, 0.733), "strength": (14.2, 8.0, 173.0, 3.58, 6.39)},
    EWC_ADAM: {"lr": (0.0055, 0.0055, 0.000749, 0.00232, 0.00967), "strength": (23.0, 23.0, 349.0, 80.8, 2.65)},
    EWC_ONLINE: {"lr": (0.215, 0.4, 0.00621, 0.0257, 0.329), "strength": (14.2, 4.4, 62.1, 7.17, 1.65)},
    EWC_BATCH: {"lr": (0.177, 0.0588, 0.00664, 0.0323, 0.583), "strength": (161.0, 636.0, 647.0, 636.0, 161.0)},
}


def _known(stream_index: int) -> dict[str, Setting]:
    """Return each contender's best hyperparameters for one stream of tasks, given by its index in `STREAMS`.

    `_TUNED` lists each tuned value per stream. These are put into the contender's fixed setting, which is the first
    item of its entry in `SEARCH_SPACES`, the search space.
    """
    tuned_values = {
        name: {key: values[stream_index] for key, values in tuned.items()} for name, tuned in _TUNED.items()
    }
    return {name: replace(SEARCH_SPACES[name][0], **cast(Any, values)) for name, values in tuned_values.items()}


KNOWN: Mapping[str, Mapping[str, Setting]] = {stream: _known(at) for at, stream in enumerate(STREAMS)}


# Many small learners side by side, one per seed: each computes what it would compute alone.


@dataclass(frozen=True, slots=True, kw_only=True)
class Run:
    """The accuracies of one seed: (tasks, tasks) on each task after each task, and (tasks,) before any training."""

    matrix: list[list[float]]
    untrained: list[float]


class Learner(Protocol):
    """A learner that trains one independent model per seed, side by side."""

    def learn(self, x: Tensor, y: Tensor) -> None:
        """Take one training step on (seeds, batch, features) inputs and their (seeds, batch) classes."""
        ...

    def end_task(self, task: Task) -> None: ...

    def logits(self, x: Tensor) -> Tensor:
        """Return the (seeds, samples, classes) logits for evaluation of (seeds, samples, features) inputs."""
        ...


def train_on_tasks(
    stream: Stream, seeds: Sequence[int], make_learner: Callable[[list[Task]], Learner], *, batch: int, epochs: int
) -> list[Run]:
    """Train a learner on a stream's tasks one after another, and test it on all tasks after each.

    Returns one run per seed, in their order. `make_learner` builds the learner from the tasks, whose tensors have a
    first dimension for the seeds. Samples that make no whole batch are left out of an epoch.
    """
    by_seed = {seed: stream.make(seed) for seed in dict.fromkeys(seeds)}
    tasks = [_stacked(seed_tasks) for seed_tasks in zip(*(by_seed[seed] for seed in seeds), strict=True)]
    learner = make_learner(tasks)
    shufflers = [np.random.default_rng([4, seed]) for seed in seeds]  # 4 sets shuffling apart from other uses of a seed
    untrained = [_accuracies(learner, task) for task in tasks]
    rows = []
    for number, task in enumerate(tasks):
        for _ in range(epochs):
            for x, y in _batches(task, shufflers, batch):
                learner.learn(x, y)
        if number + 1 < len(tasks):
            learner.end_task(task)
        rows.append([_accuracies(learner, other) for other in tasks])
    return [
        Run(
            matrix=[[float(cell[seed_index]) for cell in row] for row in rows],
            untrained=[float(u[seed_index]) for u in untrained],
        )
        for seed_index in range(len(seeds))
    ]


def _stacked(tasks: Sequence[Task]) -> Task:
    """Stack the same task of all seeds into one of (seeds, samples, ...), cutting each to the shortest."""
    fields = {}
    for name in ("train_x", "train_y", "test_x", "test_y"):
        by_seed = [getattr(task, name) for task in tasks]
        fields[name] = torch.stack([values[: min(map(len, by_seed))] for values in by_seed])
    return Task(**fields)


def _batches(task: Task, shufflers: Sequence[np.random.Generator], batch: int) -> Iterator[tuple[Tensor, Tensor]]:
    """Yield one epoch's full batches for all seeds at once, each seed's shuffled by its generator in `shufflers`."""
    num_seeds, samples = task.train_y.shape
    order = torch.from_numpy(np.stack([generator.permutation(samples) for generator in shufflers]))
    seed_indices = torch.arange(num_seeds)[:, None]
    for sample_indices in order[:, : samples - samples % batch].split(batch, dim=1):
        yield task.train_x[seed_indices, sample_indices], task.train_y[seed_indices, sample_indices]


@torch.no_grad()
def _accuracies(learner: Learner, task: Task) -> Tensor:
    return (learner.logits(task.test_x).argmax(-1) == task.test_y).float().mean(1)


BATCH = 32
HIDDEN = 64


def train(stream: Stream, setting: Setting, seeds: Sequence[int]) -> list[Run]:
    """Train a perceptron with this setting on the stream's tasks for each seed, and return each seed's accuracies."""

    def make(tasks: list[Task]) -> Perceptrons:
        weights = initial_weights(seeds, (tasks[0].train_x.shape[2], HIDDEN, stream.classes))
        return Perceptrons(setting, weights, stream.epochs * (tasks[0].train_x.shape[1] // BATCH))

    return train_on_tasks(stream, seeds, make, batch=BATCH, epochs=stream.epochs)


class Perceptrons:
    def __init__(self, setting: Setting, weights: dict[str, nn.Parameter], first_task_steps: int) -> None:
        """Create the setting's optimizer for these weights, and EWC if the setting has a penalty strength."""
        self._setting = setting
        self._weights = weights
        self._optimizer = make_optimizer(setting, weights.values(), first_task_steps)
        self._ewc = None if setting.strength is None else EWC(setting.strength, online=setting.online)

    def learn(self, x: Tensor, y: Tensor) -> None:
        """Take one optimizer step on a batch for all seeds, with EWC's penalty if the setting has one."""
        self._optimizer.zero_grad()
        loss_of(logits(self._weights, x), y).backward()
        if self._ewc is not None:
            self._ewc.pull(self._weights)  # adds the gradient of EWC's penalty
        self._optimizer.step()

    def end_task(self, task: Task) -> None:
        """Anchor the weights with this task's importances if EWC is on, and reset a `forgetful` setting's optimizer."""
        if self._ewc is not None:
            fisher = importance(self._weights, task.train_x, task.train_y, self._setting.fisher)
            self._ewc.consolidate(fisher, self._weights)
        if self._setting.forgetful:
            self._optimizer = make_optimizer(self._setting, self._weights.values(), 0)

    def logits(self, x: Tensor) -> Tensor:
        return logits(self._weights, x)


def initial_weights(seeds: Sequence[int], widths: Sequence[int]) -> dict[str, nn.Parameter]:
    """Return the initial weights of one perceptron per seed, by name, (seeds, ...). Each depends only on its seed."""
    layers: dict[str, list[Tensor]] = {}
    for seed in seeds:
        generator = torch.Generator().manual_seed(seed)
        for layer, (fan_in, fan_out) in enumerate(pairwise(widths)):
            bound = 1 / math.sqrt(fan_in)
            for name, shape in ((f"weight_{layer}", (fan_in, fan_out)), (f"bias_{layer}", (1, fan_out))):
                drawn = torch.empty(shape).uniform_(-bound, bound, generator=generator)
                layers.setdefault(name, []).append(drawn)
    return {name: nn.Parameter(torch.stack(by_seed)) for name, by_seed in layers.items()}


def logits(weights: Mapping[str, Tensor], x: Tensor) -> Tensor:
    """Apply each seed's perceptron to (seeds, samples, features) inputs; return (seeds, samples, classes) logits."""
    depth = len(weights) // 2
    for layer in range(depth):
        x = torch.baddbmm(weights[f"bias_{layer}"], x, weights[f"weight_{layer}"])
        if layer + 1 < depth:
            x = x.relu()
    return x


def importance(weights: Mapping[str, Tensor], x: Tensor, y: Tensor, kind: str) -> dict[str, Tensor]:
    """Return the diagonal of the Fisher information by name, (seeds, ...): how much each weight matters.

    `EXACT`: each sample's squared gradient for every class, weighted with the model's probabilities. `BATCH_MEAN`: a
    batch's squared mean gradient for true classes. Both are compared in https://arxiv.org/abs/2502.11756.
    """
    if kind == EXACT:
        return _exact_fisher(weights, x)
    num_used = x.shape[1] - x.shape[1] % BATCH
    batches = zip(x[:, :num_used].split(BATCH, 1), y[:, :num_used].split(BATCH, 1), strict=True)
    return mean_squares(weights, (loss_of(logits(weights, inputs), targets) for inputs, targets in batches))


def loss_of(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the sum of the seeds' mean cross entropies, so that each seed's net gets the gradient of its own loss."""
    return functional.cross_entropy(outputs.flatten(0, 1), targets.flatten(), reduction="sum") / targets.shape[1]


def optimizer_step(optimizer: torch.optim.Optimizer, loss: Tensor) -> None:
    optimizer.zero_grad()
    loss.backward()
    optimizer.step()


@torch.no_grad()
def _exact_fisher(weights: Mapping[str, Tensor], x: Tensor) -> dict[str, Tensor]:
    """Compute the exact Fisher diagonal in closed form, for all samples and classes in one backward pass.

    A sample's squared gradient by a linear layer's weights is a product of two squares: its input's, and that of the
    gradient at its output.
    """
    depth = len(weights) // 2
    inputs = [x]
    for layer in range(depth - 1):
        inputs.append(torch.baddbmm(weights[f"bias_{layer}"], inputs[-1], weights[f"weight_{layer}"]).relu())
    probs = logits(weights, x).double().softmax(-1)  # these gradients are small differences
    by_class = probs[:, :, None] - torch.eye(probs.shape[-1])  # (seeds, samples, class taken as true, outputs)
    grad_outputs = (by_class * probs[..., None].sqrt()).float()  # weights their squares by the probabilities
    importances: dict[str, Tensor] = {}
    for layer in reversed(range(depth)):
        squares = grad_outputs.square().sum(2)
        importances[f"weight_{layer}"] = inputs[layer].square().mT @ squares / x.shape[1]
        importances[f"bias_{layer}"] = squares.mean(1, keepdim=True)
        if layer:
            grad_outputs = torch.einsum("lsco,lio->lsci", grad_outputs, weights[f"weight_{layer}"])
            grad_outputs *= inputs[layer][:, :, None] > 0
    return importances


# Chooses settings on seeds that are not judged on: many are tried on a few, and the best of them on more, since the
# best of many on few seeds is partly the luckiest.

TUNING_SEEDS = range(4)
FINAL_SEEDS = range(4, 20)
RATES = (0.3, 0.55, 1.0, 1.8, 3.3)  # every setting is tried with its learning rate multiplied by each
FINALISTS = 4


def candidate(contender: str, number: int) -> Setting:
    """Draw a contender's candidate setting `number`, counted from 0. The same arguments give the same setting."""
    generator = np.random.default_rng([5, list(SEARCH_SPACES).index(contender), number])  # 5 is an arbitrary tag
    fixed, bounds = SEARCH_SPACES[contender]
    logarithms = {name: np.log(between).tolist() for name, between in bounds.items()}
    drawn = {name: float(np.exp(generator.uniform(low, high))) for name, (low, high) in logarithms.items()}
    free_first = fixed.optimizer == "classp" and generator.random() < 0.5
    return replace(fixed, free_first=free_first, **cast(Any, drawn))


def accuracy(stream: Stream, setting: Setting, seeds: Sequence[int]) -> float:
    return fmean(scores(run.matrix, run.untrained)["accuracy"] for run in train(stream, setting, seeds))


def tune(stream: Stream, contender: str, known: Setting | None, draws: int) -> Setting:
    """Tune a contender, and return the best of its `known` setting and `draws` candidates, each at several rates."""
    tried = [] if known is None else [known]
    tried += [candidate(contender, number) for number in range(draws)]
    tried = [replace(setting, lr=setting.lr * rate) for setting in tried for rate in RATES]
    finalists = sorted(tried, key=lambda setting: -accuracy(stream, setting, TUNING_SEEDS))[:FINALISTS]
    return max(finalists, key=lambda setting: accuracy(stream, setting, FINAL_SEEDS))
