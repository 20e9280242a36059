"""A process group whose members are the ranks of a framework's script, whichever workers run them.

Every collective is one gather. So it is logged, waits for replacements, and takes passes in a smaller job.

Large tensors are reduced in slices, so that the memory doesn't grow with the number of ranks. An asynchronous
collective is complete when it returns.

If batches call collectives, a rank without a batch in an epoch's last step gets an early batch. The other ranks gather
its values, but its loss counts as nothing.
"""

import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from datetime import timedelta
from itertools import chain
from operator import itemgetter
from typing import Any, NamedTuple, NoReturn

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d
from torch.utils._pytree import tree_structure

from elaswave.base.patches import Patch
from elaswave.communicator.process_group import Tensors, completed_work
from elaswave.errors import NotElastic
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.reductions import SLICE_ELEMENTS, in_slices, reduced, reduction_of
from elaswave.integrations.interface.uneven_rows import gradient_for, with_rows_of
from elaswave.integrations.interface.world import World
from elaswave.integrations.ranks.collectives.passes import Combine, copy_of
from elaswave.launch.launch_settings import adopt_timeout
from elaswave.script.assigned import assigned
from elaswave.state import states

RANK_GROUP = Patch(
    name="rank-group",
    reads=(
        "sys:_getframe",
        "torch._C:{_current_graph_task_id, _is_fwd_grad_enabled}",
        "torch.distributed:ProcessGroup._device_types",
        "torch.distributed.distributed_c10d:_world",
    ),
    reason=(
        "Code that divides a model or its gradients among processes must not take the script's ranks for these. The "
        "call stack tells whether such a module of torch, transformers or DeepSpeed asks. Autograd tells whether a "
        "collective belongs to a backward pass."
    ),
    tested="torch",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)

PARALLELISMS = ("torch.distributed.", "torch.nn.parallel.", "transformers.distributed.", "deepspeed.", "elaswave.")
"""The modules whose members of a group are processes, each with its own shard or replica."""
RELAYS = frozenset(
    {
        *(f"torch.distributed.{name}" for name in ("distributed_c10d", "c10d_logger", "_functional_collectives")),
        *(f"elaswave.integrations.interface.{name}" for name in ("default_group", "process_group")),
        *("elaswave.integrations.unedited.frameworks", "typing_extensions", "warnings"),
        *("torch._compile", "torch._dynamo.eval_frame", "torch.overrides", "elaswave.integrations.ranks.stale_tensors"),
    }
)
OF_SCRIPTS = ("torch.distributed.nn.functional", "elaswave.integrations.sharding.zero_functions")
"""The modules among `PARALLELISMS` that only offer collectives to scripts."""
OWN_GROUP_REFUSAL = (
    "is used beside the framework, and has a fixed size",
    "leave it to the framework, or see docs/loop.md#from-ddp",
)
AFTER_EVALUATION = (
    "would count every sample several times, as each worker has all batches of an evaluation",
    "use the framework's gather, or ask torch.distributed.is_initialized() first",
)
SERVED_ALONE = (
    "all_reduce",
    *("gather", "all_gather", "all_gather_into_tensor", "all_gather_object"),
    *("broadcast", "broadcast_object_list"),
)
"""The operations with which scripts combine results. One worker can answer them where it has the data of all ranks."""
SEES_ONE_PROCESS = (
    "needs other ranks where a worker acts as the only process",
    "call it elsewhere; see docs/differences.md",
)
OF_OTHER_RANK = ("has the subgroup of the rank that this worker was before a failure", "resume with all workers")
NOT_TOGETHER = ("meets another call of a rank outside of its group", "let all ranks call it, each in its own group")
UNEVEN_GATHER = ("gets parts of different sizes from the ranks", "pad them, or use all_gather_object")

_AnyGroup: Any = dist.ProcessGroup  # its stubs have overloads that torch never calls on a subclass


