"""torch's default process group on the transports of a job."""

import pickle
import threading
import weakref
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
import torch.distributed as dist

from elaswave.communicator.process_group import OPERATIONS, ElasticProcessGroup, completed_work
from elaswave.communicator.spans import Messages
from elaswave.engines.sharded.collectives.backend_group import BackendGroup
from elaswave.engines.sharded.collectives.side_stream import PostedMessages, run_in_side_stream
from elaswave.engines.sharded.fsdp.default_group import in_backward, name_of_group
from elaswave.engines.sharded.grid import ALL
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.errors import NotElastic, PeerLost

PICKLED_NONE = pickle.dumps(None)


class FakeGroup:
    """Stands in for a group while its other workers can't answer: all ranks seem to have this worker's data.

    Objects that another one would have sent are None.
    """

    def __init__(self, rank: int, size: int) -> None:
        self.rank = rank
        self.size = size

    def all_gather(self, x: torch.Tensor, out: torch.Tensor) -> None:
        out.view(self.size, -1).copy_(x.reshape(1, -1).clone())

    def reduce_scatter(self, x: torch.Tensor, out: torch.Tensor) -> None:
        out.view(-1).copy_(x.reshape(self.size, -1)[self.rank])

    def broadcast(self, x: torch.Tensor, src: int) -> None:
        if src != self.rank:
            self.recv(x, src)

    def recv(self, x: torch.Tensor, src: int, tag: int = 0) -> None:
        """Fill a tensor with made-up data from which torch's object collectives unpickle None."""
        if x.dtype is torch.uint8:
            x.view(-1).copy_(
                torch.frombuffer(bytearray(PICKLED_NONE), dtype=torch.uint8).repeat(len(x.view(-1)))[: x.numel()]
            )
        else:
            x.fill_(len(PICKLED_NONE))  # torch sends an object's size before its bytes

    def shift(self, sends: Messages, receives: Messages) -> None:
        """Fill each receive with what was sent to the same rank if the sizes match, and otherwise with zeros.

        So a worker's counts of tokens fit the tokens that it gets.
        """
        sent = dict(sends)
        for rank, target in receives:
            if rank in sent and sent[rank].numel() == target.numel():
                target.view(-1).copy_(sent[rank].view(-1))
            else:
                target.zero_()

    def all_reduce(self, x: torch.Tensor) -> None:
        """Leave the tensor as it is: the sum is invalid in any case."""

    def send(self, x: torch.Tensor, dst: int, tag: int = 0) -> None:
        """Send nothing, as no worker waits for the message."""

    def barrier(self) -> None:
        """Return at once, as no worker waits."""


