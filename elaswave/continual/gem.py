"""Gradient episodic memory (GEM): no step may raise the loss on the samples that are kept of an earlier task.

Paper: https://arxiv.org/abs/1706.08840. A gradient that has a negative product with that of an earlier task is replaced
by the nearest one that has none. This takes products of whole gradients, so unlike the other methods it can't be
computed shard by shard.
"""

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor
from torch.nn import functional
lazy from scipy.optimize import nnls

RIDGE = 1e-3  # added to the diagonal, as in the authors' code: the gradients of tasks may be linearly dependent


class EpisodicMemory:
    """Samples of earlier tasks, equally many of each, for a perceptron with ReLU that learns by cross entropy.

    `margin`: the least multiple of each earlier task's gradient in a replaced gradient; above 0 these tasks improve.
    """

    def __init__(self, margin: float) -> None:
        self._margin = margin
        self._samples: list[Tensor] = []
        self._classes: list[Tensor] = []

    def remember(self, x: Tensor, y: Tensor) -> None:
        """End a task, and keep these of its samples: (samples, features), and their classes."""
        self.load_state_dict({"samples": [*self._samples, x], "classes": [*self._classes, y]})

    def state_dict(self) -> dict[str, list[Tensor]]:
        return {"samples": list(self._samples), "classes": list(self._classes)}

    def load_state_dict(self, state: Mapping[str, Sequence[Tensor]]) -> None:
        """Load the kept samples, and rebuild the sparse forms of them that `gradients` multiplies with."""
        self._samples = list(state["samples"])
        self._classes = list(state["classes"])
        if self._samples:
            samples = torch.stack(self._samples)
            self._by_sample = _SparseRows(samples, diagonal=False)
            self._by_feature = _SparseRows(samples.mT, diagonal=True)

    @torch.no_grad()
    def project(self, parameters: Sequence[Tensor]) -> None:
        """Change the parameters' gradients if they work against an earlier task; call it before the optimizer steps.

        `parameters`: layer by layer the weights, (..., in, out), and the biases; leading dimensions have size 1.
        """
        if not self._samples:
            return
        gradients = []
        for parameter in parameters:
            assert parameter.grad is not None, "call backward before"
            gradients.append(parameter.grad.view(-1))
        earlier_gradients = self.gradients(parameters)
        pairs = list(zip(earlier_gradients, gradients, strict=True))
        dot_products = torch.stack([task_gradients @ gradient for task_gradients, gradient in pairs]).sum(0)
        if not (dot_products < 0).any():
            return
        gram = torch.stack([task_gradients @ task_gradients.T for task_gradients in earlier_gradients]).sum(0)
        coefficients = nearest_multiples(gram, dot_products, self._margin)
        for task_gradients, gradient in pairs:
            gradient.addmv_(task_gradients.T, coefficients)

    @torch.no_grad()
    def gradients(self, parameters: Sequence[Tensor]) -> list[Tensor]:
        """Return the gradients of each earlier task's mean loss, as one (tasks, elements) tensor per parameter.

        All are computed in one pass.
        """
        weights = [weight.view(weight.shape[-2:]) for weight in parameters[::2]]
        biases = [bias.view(-1) for bias in parameters[1::2]]
        classes = torch.stack(self._classes)
        tasks, samples = classes.shape
        output = self._by_sample.times(weights[0]).add_(biases[0]).view(tasks, samples, -1)
        hidden = []
        for weight, bias in zip(weights[1:], biases[1:], strict=True):
            hidden.append(output.relu_())
            output = functional.linear(hidden[-1], weight.T, bias)
        # A backward pass by hand, which keeps the tasks apart; it starts with the cross entropy's gradient.
        grad_output = (output.softmax(-1) - functional.one_hot(classes, output.shape[-1])) / samples
        reversed_gradients = []
        for weight, layer_input in zip(reversed(weights[1:]), reversed(hidden), strict=True):
            reversed_gradients += [grad_output.sum(1), layer_input.mT @ grad_output]
            grad_output = (grad_output @ weight.T).mul_(layer_input.sign())
        reversed_gradients += [grad_output.sum(1), self._by_feature.times(grad_output.flatten(0, 1))]
        return [gradient.view(tasks, -1) for gradient in reversed(reversed_gradients)]


def nearest_multiples(gram: Tensor, products: Tensor, margin: float) -> Tensor:
    """Return how much of each earlier task's gradient to add to a step's gradient, so that no earlier loss rises.

    With the step's gradient g and the earlier gradients G, that is the (tasks,) v >= margin that minimises |g + G'v|.
    `gram` is G G', and `products` is G g.

    This is the dual of the search for the nearest gradient. With G G' = L L' it is a problem
    of least squares in v - margin, which must not be negative. Needs SciPy, which comes with scikit-learn.
    """
    matrix = gram.double() + RIDGE * torch.eye(len(gram), dtype=torch.float64)
    lower = torch.linalg.cholesky(matrix)
    slope_at_margin = products.double() + margin * matrix.sum(1)
    target = -torch.linalg.solve_triangular(lower, slope_at_margin[:, None], upper=False)[:, 0]
    above_margin, _ = nnls(lower.T.numpy(), target.numpy())
    return torch.from_numpy(above_margin + margin).to(products.dtype)


class _SparseRows:
    """Matrices stacked by rows and stored without their zeros, which are four of five pixels of a handwritten digit.

    `blocks`: (matrices, rows, columns). `diagonal`: each matrix has columns of its own.
    """

    def __init__(self, blocks: Tensor, *, diagonal: bool) -> None:
        """Store the (matrices, rows, columns) `blocks` as one CSR matrix: stacked, or along its `diagonal`."""
        block, row, column = blocks.nonzero(as_tuple=True)
        lengths = blocks.count_nonzero(2).flatten()
        self._values = blocks[block, row, column]
        self._columns = column + block * blocks.shape[2] if diagonal else column
        self._starts = lengths.cumsum(0) - lengths

    def times(self, matrix: Tensor) -> Tensor:
        """Return the product of this sparse matrix and a dense `matrix`."""
        # a weighted sum of rows is a sparse product, and this kernel is twice as fast as that of torch.sparse
        return functional.embedding_bag(
            self._columns, matrix.detach(), self._starts, mode="sum", per_sample_weights=self._values
        )
