"""Streams of small classification tasks from data that is on every machine: scikit-learn's handwritten digits, and
source text. All draws are functions of the seed.
"""

import ast
import functools
import math
import re
import sysconfig
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn import functional
lazy from scipy.special import stdtrit

from elaswave.base.plugins import import_optional

# Three kinds of text out of the standard library's sources: prose, code and tables, in one small alphabet.

SYMBOLS = " abcdefghijklmnopqrstuvwxyz0#()._"
"""The alphabet of the texts. Letters become lower case, digits 0, and any run of other characters a single space."""
CONTEXT = 6  # characters from which the next one is predicted
DOMAINS = {"prose": ("*.py",), "code": ("*.py",), "tables": ("encodings/cp*.py", "encodings/iso8859*.py")}
"""Patterns for the files of each text domain in the standard library."""
_CHARACTERS = 100_000


@functools.cache
def domain_text(domain: str) -> str:
    """Return the standard library's prose, code or tables as one text in the alphabet `SYMBOLS`."""
    library = Path(sysconfig.get_path("stdlib"))
    parts = list[str]()
    for path in (path for pattern in DOMAINS[domain] for path in sorted(library.glob(pattern))):
        text = path.read_text(encoding="utf-8", errors="replace")
        parts.append(plain(text if domain == "tables" else _docstrings_or_code(ast.parse(text), domain)))
        if sum(map(len, parts)) >= _CHARACTERS:
            break
    return re.sub(" +", " ", " ".join(parts))[:_CHARACTERS]


def _docstrings_or_code(tree: ast.Module, domain: str) -> str:
    """Return a program's docstrings for "prose"; otherwise its code, without comments and with all strings empty."""
    nodes = list(ast.walk(tree))
    if domain == "prose":
        kinds = ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
        return "\n".join(filter(None, (ast.get_docstring(node) for node in nodes if isinstance(node, kinds))))
    for node in nodes:
        if isinstance(node, ast.Constant) and isinstance(node.value, str | bytes):
            node.value = type(node.value)()
    return ast.unparse(tree)


def plain(text: str) -> str:
    """Reduce a text to the alphabet `SYMBOLS`."""
    text = re.sub(r"[0-9]", "0", text.lower())
    return re.sub(f"[^{re.escape(SYMBOLS[1:])}]+", " ", text)


def windows(domain: str, count: int, generator: np.random.Generator) -> tuple[Tensor, Tensor]:
    """Draw different windows of a domain's text, and return them with the index of the symbol that follows each.

    The windows are one-hot, (count, CONTEXT * symbols).
    """
    symbols = torch.tensor([SYMBOLS.index(letter) for letter in domain_text(domain)])
    starts = torch.from_numpy(generator.choice(len(symbols) - CONTEXT, count, replace=False))
    window_symbols = symbols[starts[:, None] + torch.arange(CONTEXT + 1)]  # (count, CONTEXT + 1)
    return functional.one_hot(window_symbols[:, :-1], len(SYMBOLS)).flatten(1).float(), window_symbols[:, -1]


TEST_SAMPLES = 597
TEXT_TRAIN = 2000
TEXT_TEST = 1000
CLASSES = 10


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """One task of a stream, whose tasks share one head; x: (samples, features) float32, about from 0 to 1, y: int64."""

    train_x: Tensor
    train_y: Tensor
    test_x: Tensor
    test_y: Tensor


def scikit_learn(module: str) -> Any:
    """Import a module of scikit-learn, such as "datasets". Raises ConfigError when that is not installed."""
    return import_optional(f"sklearn.{module}", "digits", "sklearn", "needs scikit-learn: pip install scikit-learn")


def permuted_digits(seed: int, tasks: int = 5) -> list[Task]:
    """Return tasks of the same digit images: first as they are, then each with its pixels in a random order."""
    base = _digits(seed)
    generator = np.random.default_rng([1, seed])
    orders = [torch.arange(base.train_x.shape[1])]
    orders += [torch.from_numpy(generator.permutation(base.train_x.shape[1])) for _ in range(tasks - 1)]
    return [
        Task(train_x=base.train_x[:, o], train_y=base.train_y, test_x=base.test_x[:, o], test_y=base.test_y)
        for o in orders
    ]


def split_digits(seed: int, *, by_domain: bool = False) -> list[Task]:
    """Return five tasks of two digits each, in a random order.

    The label is the digit, or with `by_domain` whether the digit is the second of the task's two.
    """
    base = _digits(seed)
    tasks = []
    for first, second in np.random.default_rng([3, seed]).permutation(CLASSES).reshape(-1, 2).tolist():
        parts = {}
        for name in ("train", "test"):
            x = getattr(base, f"{name}_x")
            y = getattr(base, f"{name}_y")
            is_of_task = (y == first) | (y == second)
            parts |= {
                f"{name}_x": x[is_of_task],
                f"{name}_y": (y[is_of_task] == second).long() if by_domain else y[is_of_task],
            }
        tasks.append(Task(**parts))
    return tasks