def asking_parallelism() -> str:
    """Return the module among `PARALLELISMS` that is using `torch.distributed` now; empty if other code is."""
    frame = sys._getframe(1)
    while (module := frame.f_globals.get("__name__") or "") in RELAYS and frame.f_back is not None:
        if frame.f_code.co_name == "init_process_group":
            return module
        frame = frame.f_back
    return module if module.startswith(PARALLELISMS) and module not in OF_SCRIPTS else ""


class FrameworkCall(NamedTuple):
    """A collective of a framework, while the framework's own code runs it through the group.

    Attributes:
        name: the name by which the script knows it.
        takes_uneven_parts: it can join parts of different sizes.
        has_gradients: a backward pass may follow that communicates, too.
    """

    name: str
    takes_uneven_parts: bool = False
    has_gradients: bool = False


class _Present(threading.local):
    call: FrameworkCall | None = None


class _Unfitting(BaseException):
    """Carries gathered parts that don't fit a framework's buffers out of its code, past any `except Exception`."""


present = _Present()


def calling(call: FrameworkCall) -> AbstractContextManager[None]:
    """Note that the framework's own code runs this collective within the context."""
    return assigned(present, call=call)


def run_collective(world: World, call: FrameworkCall, collective: Callable[[Any], Any], value: Any) -> Any:
    """Run a framework's own `collective` on a value, and return its result.

    In two cases the framework's buffers don't fit, and its code is bypassed. A worker that has seen all batches of an
    evaluation gets only its own value. Parts of different sizes are concatenated, if the call `takes_uneven_parts`.
    """
    if world.place is ScriptRegion.ALONE:
        return world.collectives.gather(call.name, value)[0]
    try:
        with calling(call), world.barriers.skipped():  # the collective itself waits
            return collective(value)
    except _Unfitting as unfitting:
        parts = unfitting.args
        return value if len(parts) == 1 else torch.cat([torch.atleast_1d(part).to(value.device) for part in parts])


