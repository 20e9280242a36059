"""Watches the processes that the launcher has started, until they connect. They send no heartbeats yet."""

from collections.abc import Callable
from dataclasses import dataclass, field

from elaswave.control.detector import Evidence, Timeouts
from elaswave.control.node.actions import Kill, WorkerAction
from elaswave.control.primary.actions import RecordEvent
from elaswave.run.event_fields import Death


@dataclass(slots=True)
class _Process:
    pid: int
    since: float
    running_at: float
    killed: bool = False


@dataclass(slots=True)
class StartingProcesses:
    """The processes of one node that have not connected yet."""

    _processes: dict[str, _Process] = field(default_factory=dict)  # by worker id

    @property
    def num_alive(self) -> int:
        return sum(not process.killed for process in self._processes.values())

    def add(self, now: float, worker_id: str, pid: int) -> None:
        self._processes[worker_id] = _Process(pid, since=now, running_at=now)

    def forget(self, worker_id: str) -> None:
        self._processes.pop(worker_id, None)

    def resumed(self, now: float) -> None:
        """Restart the time for which processes may be stopped, after this node was suspended."""
        for process in self._processes.values():
            process.running_at = now

    def check(self, now: float, timeouts: Timeouts, is_stopped: Callable[[int], bool]) -> list[WorkerAction]:
        """Return the actions that kill the processes that stay stopped, or exceed the start timeout.

        Others may be silent, as they may import for minutes.
        """
        actions = list[WorkerAction]()
        for worker_id, process in self._processes.items():
            if not is_stopped(process.pid):
                process.running_at = now
            is_late = now - process.since >= timeouts.start_timeout_s
            if not process.killed and (is_late or now - process.running_at >= timeouts.suspicion_s):
                process.killed = True
                why = str(Evidence.NEVER_JOINED if is_late else Evidence.STOPPED)
                death = RecordEvent(Death, worker_id=worker_id, rank=-1, pid=process.pid, evidence=why)
                actions += [Kill(process.pid), death]
        return actions
