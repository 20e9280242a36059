"""Carries out the actions of a fault schedule that happen outside the workers: starts, leaves, and ends of pauses."""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any

from elaswave.base.clock import Deadline
from elaswave.errors import BenchError
from elaswave.faults import kinds
from elaswave.faults.coordination import release
from elaswave.faults.scenario import What
from elaswave.lab.bench.fault_injection.schedules import FaultSchedule
from elaswave.lab.bench.harness.local_job import LocalJob
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind, Phase

POLL_S = 0.02


class ScheduleRunner:
    """Drives a job through a fault schedule: starts workers, tells nodes to leave, and only then releases held ones.

    `counts`: the number of events of each kind: "faults", which are "kills" and "hangs", and how many of them
    "in_recovery"; "leaves"; "joins", without replacements; "swaps", where a standby took a victim's place; "unplanned"
    ends of workers. `counts_by_point`: the number of faults at each point, such as "kill at forward".
    """

    def __init__(self, job: LocalJob, schedule: FaultSchedule) -> None:
        """Prepare to drive a job that has not started yet, with the schedule's starts, leaves and holds all pending."""
        self._job = job
        self._num_standbys = schedule.standbys
        self._ready_standbys = set[int]()  # pids, also of those that have a rank by now
        self._starts = list(schedule.starts)
        self._leaves = list(schedule.leaves)
        # The step of each hold, by its fault number. It pauses workers until the starts and leaves due have happened.
        self._holds = {
            number: fault.step for number, fault in enumerate(schedule.faults) if isinstance(fault, kinds.Hold)
        }
        self._event_reader = Follower(job.folder)
        self._step = 0
        self._victims: dict[int, int] = {}  # by pid, the step of its fault
        self._steps_with_failures = set[int]()
        self._committed = set[int]()  # pids that have committed a step
        self._started_later = set[int]()  # pids of replacements and of workers that have joined
        self._ranks: dict[int, int] = {}  # by pid
        self._free_local_ranks: dict[int, int] = {}  # by the rank of a lost worker
        self._to_replace: dict[int, int] = {}  # by rank, the step in which it is to be lost
        self.counts = Counter[str]()
        self.counts_by_point = Counter[str]()

    def run(self, timeout_s: float) -> None:
        """Start the job, and carry out the schedule until the job ends. Raises BenchError on a timeout or an error."""
        deadline = Deadline(timeout_s)
        self._job.start()
        while self._job.running:
            if deadline.passed():
                self._job.show_stacks()
                raise BenchError(f"not done in {timeout_s:g} s, the last step is {self._step}")
            self._observe(self._event_reader.poll())
            ended = self._job.ended(POLL_S)
            while ended is not None:
                self._observe(self._event_reader.poll())
                self._on_worker_end(*ended)
                ended = self._job.ended(0.0)
            self._run_due_actions()

    def _observe(self, events: Iterable[Mapping[str, Any]]) -> None:
        """Update the last step, the workers' ranks, the ready standbys and the fault counts from the job's events."""
        for event in events:
            kind = event.get("kind")
            if kind == Kind.STEP_COMMITTED:
                self._step = max(self._step, int(event["step"]))
                self._committed.add(int(event["pid"]))
            elif kind == Kind.JOINED:
                self._ranks[int(event["pid"])] = int(event["rank"])
            elif kind == Kind.SPARE:
                self._ready_standbys.add(int(event["pid"]))
            elif kind == Kind.FAULT and event["what"] != What.HOLD:
                self._victims[int(event["target_pid"])] = int(event["step"])
                count_name = "kills" if event["what"] == What.KILL else "hangs"
                self.counts.update({"faults": 1, count_name: 1, "in_recovery": int(event["phase"] in list(Phase))})
                self.counts_by_point[f"{event['what']} at {event['phase']}"] += 1
            elif kind == Kind.LEFT and event.get("reason") == "asked to leave":
                self.counts["leaves"] += 1

    def _on_worker_end(self, pid: int, local_rank: int, status: int) -> None:
        """Handle a worker's end: swap in a standby, restart it, or free its local rank for a scheduled start.

        Raises BenchError if the worker ended with an error.
        """
        if status == 0 or self._job.service.finished:
            return
        if status > 0 and status != EXIT_FENCED:
            raise BenchError(f"worker {pid} ended with status {status}")
        was_injected = pid in self._victims
        self.counts["unplanned"] += not was_injected
        was_still_joining = pid in self._started_later and pid not in self._committed
        if was_injected:
            self._steps_with_failures.add(self._victims[pid])
        if pid in self._job.standbys:  # it has replaced a worker and failed, before its predecessor's end was seen
            self._job.standbys.remove(pid)
        elif self._num_standbys and (standby := self._job.standby_for(local_rank)) is not None:
            self._started_later.add(standby)
            self.counts["swaps"] += 1
        elif was_still_joining or not was_injected:
            self._started_later.add(self._job.spawn(local_rank))
        else:
            self._free_local_ranks[self._ranks[pid]] = local_rank

    def _run_due_actions(self) -> None:
        """Refill the standbys, carry out the starts and leaves that are due, and release holds once all have joined.

        A hold is a scheduled pause of the workers, so that the members are known when the next fault is injected.
        """
        view = self._job.service.view
        if len(self._job.standbys) < self._num_standbys and not (view and view.finished):
            self._job.add_standby()
        if view is None or view.finished:
            return
        for start in list(self._starts):
            has_failed = start.after_loss and start.step in self._steps_with_failures
            # A start is due once the step before it is committed; one after a failure waits for that failure or for its
            # step's commit.
            if self._step >= start.step - (not start.after_loss) or has_failed:
                self._starts.remove(start)
                self._to_replace |= dict.fromkeys(start.ranks, start.step)
                self._started_later |= {self._job.add_node() for _ in range(start.newcomers)}
                self.counts["joins"] += start.newcomers
        for rank, step in list(self._to_replace.items()):
            if rank in self._free_local_ranks:
                self._started_later.add(self._job.spawn(self._free_local_ranks.pop(rank)))
                del self._to_replace[rank]
            elif self._step > step:  # the failure has not happened in its step
                del self._to_replace[rank]
        for leave in [leave for leave in self._leaves if self._step >= leave.step - 1]:
            self._leaves.remove(leave)
            for pid in [member.pid for member in view.members if member.rank == leave.rank]:
                self._job.leave(pid)
        if self._job.all_have_joined and self._job.standbys <= self._ready_standbys:
            # Release the holds up to the running step, but none at or after a pending start or leave.
            next_action_step = min((item.step for item in (*self._starts, *self._leaves)), default=self._step + 2)
            for number in [n for n, step in self._holds.items() if step <= self._step + 1 and step < next_action_step]:
                del self._holds[number]
                release(self._job.folder, number)
