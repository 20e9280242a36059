"""A simulated worker's side of the control plane: what `Agent` offers, on messages of virtual time."""

from typing import TYPE_CHECKING, Any

from support.simulation.requests import WaitControl

from elaswave.control.protocol.messages import Depart, Fate, Join, Suspect
from elaswave.launch.worker.node_client import NodeClientCore

if TYPE_CHECKING:
    from support.simulation.worker import SimWorker

    from elaswave.base.clock import Deadline
    from elaswave.base.topology import View


class SimAgent:
    """One worker's connection to its node.

    Attributes:
        core: what the node has said, as the production code understands it.
        on_view: called with every new view.
    """

    was_signalled = False

    def __init__(self, worker: SimWorker) -> None:
        self._worker, self.core = worker, NodeClientCore(worker.worker_id)
        self.core.on_view = self._on_view
        self.on_view: Any = None

    def _on_view(self, view: View) -> None:
        self._worker.world.checker.received(self._worker, view)
        self.on_view(view)

    def __getattr__(self, name: str) -> Any:
        return getattr(self.core, name)

    @property
    def newest_view(self) -> View:
        """As `Agent.newest_view`."""
        assert self.core.view is not None
        return self.core.view

    def is_interrupted_since(self, epoch: int) -> bool:
        """Only the guard of a device's collectives asks, from its own thread; simulated workers have none."""
        return False

    def fileno(self) -> None:
        """The node is heard in every wait, see `SimWorker`."""

    def join(self, *, deadline: Deadline, is_outdated: object, **offer: Any) -> View:
        """As `Agent.join`."""
        self._worker.say(Join(**offer))
        if self._worker.spare:
            self._worker.wait(WaitControl(lambda: self.core.local_rank is not None, "be needed", None))
        self._worker.wait(
            WaitControl(lambda: self.core.view is not None, "a view with this worker in it", deadline.timeout_s)
        )
        return self.newest_view

    def wait_view(self, newer_than: int, deadline: Deadline) -> View:
        """As `Agent.wait_view`."""
        self._worker.wait(WaitControl(lambda: self.newest_view.epoch > newer_than, "a newer view", deadline.left_s()))
        return self.newest_view

    def report_progress(self, step: int, stage: str, patience_s: float = 0.0) -> None:
        """The step rides on heartbeats; nobody hangs here but whole processes."""

    def report_holders(self, worker_ids: tuple[str, ...], failures_max: int) -> None:
        """Not passed on: a process that is stopped here is to be ended."""

    def suspect(self, peer: str) -> None:
        """The link to another worker broke."""
        self._worker.say(Suspect(worker_id=peer, why="link broke"))

    def depart(self, *, replace: bool = False) -> None:
        """As `Agent.depart`."""
        self._worker.say(Depart(replace=replace))

    def finish(self) -> None:
        """As `Agent.finish`."""
        self._worker.say(Depart(fate=Fate.FINISHED))
