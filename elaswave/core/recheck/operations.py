"""Records the arguments and results of torch's operations, to find where two workers diverge."""

import hashlib
import sys
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, nullcontext
from typing import Any, NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from elaswave.core.recheck.verdict import Divergence
from elaswave.state.numerics.digests import digest_of_all, flat

OPERATIONS_MAX = 200_000


class Operation(NamedTuple):
    name: str
    place: str  # in the script; may be empty
    results: str  # their digest


class Difference(NamedTuple):
    """How one log differs from another, and the first operation that shows it."""

    divergence: Divergence
    operation: str = ""
    place: str = ""


class RecordingMode(TorchDispatchMode):
    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled meanwhile, and to import the compiler would take seconds

    @contextmanager
    def recording(self) -> Generator[None]:
        """Record torch's operations in this block. Compiled code runs eagerly, as its operations can't be seen."""
        is_compiler_loaded = "torch._dynamo" in sys.modules
        with torch.compiler.set_stance("force_eager") if is_compiler_loaded else nullcontext(), self:
            yield


class OperationLog(RecordingMode):
    """A record of the torch operations that run while it is active, with digests of their arguments and results.

    Attributes:
        operations: the recorded operations, in order, by the digest of their name and arguments.
    """

    def __init__(self, place_in_script: Callable[[], str] = str) -> None:
        super().__init__()
        self._place_in_script = place_in_script
        self.operations: dict[str, Operation] = {}

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation, and record the digest of its results under that of its arguments, if it is comparable."""
        if any(kind is not torch.Tensor for kind in types):
            return NotImplemented  # the subclass goes first, and comes back with plain tensors
        kwargs = kwargs or {}
        if "empty" in func.__name__:
            return _without_garbage(func(*args, **kwargs))
        is_recorded = _depends_only_on_arguments(func) and len(self.operations) < OPERATIONS_MAX
        arguments = digest_of_values([str(func), args, kwargs]) if is_recorded else None
        returned = func(*args, **kwargs)
        if arguments is not None and (results := digest_of_values(returned)) is not None:
            self.operations.setdefault(arguments, Operation(str(func), self._place_in_script(), results))
        return returned

    def results(self) -> dict[str, str]:
        return {arguments: operation.results for arguments, operation in self.operations.items()}

    def compare(self, reference: Mapping[str, str], *, has_same_gradients: bool) -> Difference:
        """Return how this log differs from `reference`, the `results` of another worker's log, and where it begins.

        Other results for the same arguments come first; other operations count only without `has_same_gradients`.
        """
        for arguments, operation in self.operations.items():
            if reference.get(arguments, operation.results) != operation.results:
                return Difference(Divergence.RESULT, operation.name, operation.place)
        if has_same_gradients:
            return Difference(Divergence.NONE)
        unknown = (operation for arguments, operation in self.operations.items() if arguments not in reference)
        first = next(unknown, Operation("", "", ""))
        return Difference(Divergence.OPERATIONS, first.name, first.place)


def _depends_only_on_arguments(func: Any) -> bool:
    """Return whether an operation computes something, and has no hidden input, such as a generator or a message."""
    is_about_memory = func.is_view or torch.Tag.inplace_view in func.tags
    return func.namespace == "aten" and not is_about_memory and torch.Tag.nondeterministic_seeded not in func.tags


def _without_garbage(tensor: Any) -> Any:
    """Zero uninitialized memory, which would give later operations other arguments on each worker."""
    return tensor.zero_() if isinstance(tensor, torch.Tensor) and has_values(tensor) else tensor


def has_values(tensor: torch.Tensor) -> bool:
    """Return whether a tensor is a plain dense one with its data in memory, so that it can be digested."""
    if tensor.layout is not torch.strided or tensor.is_meta or tensor.is_nested or tensor.is_quantized:
        return False
    return tensor.numel() == 0 or tensor.untyped_storage().nbytes() > 0  # libraries free that of gathered weights


def digest_of_values(value: Any) -> str | None:
    """Return a digest of a nested value and its tensors; None if it has a tensor whose values can't be read."""
    parts = []
    for leaf in tree_leaves(value):
        if not isinstance(leaf, torch.Tensor):
            parts.append(leaf.type if isinstance(leaf, torch.device) else leaf)
        elif has_values(leaf):
            values = digest_of_all({"": flat(leaf)}) if leaf.numel() else 0
            parts.append((leaf.dtype, leaf.shape, leaf.stride(), values))
        else:
            return None
    return hashlib.blake2b(repr(parts).encode(), digest_size=8).hexdigest()
