"""Tells why two computations of a batch gave different gradients: carried state, or a kernel that is not deterministic.

Both are recorded as graphs of torch's operations, and each difference is followed back from the gradients. State has
entered the batch from outside: as a tensor, a number, or the choice of an operation. A kernel's noise arises within it.
So a running sum of losses, which reaches no gradient, doesn't count.

torch doesn't see the arguments of kernels such as Triton's. What passes only through these looks like noise.

After the warning about a batch with different gradients, the recording happens without `torch.compile`, in the next
step and in steps 4, 8, 16 and so on. A script with carried state is then refused as on a CPU, with its line. State
remains a warning if it reaches the gradients only after the script has read a noisy number from the GPU.
"""

import math
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import nn
from torch.utils._pytree import tree_leaves
from torch.utils.hooks import RemovableHandle

from elaswave.base.device import CPU
from elaswave.core.recheck.operations import OPERATIONS_MAX, RecordingMode, digest_of_values, has_values
from elaswave.script.assigned import assigned
from elaswave.state.placeholders import is_sharded

OVERWRITING = (torch.ops.aten.copy_, torch.ops.aten.fill_, torch.ops.aten.zero_)  # they don't read their first argument
READ_BY_HOST = {torch.Tag.data_dependent_output, torch.Tag.dynamic_output_shape}
PLAIN_VALUES = (int, float, complex, str, torch.dtype)


class Operand(NamedTuple):
    """A tensor that an operation has read, or a gradient: the digest of its values, and the call that wrote it."""

    digest: str | None
    writer: Call | None  # the last one that wrote its memory; None if that was not in this batch


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class Call:
    """One operation. `signature`: its name, the shapes of its tensors, and its other arguments."""

    number: int
    description: str
    signature: str
    operands: Sequence[Operand]
    earlier_writer: Call | None  # of the memory of which it overwrites a part


