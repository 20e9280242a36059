"""Sparse gradients, as of `nn.Embedding(sparse=True)`: summed as dense ones, and sparse again after the sum.

The result has the rows that any batch had, also those that are zero: `SparseAdam` moves exactly these.

So sparse gradients take the memory and the traffic of dense ones.
"""

from collections.abc import Collection, Mapping, Sequence

import torch
from torch import nn

from elaswave.communicator.group import Group


class SparseGradients:
    """Tracks which rows had sparse gradients in one pass over a step's batches.

    `parameters` are the same on all workers.
    """

    def __init__(self, parameters: Sequence[nn.Parameter]) -> None:
        self._parameters = parameters
        self._rows: dict[int, torch.Tensor] = {}  # by parameter: 1 where a batch of this worker had an entry

    @property
    def indices(self) -> Collection[int]:
        """The indices of the parameters that have had a sparse gradient on this worker."""
        return self._rows.keys()

    def make_dense(self) -> None:
        """Make the sparse gradients of a computed batch dense, and record which rows they had."""
        for index, parameter in enumerate(self._parameters):
            if parameter.grad is not None and parameter.grad.is_sparse:
                gradient = parameter.grad.coalesce()
                self._rows_of(index, gradient.sparse_dim())[tuple(gradient.indices().cpu())] = 1
                parameter.grad = gradient.to_dense()

    def _rows_of(self, index: int, dimensions: int) -> torch.Tensor:
        """Return the mask of a parameter's rows that had gradients; it spans the first `dimensions` of its shape."""
        if index not in self._rows:
            self._rows[index] = torch.zeros(self._parameters[index].shape[:dimensions], dtype=torch.int64)
        return self._rows[index]

    def report(self) -> dict[str, int]:
        """Return the number of sparse dimensions, by parameter."""
        return {str(index): rows.dim() for index, rows in self._rows.items()}

    def exchange(self, group: Group, reports: Sequence[Mapping[str, int]]) -> dict[int, torch.Tensor]:
        """Return, by parameter, in which rows the batches of any worker had entries. Collective."""
        dimensions = {int(index): number for report in reports for index, number in report.items()}
        rows = {index: self._rows_of(index, number).clone() for index, number in sorted(dimensions.items())}
        for counts in rows.values():
            group.all_reduce(counts.view(-1))
        return rows

    def make_sparse(self, rows: Mapping[int, torch.Tensor]) -> None:
        """Turn the dense gradients of the whole step into sparse ones, with the rows that `exchange` has returned."""
        for index, counts in rows.items():
            parameter = self._parameters[index]
            if (gradient := parameter.grad) is not None:
                has_values = gradient.reshape(*counts.shape, -1).any(-1)  # as from a batch with a dense gradient
                indices = (has_values | counts.bool().to(gradient.device)).nonzero().T
                parameter.grad = torch.sparse_coo_tensor(
                    indices, gradient[tuple(indices)], gradient.shape, is_coalesced=True, check_invariants=False
                )