def clusters(seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Return random points in ten clusters, (1797, 64) from 0 to 1 like the digit images, and each point's cluster."""
    shape = {"n_informative": 24, "n_redundant": 16, "n_classes": CLASSES, "n_clusters_per_class": 1}
    x, y = scikit_learn("datasets").make_classification(1797, 64, **shape, class_sep=2.0, random_state=seed)
    return (x - x.min(0)) / (x.max(0) - x.min(0)), y


def text_domains(seed: int) -> list[Task]:
    """Return three tasks of predicting the next character: in prose, in code, and in tables."""
    tasks = []
    for number, domain in enumerate(DOMAINS):
        x, y = windows(domain, TEXT_TRAIN + TEXT_TEST, np.random.default_rng([2, seed, number]))
        tasks.append(Task(train_x=x[:TEXT_TRAIN], train_y=y[:TEXT_TRAIN], test_x=x[TEXT_TRAIN:], test_y=y[TEXT_TRAIN:]))
    return tasks


@dataclass(frozen=True, slots=True, kw_only=True)
class Stream:
    make: Callable[[int], list[Task]]
    about: str = ""
    epochs: int = 10
    classes: int = CLASSES


STREAMS: Mapping[str, Stream] = {
    "two domains": Stream(
        make=lambda seed: [_digits(seed), _split(*clusters(seed), seed)],
        about="Handwritten digits, then ten clusters of points that have nothing to do with them.",
    ),
    "permuted digits": Stream(
        make=permuted_digits, about="The same handwritten digits five times, their pixels in another order each time."
    ),
    "split digits": Stream(make=split_digits, about="Two digits at a time; which of all ten it is, is asked."),
    "split digits, by domain": Stream(
        make=functools.partial(split_digits, by_domain=True),
        about="Two digits at a time; which of these two it is, is asked.",
        classes=2,
    ),
    "text": Stream(
        make=text_domains,
        about="Which character comes next: in prose, then in code, then in tables.",
        epochs=5,
        classes=len(SYMBOLS),
    ),
}


def _digits(seed: int) -> Task:
    images, digits = scikit_learn("datasets").load_digits(return_X_y=True)  # (1797, 64) grey values up to 16
    return _split(images / 16, digits, seed)


def _split(x: np.ndarray, y: np.ndarray, seed: int) -> Task:
    """Split samples into a task's training and test set, with the same share of each class in both."""
    split = scikit_learn("model_selection").train_test_split
    train_x, test_x, train_y, test_y = split(x, y, test_size=TEST_SAMPLES, random_state=seed, stratify=y)
    return Task(
        train_x=torch.from_numpy(train_x).float(),
        train_y=torch.from_numpy(train_y).long(),
        test_x=torch.from_numpy(test_x).float(),
        test_y=torch.from_numpy(test_y).long(),
    )


# Averages over the matrix of accuracies: https://arxiv.org/abs/1706.08840 (BWT, FWT) and
# https://arxiv.org/abs/1801.10112 (forgetting).

Matrix = Sequence[Sequence[float]]
"""Accuracies from 0 to 1, (tasks, tasks): row i is measured after task i was learned, and column j on task j."""


def scores(matrix: Matrix, untrained: Sequence[float]) -> dict[str, float]:
    """Return one run's accuracy, transfer and forgetting scores from its matrix of accuracies.

    With a single task the transfers are 0. `untrained` has the (tasks,) accuracies before any learning.
    """
    tasks = len(matrix)
    if not tasks or any(len(row) != tasks for row in matrix) or len(untrained) != tasks:
        raise ValueError(f"matrix: {[len(row) for row in matrix]} and {len(untrained)} untrained; give tasks x tasks")
    last = matrix[-1]
    earlier = range(tasks - 1)
    return {
        "accuracy": fmean(last),
        # mean change of earlier tasks since each was learned; negative where they are forgotten
        "backward_transfer": fmean([last[j] - matrix[j][j] for j in earlier] or [0.0]),
        # mean fall of earlier tasks from their best value before the end
        "forgetting": fmean([max(matrix[i][j] for i in earlier) - last[j] for j in earlier] or [0.0]),
        # mean accuracy on a task just before it is learned, less that before anything is learned
        "forward_transfer": fmean([matrix[j - 1][j] - untrained[j] for j in range(1, tasks)] or [0.0]),
        # mean accuracy on a task just after it was learned
        "learning_accuracy": fmean(matrix[j][j] for j in range(tasks)),
    }


@dataclass(frozen=True, slots=True, kw_only=True)
class Interval:
    """A mean with its two-sided confidence interval."""

    mean: float
    half_width: float

    def __str__(self) -> str:
        return f"{self.mean:.3f} +- {self.half_width:.3f}"


def interval(values: Sequence[float]) -> Interval:
    """Return Student's 95 % interval of the mean of two or more independent values, such as one for each seed.

    Needs SciPy, which comes with scikit-learn.
    """
    n = len(values)
    width = stdtrit(n - 1, 0.975) * stdev(values) / math.sqrt(n)
    return Interval(mean=fmean(values), half_width=float(width))


def paired(ours: Sequence[float], theirs: Sequence[float]) -> Interval:
    """Return the 95 % interval of the mean difference between paired values, `ours` minus `theirs`."""
    return interval([a - b for a, b in zip(ours, theirs, strict=True)])
