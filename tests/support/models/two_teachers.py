"""What statistical physics predicts of a perceptron with binary weights that learns from one teacher, then another.

https://arxiv.org/abs/2212.02846: replica-symmetric saddle point, then Franz-Parisi potential with that as the prior.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

HERMITE, FEW_HERMITE, LEGENDRE = 64, 24, 160


Orders = tuple[float, float, float]
"""q between two solutions, r between a solution and its teacher, and q*, the mean square of a weight's mean."""
Conjugates = tuple[Tensor, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Errors:
    """Generalisation errors of the signs after the second task, on both teachers."""

    first: float
    second: float


@dataclass(frozen=True, slots=True, kw_only=True)
class Saddle:
    """A solution of the first task; `error`: of the signs, on the teacher."""

    order: Orders
    conjugates: Conjugates
    error: float


def first_task(alpha: float, *, beta: float = 20.0, damping: float = 0.3, iterations_max: int = 400) -> Saddle:
    """Solve for one task of `alpha` patterns per weight, with the divergence from equally likely weights."""

    def action(conjugates: Conjugates) -> Tensor:
        return (_LOG_WZ.exp() * torch.logsumexp(_exponents(conjugates, beta), 1)).sum()

    order, conjugates = _solve(action, (0.2, 0.15, 0.3), alpha, beta, damping, 1e-6, 1e-7, iterations_max)
    signs = torch.softmax(_exponents(conjugates, beta), 1) * _M.sign()
    return Saddle(order=order, conjugates=conjugates, error=_angle((_LOG_WZ.exp()[:, None] * signs).sum()))


def second_task(first: Saddle, alpha: float, similarity: float, *, beta: float = 20.0, damping: float = 0.4) -> Errors:
    """Solve for a second task, learned from where the first one, with the same beta, has ended.

    `similarity`: overlap of the teachers, from -1 to 1.
    """
    local = _Second(first, similarity, beta)
    start = (first.order[0], similarity * first.order[1], first.order[2])
    return local.errors(_solve(local.action, start, alpha, beta, damping, -1.0, 1e-6)[1])


def _solve(
    action: Callable[[Conjugates], Tensor],
    order: Orders,
    alpha: float,
    beta: float,
    damping: float,
    least: float,
    tolerance: float,
    iterations_max: int = 400,
) -> tuple[Orders, Conjugates]:
    """Order parameters that stand still, and their conjugates; raises ValueError when none do in time."""
    for _ in range(iterations_max):
        conjugates = _conjugates(order, alpha, beta)
        at = [value.clone().requires_grad_() for value in conjugates]
        by_overlap, by_teacher, by_own = torch.autograd.grad(action(tuple(at)), at)
        proposed = float(-2 * by_overlap), float(by_teacher), float(by_own)
        change = sum(abs(new - old) for new, old in zip(proposed, order, strict=True))
        order = _legal([old + damping * (new - old) for new, old in zip(proposed, order, strict=True)], least)
        if change < tolerance:
            return order, conjugates
    raise ValueError(f"alpha = {alpha}: no saddle after {iterations_max} iterations; damp more")


def of_minimum(at: Errors, at_twice: Errors) -> Errors:
    """What errors become as beta grows without end; `at_twice` that beta, as what both lack falls as 1 / beta."""
    return Errors(first=2 * at_twice.first - at.first, second=2 * at_twice.second - at.second)


class _Second:
    """One weight in the second task, over its mean in the first, a field, and whether the teachers agree in it."""

    def __init__(self, first: Saddle, similarity: float, beta: float) -> None:
        at_first = torch.softmax(_exponents(first.conjugates, beta), 1)  # (z, m1)
        self._log_w1 = (_LOG_WZ.exp()[:, None] * at_first).sum(0).clamp_min(1e-300).log()
        up = (1 + _M) / 2 * torch.log((1 + _M) / (1 + _M[:, None]))
        down = (1 - _M) / 2 * torch.log((1 - _M) / (1 - _M[:, None]))
        self._held = -beta * (up + down)  # (m1, m)
        self._agree = torch.tensor([1.0, -1.0], dtype=torch.float64)
        share = (1 + self._agree * similarity) / 2
        self._weights = (_LOG_WX.exp()[:, None, None] * self._log_w1.exp()[None, :, None]) * share  # (x, m1, agree)

    def _exponents(self, conjugates: Conjugates) -> Tensor:
        """(x, m1, agree, m)"""
        overlap, teacher, own = conjugates
        field = torch.sqrt(overlap) * _X[:, None, None, None] + teacher * self._agree[None, None, :, None]
        square = (own - overlap / 2) * _M.square() + _LOG_WM
        return square + field * _M + self._held[None, :, None, :]

    def action(self, conjugates: Conjugates) -> Tensor:
        return (self._weights * torch.logsumexp(self._exponents(conjugates), 3)).sum()

    def errors(self, conjugates: Conjugates) -> Errors:
        signs = (torch.softmax(self._exponents(conjugates), 3) * _M.sign()).sum(3)
        on_first, on_second = (self._weights * signs).sum(), (self._weights * signs * self._agree).sum()
        return Errors(first=_angle(on_first), second=_angle(on_second))


def _angle(overlap: Tensor) -> float:
    return math.acos(max(-1.0, min(1.0, float(overlap)))) / math.pi


def _nodes(nodes: np.ndarray, weights: np.ndarray, total: float) -> tuple[Tensor, Tensor]:
    """Nodes, and logarithms of the weights, which add up to `total`."""
    return torch.from_numpy(nodes), torch.from_numpy(np.log(weights / weights.sum() * total))


_Z, _LOG_WZ = _nodes(*np.polynomial.hermite_e.hermegauss(HERMITE), 1.0)  # of a mean over a standard normal
_X, _LOG_WX = _nodes(*np.polynomial.hermite_e.hermegauss(FEW_HERMITE), 1.0)
_M, _LOG_WM = _nodes(*np.polynomial.legendre.leggauss(LEGENDRE), 2.0)  # of an integral from -1 to 1
_ENTROPY = -(1 + _M) / 2 * torch.log((1 + _M) / 2) - (1 - _M) / 2 * torch.log((1 - _M) / 2)


def _energy(overlap: Tensor, teacher: Tensor, own: Tensor, beta: float) -> Tensor:
    inner = (torch.sqrt(own - overlap) * _Z + torch.sqrt(overlap) * _Z[:, None]) / torch.sqrt(1 - own)
    log_mean = torch.logsumexp(beta * torch.special.log_ndtr(-inner) + _LOG_WZ, 1)
    side = torch.special.log_ndtr(-_Z * teacher / torch.sqrt(overlap - teacher.square()))
    return 2 * (torch.exp(_LOG_WZ + side) * log_mean).sum()


def _conjugates(order: Orders, alpha: float, beta: float) -> Conjugates:
    at = [torch.tensor(value, dtype=torch.float64, requires_grad=True) for value in order]
    by_overlap, by_teacher, by_own = torch.autograd.grad(_energy(at[0], at[1], at[2], beta), at)
    return (-2 * alpha * by_overlap).clamp_min(1e-12), alpha * by_teacher, alpha * by_own


def _exponents(conjugates: Conjugates, entropy: float) -> Tensor:
    """(z, m) what is exponentiated and integrated over the mean of one weight."""
    overlap, teacher, own = conjugates
    linear = torch.sqrt(overlap) * _Z[:, None] + teacher
    return (own - overlap / 2) * _M.square() + linear * _M + entropy * _ENTROPY + _LOG_WM


def _legal(order: list[float], least: float) -> Orders:
    overlap = min(max(order[0], 1e-6), 1 - 2e-6)
    bound = math.sqrt(overlap) - 1e-6
    teacher = min(max(order[1], least, -bound), bound)
    return overlap, teacher, min(max(order[2], overlap + 1e-7), 1 - 1e-7)
