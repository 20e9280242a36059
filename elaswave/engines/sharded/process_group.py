"""torch's default process group on the links of a job."""

import pickle
import threading
import weakref
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from elaswave.base.device import fetch_all
from elaswave.engines.sharded.grid import ALL, ALONG
from elaswave.engines.sharded.torch_fsdp import in_backward, name_of
from elaswave.errors import ConfigError, PeerLost
from elaswave.links.group import Group
from elaswave.links.process_group import OPERATIONS, AnyDeviceProcessGroup, completed_work

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

NOTHING = pickle.dumps(None)


class Alone:
    """Takes the place of a group while the others can't answer: all members seem to have what this one has.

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
        if x.dtype is torch.uint8:
            x.view(-1).copy_(
                torch.frombuffer(bytearray(NOTHING), dtype=torch.uint8).repeat(len(x.view(-1)))[: x.numel()]
            )
        else:
            x.fill_(len(NOTHING))  # perhaps the size of an object

    def all_reduce(self, x: torch.Tensor) -> None:
        """The sum is worthless in any case."""

    def send(self, x: torch.Tensor, dst: int, tag: int = 0) -> None:
        """Nobody waits for it."""

    def barrier(self) -> None:
        """Nobody waits."""


class JobGroup(AnyDeviceProcessGroup):
    """All members with the state, as torch sees them, or those along some `axes` of their `Grid`.

    Within a step, operations never fail: if a member is lost, they return at once with worthless values, see `Alone`.
    """

    def __init__(self, engine: "ShardedEngine", rank: int, size: int, axes: str | None = ALL) -> None:
        dist.ProcessGroup.__init__(self, rank, size)  # type: ignore[call-arg]  # the stubs lack this constructor
        self._weak_engine = weakref.ref(engine)  # torch's caches keep groups for good, and an engine keeps its model
        self._alone = Alone(rank, size)
        self._thread = threading.get_ident()
        self._axes = axes

    @property
    def _engine(self) -> "ShardedEngine":
        if (engine := self._weak_engine()) is None:
            raise ConfigError("a sharded tensor", "torch.distributed", "needs the workers of a job that has ended")
        return engine

    @property
    def group(self) -> "Group | Alone":  # pyrefly: ignore [bad-override]
        return self._engine.group_along(self._axes) if self._engine.is_live and self._axes is not None else self._alone

    def new_group(self, ranks: list[int], group_desc: str | None = None, **_: Any) -> "JobGroup | None":
        """torch calls this for a group of some members, such as those of a mesh's dimension."""
        if self.getRank() not in ranks:
            return None
        grid = self._engine.grid
        rank = self.getRank()
        axes = next(
            (axes for axes in ("", *ALONG) if grid.size > rank and grid.ranks_along(axes, rank) == tuple(ranks)), None
        )
        return JobGroup(self._engine, ranks.index(rank), len(ranks), axes)

    def getGroupName(self) -> str:
        return name_of(self)

    def getRank(self) -> int:
        return self._alone.rank

    def getSize(self) -> int:
        return self._alone.size

    rank = getRank
    size = getSize

    # pyrefly: ignore [bad-override]
    def allgather_into_tensor_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        """DTensor gathers by this one."""
        for output, part in zip(outputs, inputs, strict=True):
            self._allgather_base(output, part)
        return completed_work(list(outputs))

    # pyrefly: ignore [bad-override]
    def reduce_scatter_tensor_coalesced(self, outputs: Any, inputs: Any, opts: Any = None) -> dist.Work:
        for output, whole in zip(outputs, inputs, strict=True):
            self._reduce_scatter_base(output, whole, opts)
        return completed_work(list(outputs))

    def read(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        return self._engine.member.mesh.read(tensors) if self._engine.is_live else fetch_all(tensors)

    def check(self, operation: str) -> None:
        if self._thread != threading.get_ident() and not in_backward():
            why = "is used by another thread than the one that has joined the job; call it from that one"
            raise ConfigError("torch.distributed", operation, why)
        if not self._engine.has_begun and self._engine.wants_only_shapes:
            return
        if not self._engine.has_begun and operation != "barrier":
            why = (
                "communicates before job.steps, where a worker that joins later has no others; do the same on every "
                "worker instead, such as loading the checkpoint"
            )
            raise ConfigError("torch.distributed", operation, why)
        if operation != "barrier":
            self._engine.check_not_ended(f"torch.distributed.{operation}")
        if self._engine.loop.replay.is_on:
            return  # nobody hears it, and the others have passed these checks with their own meshes
        if self._engine.loop.is_computing and self._axes not in ("", "partners"):
            why = (
                "communicates in the loop over the step's batches, where the result would depend on the number of "
                "workers. Move it after that loop; use step.weigh(tokens) to divide by the tokens of all batches, and "
                "step.log for sums and means of numbers"
            )
            raise ConfigError("torch.distributed", operation, why)
        if self._engine.loop.has_asked_for_main and not self._engine.loop.is_computing:
            self._engine.ahead.must_wait = True  # it may pass on what only the main worker has
        self._engine.ahead.must_wait |= self._engine.whole_tensors.writes
        if self._axes is None:
            why = "is used with a group that isn't one of a device mesh: take one of init_device_mesh"
            raise ConfigError("torch.distributed", operation, why)


def _surviving_operation(name: str) -> Callable[..., dist.Work]:
    through_host = getattr(AnyDeviceProcessGroup, name)

    def method(self: JobGroup, *args: Any, **options: Any) -> dist.Work:
        self.check(name.strip("_"))
        try:
            return through_host(self, *args, **options)
        except PeerLost:
            self._engine.note_loss()
            if self._engine.whole_tensors.writes:
                raise
            return through_host(self, *args, **options)

    return method


for _name in OPERATIONS:
    setattr(JobGroup, _name, _surviving_operation(_name))