class RankGroup(_AnyGroup):
    """A process group of a script's ranks. Every call is complete when it returns.

    Args:
        ranks: the members; None for all. All ranks must call a collective together, each in its own group.
        workers: returns the group of a sharded model's workers, or None.

    Attributes:
        subgroups: the groups that the script has made of this one, and has not destroyed.
    """

    def __init__(
        self, world: World, workers: Callable[[], dist.ProcessGroup | None], ranks: Sequence[int] | None = None
    ) -> None:
        """Create a process group of the script's logical `ranks` (None for all), whichever workers run them."""
        RANK_GROUP.check()
        super().__init__(0, world.job_size)
        self._world = world
        self._workers = workers
        self._ranks = ranks
        self.subgroups = list[RankGroup]()

    @property
    def members(self) -> Sequence[int]:
        return range(self._world.job_size) if self._ranks is None else self._ranks

    def getBackendName(self) -> str:
        return c10d._world.pg_map[self][0] if self in c10d._world.pg_map else ""

    def getGroupName(self) -> str:
        return c10d._world.pg_names.get(self, "")

    def claim_rank(self) -> int:
        """Return this worker's rank within the group; see `World.claim_rank`, which may wait."""
        if torch.compiler.is_compiling():
            self._world.note_compiled_rank()
        if self._ranks is None:
            return self._world.claim_rank()
        return self._ranks.index(self._world.rank) if len(self._ranks) > 1 else 0

    def getSize(self) -> int:
        return self._world.size if self._ranks is None else len(self._ranks)

    rank = getRank = claim_rank
    size = getSize

    def new_group(self, ranks: list[int], timeout: timedelta | None = None, **_: Any) -> RankGroup | None:
        """Return a group of these ranks, or None if this one isn't among them. torch calls this on every rank."""
        self._check_has_ranks("new_group")
        adopt_timeout(timeout)
        has_all = ranks == [*range(self._world.size)]
        if not has_all and not self._world.subgroups.join(ranks, is_sharded=self._workers() is not None):
            return None
        self.subgroups.append(RankGroup(self._world, self._workers, None if has_all else ranks))
        return self.subgroups[-1]

    def _get_backend(self, device: torch.device) -> Any:
        """Return this group as its own backend, which torch asks whether it coalesces."""
        return self

    supports_coalescing = supports_splitting = False
    _device_types = (torch.device("cpu"),)  # torch would find no backend, which `monitored_barrier` asks for

    # -- values of the members ---------------------------------------------------------------------------------

    def _check_has_ranks(self, operation: str) -> None:
        """Raise NotElastic if an operation needs other ranks, but the script sees a single process here."""
        if self._world.size < self._world.job_size and operation not in SERVED_ALONE:
            raise NotElastic("a collective", f"dist.{operation}", *SEES_ONE_PROCESS)

    def _check_room(self, outputs: Sequence[Any]) -> None:
        """Raise NotElastic if the caller has passed several outputs, but this worker is the group's only member."""
        if self.size() == 1 < len(outputs):
            raise NotElastic("a collective", "a gather", *AFTER_EVALUATION)

    def _begin(self, operation: str) -> str:
        """Raise NotElastic if this group can't serve the caller; else return the operation's name for messages."""
        if module := asking_parallelism():
            raise NotElastic("the default process group", module, *OWN_GROUP_REFUSAL)
        self._check_has_ranks(operation)
        call = present.call
        is_in_autograd_function = not torch._C._is_fwd_grad_enabled()
        if is_in_autograd_function and (call is None or call.has_gradients):
            _expect_collective_in_backward(self._world)
        return f"dist.{operation}" if call is None else call.name

    def _of_all(self, operation: str, value: Any, combine: Combine | None = None) -> list[Any]:
        """All-gather a value among the group's members, and return the values in rank order.

        If the caller will reduce them with `combine`, the list may contain only the result, or only the value of a
        worker that has evaluated all data. `_Unfitting` is raised where a framework's buffers expect more values.
        """
        name = self._begin(operation)
        if self._ranks is not None:
            return self._of_some(name, value, [*self._ranks])
        is_large = combine is not None and value.numel() > SLICE_ELEMENTS
        values = self._world.collectives.collect(name, value, source=None, combine=combine if is_large else None)
        if len(values) != self.size() and present.call is not None and not (is_large and values[0] is not value):
            raise _Unfitting(*values)
        if len(values) != self.size() and combine is None:
            raise NotElastic("a collective", name, *AFTER_EVALUATION)
        return values

    def _of_some(self, name: str, value: Any, ranks: list[int]) -> list[Any]:
        """All-gather within a subgroup: all ranks send their group and value, and the members' are picked."""
        if not self._world.subgroups.exist:
            return [value]
        self._world.subgroups.check()
        values_by_rank = self._world.collectives.gather(f"{name}(group)", [ranks, value])
        if len(values_by_rank) < self._world.job_size:
            raise NotElastic("a collective", name, *AFTER_EVALUATION)
        if self._world.place is ScriptRegion.BATCH and self._world.rank not in ranks:
            raise NotElastic("a collective", name, *OF_OTHER_RANK)
        if not all(type(values_by_rank[rank]) is list and values_by_rank[rank][0] == ranks for rank in ranks):
            raise NotElastic("a collective", name, *NOT_TOGETHER)
        return [values_by_rank[rank][1] for rank in ranks]

    def _of_root(self, operation: str, value: Any, root: int) -> Any:
        """Broadcast a value from the member `root`, and return it."""
        if self._ranks is None:
            return self._world.collectives.broadcast(self._begin(operation), value, root)
        return self._of_all(operation, value)[root]

    def _is_sliced(self, tensor: torch.Tensor) -> bool:
        """Return whether a tensor is reduced or broadcast by `_in_slices`.

        Subgroups may have tensors of different sizes. Outside of batches, all slices are one exchange of the journal.
        """
        return tensor.numel() > SLICE_ELEMENTS and self._ranks is None and self._world.place is ScriptRegion.BATCH

    def _in_slices(self, operation: str, tensor: torch.Tensor, combine: Combine) -> torch.Tensor:
        """Combine the tensors of all ranks slice by slice, so that the memory doesn't grow with their number."""
        name = f"{self._begin(operation)}[{tensor.numel()}]"  # so that calls with other sizes don't match

        def of_all(local_slice: torch.Tensor) -> torch.Tensor:
            parts = self._world.collectives.collect(name, local_slice, source=None, combine=combine)
            return parts[0] if len(parts) == 1 else combine(parts)

        return in_slices(tensor, of_all)

    def _reduced(self, operation: str, tensor: torch.Tensor, opts: Any) -> torch.Tensor:
        """All-reduce a tensor by gathering the members' tensors and reducing them locally; a large one in slices."""
        if self.size() > 1 and (tensor.is_sparse or (tensor.is_floating_point() and tensor.itemsize == 1)):
            raise NotElastic("a collective", f"dist.{operation}", "has a sparse or float8 tensor", "convert it first")

        def combine(parts: Tensors) -> torch.Tensor:
            return _reduced(operation, [part.to(tensor.device) for part in parts], opts)

        if self._is_sliced(tensor):
            return self._in_slices(operation, tensor, combine)
        return combine(self._of_all(operation, tensor.detach(), combine))

    def _gathered(self, operation: str, tensor: torch.Tensor, outputs: Tensors) -> list[torch.Tensor]:
        """All-gather a tensor, for `outputs` with the sizes that the caller expects.

        Uneven parts raise `_Unfitting`, so that `run_collective` joins them, or NotElastic if they don't fit.
        """
        parts = self._of_all(operation, tensor.detach())
        takes_uneven_parts = present.call is not None and present.call.takes_uneven_parts
        is_filled_up = _may_have_smaller_batch(self._world) and all(part.numel() for part in parts)
        are_uneven = any(part.numel() != tensor.numel() for part in parts)
        if takes_uneven_parts and not is_filled_up and are_uneven:
            raise _Unfitting(*parts)
        do_fit = all(part.numel() == output.numel() for part, output in zip(parts, outputs, strict=False))
        if are_uneven and not (do_fit or _may_have_smaller_batch(self._world)):
            raise NotElastic("a collective", f"dist.{operation}", *UNEVEN_GATHER)
        return parts

    def _for_this_rank(self, output: torch.Tensor, parts: Tensors) -> torch.Tensor:
        """Pick this rank's part from a list with one per rank. A gradient is fitted to the rows of `output`."""
        part = parts[self.rank()].to(output.device)
        if torch._C._current_graph_task_id() == -1:  # not in a backward pass
            return part
        _check_gathered_gradients(self._world)
        return gradient_for(output, part)

    # -- what torch calls --------------------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors, opts: Any = None) -> dist.Work:
        return _filled(tensors, [self._reduced("all_reduce", tensor, opts) for tensor in tensors])

    def reduce(self, tensors: Tensors, opts: Any) -> dist.Work:
        results = [self._reduced("reduce", tensor, opts) for tensor in tensors]
        return _filled(tensors, results if self.rank() == opts.rootRank else tensors)

    def broadcast(self, tensors: Tensors, opts: Any) -> dist.Work:
        (tensor,) = tensors
        if self._is_sliced(tensor):
            return _filled(tensors, [self._in_slices("broadcast", tensor, itemgetter(opts.rootRank))])
        result = self._of_root("broadcast", tensor.detach(), opts.rootRank)
        # Elsewhere another size is the script's mistake, for which `reshape` raises an error.
        return _filled(tensors, [result if _may_have_smaller_batch(self._world) else result.reshape(tensor.shape)])

    def allgather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> dist.Work:
        self._check_room(outputs[0])
        parts = [self._gathered("all_gather", *pair) for pair in zip(inputs, outputs, strict=True)]
        return _filled([*chain(*outputs)], [*chain(*parts)])

    def allgather_coalesced(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any = None) -> dist.Work:
        return _filled([*chain(*outputs)], [*chain(*self._of_all("all_gather_coalesced", _detached(inputs)))])

    def all_gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> dist.Work:
        gathered = self._gathered("all_gather_into_tensor", input, [input] * self.size())
        parts = [with_rows_of(input, part).reshape(-1) for part in gathered]
        return _filled([output], [torch.cat([part.to(output.device) for part in parts]).view(output.shape)])

    def gather(self, outputs: Sequence[Tensors], inputs: Tensors, opts: Any) -> dist.Work:
        self._check_room(outputs[0] if outputs else ())
        parts = self._gathered("gather", inputs[0], outputs[0] if outputs else [])
        return _filled(outputs[0], parts) if outputs else completed_work([])

    def gather_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any) -> dist.Work:
        is_root = self.rank() == opts.rootRank
        return self.all_gather_single(output if is_root else input.new_empty(self.size() * input.numel()), input)

    def scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any) -> dist.Work:
        """Scatter by broadcasting the root's whole list, from which each rank takes its part."""
        # In a guess or a replay, this rank's own parts stand in for the root's.
        local_parts = inputs[0] if inputs else [torch.zeros_like(outputs[0])] * self.size()
        parts = self._of_root("scatter", _detached(local_parts), opts.rootRank)
        return _filled(outputs, [self._for_this_rank(outputs[0], parts)])

    def reduce_scatter(self, outputs: Tensors, inputs: Sequence[Tensors], opts: Any = None) -> dist.Work:
        """Reduce-scatter by gathering the lists of all ranks, and reducing this rank's part of each."""
        inputs_by_rank = self._of_all("reduce_scatter", _detached(inputs[0]))
        parts = [self._for_this_rank(outputs[0], rank_inputs) for rank_inputs in inputs_by_rank]
        return _filled(outputs, [_reduced("reduce_scatter", parts, opts)])

    def reduce_scatter_single(self, output: torch.Tensor, input: torch.Tensor, opts: Any = None) -> dist.Work:
        return self.reduce_scatter([output], [input.reshape(self.size(), *output.shape).unbind()], opts)

    def alltoall(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> dist.Work:
        inputs_by_rank = self._of_all("all_to_all", _detached(inputs))
        return _filled(outputs, [self._for_this_rank(*pair) for pair in zip(outputs, inputs_by_rank, strict=True)])

    def all_to_all_single(self, output: Any, input: Any, out_sizes: Any, in_sizes: Any, opts: Any = None) -> dist.Work:
        """Split both tensors into one part for each rank, and exchange the parts with `alltoall`."""
        size = self.size()
        outputs = output.detach().split(out_sizes or [len(output) // size] * size)
        self.alltoall(outputs, input.split(in_sizes or [len(input) // size] * size))
        return completed_work([output])

    def all_gather_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> dist.Work:
        for output, given in zip(outputs, inputs, strict=True):
            self.all_gather_single(output, given)
        return completed_work([*outputs])

    def reduce_scatter_single_coalesced(self, outputs: Tensors, inputs: Tensors, opts: Any = None) -> dist.Work:
        for output, given in zip(outputs, inputs, strict=True):
            self.reduce_scatter_single(output, given, opts)
        return completed_work([*outputs])

    allreduce_coalesced = allreduce

    def barrier(self, opts: Any = None) -> dist.Work:
        if self._ranks is None:
            self._world.barriers.barrier()
        else:
            self._of_all("barrier", None)
        return completed_work([])

    def monitored_barrier(self, *_: Any, **__: Any) -> None:
        """Run a plain barrier outside of batches; elsewhere, gather a dummy value from all ranks."""
        if self._world.place is ScriptRegion.OUTSIDE:
            self.barrier()
        else:
            self._of_all("monitored_barrier", None)

    def send(self, *arguments: Any) -> dist.Work:
        return self._group_for_messages().send(*arguments)

    def recv(self, *arguments: Any) -> dist.Work:
        return self._group_for_messages().recv(*arguments)

    def recv_anysource(self, *_: Any) -> NoReturn:
        _refuse_messages()

    def _group_for_messages(self) -> Any:
        """Return the group of a sharded model's workers, who repeat a whole step together after a failure."""
        workers = self._workers()
        if workers is None or self._ranks is not None or workers.size() != self.size():
            _refuse_messages()
        return workers

    # -- in place of torch's functions that pickle -------------------------------------------------------------

    def all_gather_object(self, object_list: list[Any], obj: Any, *_: Any, **__: Any) -> None:
        self._check_room(object_list)
        object_list[: self.size()] = self._of_all("all_gather_object", copy_of(self._checked(obj)))

    def gather_object(self, obj: Any, object_gather_list: list[Any] | None = None, *_: Any, **__: Any) -> None:
        (object_gather_list or [])[: self.size()] = self._of_all("gather_object", copy_of(self._checked(obj)))

    def broadcast_object_list(self, object_list: list[Any], src: int | None = None, *_: Any, **options: Any) -> None:
        object_list[:] = self._of_root("broadcast_object_list", self._checked([*object_list]), self._root(src, options))

    def scatter_object_list(
        self,
        scatter_object_output_list: list[Any],
        scatter_object_input_list: Sequence[Any] | None = None,
        src: int | None = None,
        *_: Any,
        **options: Any,
    ) -> None:
        """Scatter objects without pickling: broadcast the source's whole list, and take this rank's entry."""
        local_objects = copy_of(self._checked([*(scatter_object_input_list or [None] * self.size())]))
        scatter_object_output_list[0] = self._of_root("scatter_object_list", local_objects, self._root(src, options))[
            self.rank()
        ]

    def _checked(self, value: Any) -> Any:
        """Return an object that is to be sent; raise NotElastic if a part of it would arrive with another class."""
        is_sent = self.size() > 1 and states.is_storable(value)
        if is_sent and tree_structure(states.from_storable(states.storable(value))) != tree_structure(value):
            raise NotElastic("a collective", "for objects", "would lose a container's class", "send a plain one")
        return value

    def _root(self, src: int | None, options: dict[str, Any]) -> int:
        """Return the source's rank in this group, which torch's functions take as a global rank or as `group_src`."""
        return self.members.index(src or 0) if options.get("group_src") is None else options["group_src"]


def _may_have_smaller_batch(world: World) -> bool:
    """Return whether this is a batch of an epoch's last step, which the stock frameworks would have padded."""
    loop = world.loop
    step = loop.status.present_step if loop is not None and loop.status.is_computing else None
    return step is not None and step.ends_epoch and world.imitated is None


def _expect_collective_in_backward(world: World) -> None:
    """Stop overlapping this step's gradient reduction with backward passes, which may call a collective."""
    loop = world.loop
    if loop is None or world.imitated is not None or loop.is_catching_up or not loop.engine.computes_alone:
        return
    if loop.status.is_computing and loop.status.open_batch is not None:
        loop.gradients.open().discard_overlapped()


def _check_gathered_gradients(world: World) -> None:
    """Raise NotElastic if the ranks of a model-parallel group would get different gradients from a gather."""
    if (loop := world.loop) is not None and loop.assignment.partners > 1:
        reason = "has gradients, which excludes tensor and context parallelism"
        raise NotElastic("a collective", "all_gather", reason, "detach its tensor, or train without those")


def _refuse_messages() -> NoReturn:
    reason = "can't be repeated for a rank that has failed"
    raise NotElastic("torch.distributed", "send or recv", reason, "use a collective, which all ranks call")


def _reduced(operation: str, parts: Tensors, opts: Any) -> torch.Tensor:
    return reduced(f"dist.{operation}", parts, reduction_of(getattr(opts, "reduceOp", opts)))


def _detached(tensors: Tensors) -> list[torch.Tensor]:
    return [tensor.detach() for tensor in tensors]


def _filled(outputs: Tensors, parts: Tensors) -> dist.Work:
    """Copy the parts of a result into the caller's tensors, and return the completed work."""
    for output, part in zip(outputs, parts, strict=True):
        # As with torch's own backends, autograd doesn't learn that a tensor of its graph has changed.
        with torch.inference_mode(output.is_inference()):
            output.data.copy_(with_rows_of(output, part.detach()).reshape(output.shape))
    return completed_work([*outputs])