class JobGroup(ElasticProcessGroup):
    """A torch process group of all workers with the state, or of those along some `axes` of their `Grid`.

    Within a step, operations never fail: if a worker fails, they return at once with invalid values, see `FakeGroup`.
    """

    def __init__(self, engine: ShardedTraining, rank: int, size: int, axes: str | None = ALL) -> None:
        """Create the process group of the ranks along `axes` of the grid; None stands for a group that is refused."""
        dist.ProcessGroup.__init__(self, rank, size)  # type: ignore[call-arg]  # the stubs lack this constructor
        self._weak_engine = weakref.ref(engine)  # torch's caches keep groups for good, and an engine keeps its model
        self._fake_group = FakeGroup(rank, size)  # answers in place of the other workers while they can't
        self._thread = threading.get_ident()
        self._axes = axes

    @property
    def _engine(self) -> ShardedTraining:
        """The engine of this group; raises NotElastic if its job has ended and it has been freed."""
        if (engine := self._weak_engine()) is None:
            reason = "needs the workers of a job that has ended"
            raise NotElastic("a sharded tensor", "torch.distributed", reason, "take its full_tensor() before that end")
        return engine

    @property
    def group(self) -> BackendGroup | FakeGroup:  # pyrefly: ignore [bad-override]
        """The transport for the next operation: the real workers, or `FakeGroup` if no other one can answer."""
        engine = self._engine
        if not (engine.can_communicate and self._axes and self._fake_group.size > 1):
            return self._fake_group
        return BackendGroup(engine, engine.collectives.group_along(self._axes))

    def new_group(self, ranks: list[int], group_desc: str | None = None, **_: Any) -> JobGroup | None:
        """Return a group of some workers, or None if this worker isn't among them.

        torch calls this, for example for a mesh's dimension.
        """
        if self.getRank() not in ranks:
            return None
        grid = self._engine.grid
        rank = self.getRank()
        axes = next(
            (
                axes
                for axes in ("", *grid.all_axes)
                if grid.size > rank and grid.ranks_along(axes, rank) == tuple(ranks)
            ),
            None,
        )
        return JobGroup(self._engine, ranks.index(rank), len(ranks), axes)

    def getGroupName(self) -> str:
        return name_of_group(self)

    def _get_backend(self, device: torch.device) -> Any:
        """Return this group as its own backend, which `batch_isend_irecv` asks whether it coalesces."""
        return self

    def getRank(self) -> int:
        return self._fake_group.rank

    def getSize(self) -> int:
        return self._fake_group.size

    rank = getRank
    size = getSize

    # pyrefly: ignore [bad-override]
    def all_gather_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        """Gather each input into its output, one after another. DTensor gathers through this method."""
        self.check("all_gather_single")
        return self.run(partial(_for_each, ElasticProcessGroup.all_gather_single), (outputs, inputs, opts))

    # pyrefly: ignore [bad-override]
    def reduce_scatter_single_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        self.check("reduce_scatter_single")
        return self.run(partial(_for_each, ElasticProcessGroup.reduce_scatter_single), (outputs, inputs, opts))

    def send(self, tensors: Any, dstRank: int, tag: int = 0) -> dist.Work:
        return self._post("send", tensors, dstRank, tag)

    def recv(self, tensors: Any, srcRank: int, tag: int = 0) -> dist.Work:
        return self._post("recv", tensors, srcRank, tag)

    def _post(self, name: str, tensors: Any, rank: int, tag: int) -> dist.Work:
        """Run a send or receive. Within a batch and a model-parallel group, defer it to batch it with the others.

        Posted messages are matched by their order, as NCCL does it.
        """
        self.check(name)
        engine = self._engine
        if not (
            engine.can_communicate and engine.rounds.all_batches and self._axes and self._axes in engine.grid.inner_axes
        ):
            return self.run(getattr(ElasticProcessGroup, name), (tensors, rank, tag))
        posted = engine.collectives.posted.get(self._axes)
        if posted is None or posted.work is not None:
            posted = engine.collectives.posted[self._axes] = PostedMessages(
                lambda *messages: self._run_despite_failure(_shift, messages)
            )
        for tensor in tensors:
            posted.add(rank, tensor, is_sent=name == "send")
        return posted

    def run(self, operation: Callable[..., dist.Work], arguments: tuple[Any, ...]) -> dist.Work:
        """Run an operation of `ElasticProcessGroup`, whose last argument may be torch's options.

        In a batch, an asynchronous operation on a device runs in a side stream.
        """
        engine = self._engine
        if not (engine.can_communicate and engine.rounds.all_batches):
            return self._run_despite_failure(operation, arguments)
        engine.collectives.launch_posted()
        tensor = _first_tensor(arguments)
        if tensor is None or tensor.is_cpu or not getattr(arguments[-1], "asyncOp", False):
            return self._run_despite_failure(operation, arguments)
        return run_in_side_stream(tensor.device, partial(self._run_despite_failure, operation, arguments), arguments)

    @torch.no_grad()
    def _run_despite_failure(self, operation: Callable[..., dist.Work], arguments: tuple[Any, ...]) -> dist.Work:
        """Run an operation; if a worker fails in it, note that, and run the operation again with `FakeGroup`.

        While the script writes a distributed checkpoint, PeerLost is raised instead.
        """
        try:
            return operation(self, *arguments)
        except PeerLost:
            self._engine.note_loss()
            if self._engine.unsharded_tensors.writes:
                raise
            return operation(self, *arguments)

    def _has_skipped_loop(self) -> bool:
        """Return whether the script is past a loop that it has skipped, as in a run that resumes without a replay.

        No other worker hears the collectives of the code there.
        """
        loop = self._engine.loop
        return loop.status.index >= 0 and loop.is_catching_up

    def check(self, operation: str) -> None:
        """Raise an error if the script may not call this `torch.distributed` operation at this place.

        Also make the step wait for its snapshot if the operation must not be repeated after a failure.
        """
        if self._thread != threading.get_ident() and not in_backward():
            reason = "is used by another thread than the one that has joined the job"
            raise NotElastic("torch.distributed", operation, reason, "call it from that one")
        if not self._engine.has_begun and (self._engine.collectives.wants_only_shapes or self._has_skipped_loop()):
            return
        if not self._engine.has_begun and operation != "barrier":
            reason = "communicates before job.steps, where a worker that joins later has no others"
            remedy = "do the same on every worker instead, such as loading the checkpoint"
            raise NotElastic("torch.distributed", operation, reason, remedy).or_for_frameworks(
                f"{operation} comes before the first batch of a prepared loader. If the script trains there, take its "
                "batches from a loader of setup_dataloaders() or prepare(); otherwise do the same on every worker"
            )
        if operation != "barrier":
            self._engine.collectives.check_not_ended(f"torch.distributed.{operation}")
        if self._engine.loop.replay.is_on:
            return  # a replay sends nothing, and the other workers have passed these checks already
        if self._engine.loop.status.is_computing and self._axes not in ("", *self._engine.grid.inner_axes):
            reason = (
                "communicates in the loop over the step's batches, where the result would depend on the number of "
                "workers"
            )
            remedy = (
                "Move it after that loop; use step.weigh(tokens) to divide by the tokens of all batches, and step.log "
                "for sums and means of numbers"
            )
            raise NotElastic("torch.distributed", operation, reason, remedy)
        if self._engine.loop.status.has_asked_for_main and not self._engine.loop.status.is_computing:
            self._engine.snapshot_overlap.must_wait = True  # it may send values that only the main worker has computed
        self._engine.snapshot_overlap.must_wait |= self._engine.unsharded_tensors.writes
        if self._axes is None:
            reason = "is used with a group that isn't one of a device mesh"
            raise NotElastic("torch.distributed", operation, reason, "take one of init_device_mesh")