class DataFlow(RecordingMode):
    """Records one computation of a batch as a graph of torch's operations.

    Attributes:
        gradients: the gradients, in the order in which they have reached parameters.
        reads: the calls whose results the script could see as numbers, by the digest of the result.
    """

    supports_higher_order_operators = True  # such as flex attention

    def __init__(self, place_in_script: Callable[[], str] = str) -> None:
        """Prepare to trace one batch's torch operations, to learn why computing it twice gave different gradients."""
        super().__init__()
        self._place_in_script = place_in_script
        self._writers = WeakKeyDictionary[torch.UntypedStorage, Call]()
        self._hooks: dict[int, RemovableHandle] = {}
        self._num_calls = 0
        self._is_paused = False
        self.gradients: list[Operand] = []
        self.reads: dict[str | None, Call] = {}

    @contextmanager
    def recording(self) -> Generator[None]:
        """Trace torch's operations within this context, and remove the tracing hooks when it ends."""
        try:
            with super().recording():
                yield
        finally:
            self._writers.clear()
            for hook in self._hooks.values():
                hook.remove()

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run an operation of torch, and record it with its operands and as the last writer of its results."""
        kwargs = kwargs or {}
        self._watch_parameters(args)
        is_plain = hasattr(func, "tags")  # higher-order operators have no tags
        if is_plain and any(kind is not torch.Tensor for kind in types):
            return NotImplemented  # the subclass goes first, and comes back with plain tensors
        if self._is_paused or self._num_calls >= OPERATIONS_MAX or (is_plain and func.is_view):
            return func(*args, **kwargs)
        call = self._describe(func, args, kwargs, overwrites=is_plain and func.overloadpacket in OVERWRITING)
        returned = func(*args, **kwargs)
        for tensor in _tensors_in(returned):
            self._writers[tensor.untyped_storage()] = call
        is_download = kwargs.get("device") == CPU and not all(tensor.is_cpu for tensor in _tensors_in(args))
        if is_download or (is_plain and READ_BY_HOST.intersection(func.tags)):
            self.reads.setdefault(digest_of_values(returned), call)
        return returned

    def _describe(self, func: Any, args: Any, kwargs: dict[str, Any], *, overwrites: bool) -> Call:
        """Return the record of an operation that is about to run, with digests of the tensors that it reads.

        `overwrites`: it only writes its first argument, as `copy_` does.
        """
        targets = _tensors_in(args[0] if overwrites else kwargs.get("out"))
        inputs = tree_leaves([args[1:] if overwrites else args, kwargs | {"out": None}])
        self._num_calls += 1
        return Call(
            number=self._num_calls,
            description=" at ".join(filter(None, [str(func), self._place_in_script()])),
            signature=repr([str(func), *map(_signature_of, inputs)]),
            operands=[*map(self._operand, _tensors_in(inputs))],
            earlier_writer=self._writers.get(targets[0].untyped_storage()) if targets else None,
        )

    def _operand(self, tensor: torch.Tensor) -> Operand:
        return Operand(digest_of_values(tensor), self._writers.get(tensor.untyped_storage()))

    def _watch_parameters(self, args: Any) -> None:
        """Register a gradient hook on each parameter among an operation's arguments.

        They are found as they are used, since a sharded model computes with other parameters than its optimizer has.
        """
        for leaf in tree_leaves(args):
            if isinstance(leaf, nn.Parameter) and leaf.requires_grad and id(leaf) not in self._hooks:
                self._hooks[id(leaf)] = leaf.register_hook(self._note_gradient)

    def _note_gradient(self, gradient: Any) -> None:
        """Record the digest and the writer of a gradient that reaches a parameter. This is a backward hook."""
        if gradient is None or self._num_calls >= OPERATIONS_MAX:
            return
        with assigned(self, _is_paused=True):
            self.gradients += map(self._operand, _tensors_in(gradient.to_local() if is_sharded(gradient) else gradient))


def _tensors_in(value: Any) -> list[torch.Tensor]:
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor) and has_values(leaf)]


def _signature_of(value: Any) -> Any:
    """Return what is compared of an argument: a tensor's shape, a generator's state, a plain value, or None."""
    if isinstance(value, torch.Generator):
        return digest_of_values(value.get_state())
    if isinstance(value, torch.Tensor) and not value.is_nested:
        return value.shape
    return value if isinstance(value, PLAIN_VALUES) else None


def find_carried_state(first: DataFlow, second: DataFlow) -> str:
    """Describe the first operation by which something from outside of the batch has changed a gradient.

    `first` and `second` record two computations of the same batch. The result is empty if nothing has.
    """
    entries = _entries_of_state(_writers_of_differences(first.gradients, second.gradients))
    entry = min(entries, key=lambda call: call.number, default=None)
    return entry.description if entry is not None and entry.number <= _first_read_of_noise(first, second) else ""


def _first_read_of_noise(first: DataFlow, second: DataFlow) -> float:
    """Return the number of the first operation whose nondeterministic result the host has read, or infinity.

    From this call on, other numbers and operations prove nothing: they may follow from a noisy count of tokens.
    """
    only_in_first = (call for digest, call in first.reads.items() if digest not in second.reads)
    only_in_second = (call for digest, call in second.reads.items() if digest not in first.reads)
    for old, new in zip(only_in_first, only_in_second, strict=False):
        if not any(_entries_of_state([(old, new)])):
            return new.number
    return math.inf


Writers = tuple[Call | None, Call | None]  # in the first computation and in the second


def _writers_of_differences(first: Sequence[Operand], second: Sequence[Operand]) -> list[Writers]:
    """Return, for each operand whose values differ between two computations, the call that wrote it in each."""
    return [(old.writer, new.writer) for old, new in zip(first, second, strict=False) if old.digest != new.digest]


def _entries_of_state(ends: Iterable[Writers]) -> Iterator[Call]:
    """Yield the calls at which state from outside of the batch has entered its second computation.

    The search goes back from `ends`: pairs of calls, one of each computation, whose results differ.
    """
    pending = [*ends]
    visited = set[Call]()
    while pending:
        old, new = pending.pop()
        if old is None or new is None or new in visited:
            continue
        visited.add(new)
        if old.signature != new.signature:
            yield new
            continue
        sources = _writers_of_differences(old.operands, new.operands)
        if any(None in writers for writers in sources):
            yield new
        pending += [*sources, (old.earlier_writer, new.earlier_writer)]
