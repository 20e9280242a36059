"""A torch.distributed process group over a Group of the communicator, so that DDP and user code run on it.

The same object stays valid when an edit replaces the group's members: every call looks up rank and size again. An
operation that is interrupted by a newer view raises PeerLost. DDP's reducer can't recover from an exception in the
middle of a backward pass: wrap the module again after the edit, with `init_sync=False`.
"""

from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp
from torch.futures import Future
from torch.utils._pytree import tree_leaves, tree_map_only

from elaswave.communicator.channel import TAG_MAX
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.group import Group

Tensors = Sequence[torch.Tensor]
EXTREMES = ((ReduceOp.MAX, torch.amax), (ReduceOp.MIN, torch.amin))


class ElasticProcessGroup(dist.ProcessGroup):
    """Collectives of the group `name` of a communicator, with torch's interface.

    Supports sums, averages, maxima and minima of CPU tensors. Every call is complete when it returns.
    """

    def __init__(self, communicator: Communicator, name: str) -> None:
        """Expose the communicator's group `name` as a process group of `torch.distributed`."""
        group = communicator.group(name)
        super().__init__(group.rank, group.size)  # type: ignore[call-arg]  # the stubs lack this constructor
        self._communicator = communicator
        self._name = name

    @property
    def group(self) -> Group:
        return self._communicator.group(self._name)

    # torch calls these names; DDP's reducer, which is C++, the first three. The overloads in torch's stubs for the
    # collectives are never called on a subclass.
    def getBackendName(self) -> str:
        return "elaswave"

    def getRank(self) -> int:
        return self.group.rank

    def getSize(self) -> int:
        return self.group.size

    rank = getRank
    size = getSize

    # pyrefly: ignore [bad-override]
    def allreduce(self, tensors: Tensors, opts: Any = None) -> dist.Work:
        for operation, pick in EXTREMES:
            if _operation(opts) == operation:
                for tensor in tensors:
                    _in_place(tensor, lambda x, pick=pick: self._reduce_extreme(x, pick))
                return completed_work(list(tensors))
        average = _is_average(opts)
        for tensor in tensors:
            _in_place(tensor, self.group.all_reduce)
            if average:
                tensor.div_(self.group.size)
        return completed_work(list(tensors))

    def _reduce_extreme(self, x: torch.Tensor, pick: Callable[..., torch.Tensor]) -> None:
        """Replace `x` with its elementwise maximum or minimum over all members; `pick` is `torch.amax` or `amin`."""
        whole = x.new_empty(self.group.size * x.numel())
        self.group.all_gather(x.view(-1), whole)
        x.copy_(pick(whole.view(self.group.size, *x.shape), dim=0))

    # pyrefly: ignore [bad-override]
    reduce = allreduce_coalesced = allreduce  # the result of `reduce` on members other than the root is undefined

    # pyrefly: ignore [bad-override]
    def broadcast(self, tensors: Tensors, opts: Any) -> dist.Work:
        for tensor in tensors:
            _in_place(tensor, lambda x: self.group.broadcast(x, int(opts.rootRank)))
        return completed_work(list(tensors))

    # pyrefly: ignore [bad-override]
    def allgather(self, outputs: Sequence[list[torch.Tensor]], inputs: Tensors, opts: Any = None) -> dist.Work:
        for parts, local_part in zip(outputs, inputs, strict=True):
            whole = local_part.new_empty(self.group.size * local_part.numel())
            self.group.all_gather(local_part.contiguous().view(-1), whole)
            for part, gathered in zip(parts, whole.chunk(self.group.size), strict=True):
                part.copy_(gathered.view_as(part))
        return completed_work([part for parts in outputs for part in parts])

    # pyrefly: ignore [bad-override]
    def gather(self, outputs: Sequence[list[torch.Tensor]], inputs: Tensors, opts: Any) -> dist.Work:
        if self.group.rank == int(opts.rootRank):
            return self.allgather(outputs, inputs)
        self.allgather(
            [[torch.empty_like(local_part) for _ in range(self.group.size)] for local_part in inputs], inputs
        )
        return completed_work([])

    # pyrefly: ignore [bad-override]
    def scatter(self, outputs: Tensors, inputs: Sequence[list[torch.Tensor]], opts: Any) -> dist.Work:
        for number, output in enumerate(outputs):
            whole = output.new_empty(self.group.size, *output.shape)
            if self.group.rank == int(opts.rootRank):
                torch.stack(inputs[number], out=whole)
            self.group.broadcast(whole, int(opts.rootRank))
            output.copy_(whole[self.group.rank])
        return completed_work(list(outputs))

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> dist.Work:
        _in_place(output, lambda whole: self.group.all_gather(input.contiguous().view(-1), whole.view(-1)))
        return completed_work([output])

    # pyrefly: ignore [bad-override]
    def all_to_all_single(
        self, output: torch.Tensor, input: torch.Tensor, output_sizes: Any = (), input_sizes: Any = (), opts: Any = None
    ) -> dist.Work:
        """Send each rank its part of `input`, and receive each rank's part into `output`.

        The sizes are those of the ranks' parts along the first dimension; by default they are equal.
        """
        group = self.group
        sources = _parts(input.detach().contiguous(), input_sizes, group.size)
        peers = [rank for rank in range(group.size) if rank != group.rank]

        def exchange(whole: torch.Tensor) -> None:
            targets = _parts(whole.detach(), output_sizes, group.size)
            targets[group.rank].view(-1).copy_(sources[group.rank].view(-1))
            group.shift([(peer, sources[peer]) for peer in peers], [(peer, targets[peer]) for peer in peers])

        _in_place(output, exchange)
        return completed_work([output])

    def reduce_scatter_single(
        self, outputTensor: torch.Tensor, inputTensor: torch.Tensor, opts: Any = None
    ) -> dist.Work:
        average = _is_average(opts)
        x = inputTensor.contiguous().view(-1)
        _in_place(outputTensor, lambda local_part: self.group.reduce_scatter(x, local_part.view(-1)))
        if average:
            outputTensor.div_(self.group.size)
        return completed_work([outputTensor])

    # pyrefly: ignore [bad-override]
    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[list[torch.Tensor]], opts: Any = None) -> dist.Work:
        for output, parts in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, torch.cat([part.reshape(-1) for part in parts]), opts)
        return completed_work(list(outputs))

    # pyrefly: ignore [bad-override]
    def barrier(self, opts: Any = None) -> dist.Work:
        self.group.barrier()
        return completed_work([])

    def send(self, tensors: Tensors, dstRank: int, tag: int = 0) -> dist.Work:
        for tensor in tensors:
            self.group.send(tensor.contiguous(), dstRank, tag & TAG_MAX)
        return completed_work(list(tensors))

    def recv(self, tensors: Tensors, srcRank: int, tag: int = 0) -> dist.Work:
        for tensor in tensors:
            _in_place(tensor, lambda x: self.group.recv(x, srcRank, tag & TAG_MAX))
        return completed_work(list(tensors))