def _for_each(operation: Callable[..., dist.Work], group: JobGroup, outputs: Any, inputs: Any, opts: Any) -> dist.Work:
    """Run a collective on each pair of output and input in turn, in place of its coalesced form."""
    for output, input_tensor in zip(outputs, inputs, strict=True):
        operation(group, output, input_tensor, opts)
    return completed_work(list(outputs))


def _shift(group: JobGroup, sends: Messages, receives: Messages) -> dist.Work:
    group.group.shift(sends, receives)
    return completed_work([])


def _first_tensor(value: Any) -> torch.Tensor | None:
    """Return the first tensor in nested lists and tuples, or None."""
    for item in value if isinstance(value, list | tuple) else ():
        if (tensor := item if isinstance(item, torch.Tensor) else _first_tensor(item)) is not None:
            return tensor
    return None


def _fault_tolerant_method(name: str) -> Callable[..., dist.Work]:
    """Return the `JobGroup` method for a collective, which checks its use and survives a worker's failure."""
    operation = getattr(ElasticProcessGroup, name)

    def method(self: JobGroup, *arguments: Any, **options: Any) -> dist.Work:
        self.check(name.strip("_"))
        return self.run(partial(operation, **options), arguments)

    return method


for _name in OPERATIONS:
    if _name not in vars(JobGroup):
        setattr(JobGroup, _name, _fault_tolerant_method(_name))