OPERATIONS = (
    *("allreduce", "allreduce_coalesced", "reduce", "reduce_scatter", "reduce_scatter_single", "allgather"),
    *("all_gather_single", "gather", "all_to_all_single", "broadcast", "scatter", "barrier", "send", "recv"),
)


class AnyDeviceProcessGroup(ElasticProcessGroup):
    """An `ElasticProcessGroup` that also takes tensors on an accelerator.

    It copies them, as the built-in transport only carries host memory.
    """

    def read(self, tensors: Tensors) -> list[torch.Tensor]:
        return self._communicator.read(tensors)


def _through_host(name: str) -> Callable[..., dist.Work]:
    """Return a version of the `ElasticProcessGroup` method `name` that also takes tensors on an accelerator."""
    operation = getattr(ElasticProcessGroup, name)

    def method(self: AnyDeviceProcessGroup, *args: Any, **options: Any) -> dist.Work:
        """Run the operation on host copies of device tensors, and copy the results back.

        All operations but `send` write to the tensors of their first argument.
        """
        on_device = [leaf for leaf in tree_leaves(args) if isinstance(leaf, torch.Tensor) and not leaf.is_cpu]
        if not on_device:
            return operation(self, *args, **options)
        with torch.no_grad():
            copies = dict(zip(on_device, self.read(on_device), strict=True))
            operation(self, *tree_map_only(torch.Tensor, lambda tensor: copies.get(tensor, tensor), args), **options)
            results = [] if name == "send" else tree_leaves(args[0])
            for result in results:
                result.copy_(copies.get(result, result))
        return completed_work(results)

    return method


for _name in OPERATIONS:
    setattr(AnyDeviceProcessGroup, _name, _through_host(_name))


def _operation(opts: Any) -> Any:
    return getattr(opts, "reduceOp", ReduceOp.SUM)


def _is_average(opts: Any) -> bool:
    """Return whether a reduction is an average, and not a sum; raise ValueError if it is neither."""
    operation = _operation(opts)
    if operation == ReduceOp.AVG:
        return True
    if operation != ReduceOp.SUM:
        raise ValueError(
            f"reduce operation {operation} is not supported; use SUM, AVG, or in all_reduce also MAX or MIN"
        )
    return False


def _parts(whole: torch.Tensor, sizes: Sequence[int], num_ranks: int) -> Sequence[torch.Tensor]:
    return whole.split_with_sizes(sizes or [len(whole) // num_ranks] * num_ranks)


def _in_place(tensor: torch.Tensor, operation: Callable[[torch.Tensor], object]) -> None:
    """Apply an in-place operation to a tensor without autograd, through a contiguous copy if needed."""
    with torch.no_grad():
        if tensor.is_contiguous():
            operation(tensor)
            return
        copy = tensor.contiguous()
        operation(copy)
        tensor.copy_(copy)


class _CompletedWork(dist.Work):
    def __init__(self, result: list[torch.Tensor]) -> None:
        super().__init__()
        self._result = result
        self._future: Future[list[torch.Tensor]] = Future()
        self._future.set_result(result)

    def wait(self, timeout: timedelta = timedelta(0)) -> bool:
        return True

    def is_completed(self) -> bool:
        return True

    def result(self) -> list[torch.Tensor]:
        return self._result

    def get_future(self) -> Future[list[torch.Tensor]]:
        return self._future


def completed_work(result: list[torch.Tensor]) -> dist.Work:
    return _CompletedWork(result)
