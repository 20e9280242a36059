"""Injects faults of processes, network and disk from outside the job, while it follows the events of the run."""

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from random import Random

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.log import log
from elaswave.faults.coordination import choose_victims, claim, ranks_hit, request_faults
from elaswave.faults.fault import KINDS, Fault, Process, Undo, Victim
from elaswave.faults.scenario import Scenario
from elaswave.reports.state import RunState
from elaswave.run import event_fields
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind, Recorder
lazy from elaswave.launch.unedited.gates import close_gate  # the workers of a config import this module

NEEDS_ELASTIC_JOB = "needs an elastic job, and all processes of this script restart after a failure"


def describe_miss(fault: Fault, number: int, hit_ranks: Collection[int]) -> str | None:
    """Return a sentence that says that a fault has not come, or not to all the workers that it names; else None."""
    names_workers = fault.random is None and fault.victim_kind is Victim.WORKER
    missed_ranks = [rank for rank in fault.ranks if rank not in hit_ranks] if names_workers else []
    if hit_ranks and not missed_ranks:
        return None
    whom = f" to rank {', '.join(map(str, missed_ranks))}" if missed_ranks else ""
    phase = fault.phase or fault.default_phase
    moment = f"phase {phase} of step {fault.step}" if phase else f"step {fault.step}"
    if fault.is_scheduled_externally:
        moment = f"its time, from step {fault.step} on"
    return f"fault.{number} ({fault.what}) never came{whom}: no such victim reached {moment}"


@dataclass(slots=True)
class ScheduledFault:
    """A fault and when it is due: at a step, after an event, or repeatedly at random."""

    name: str  # unique in the run
    fault: Fault
    random: Random
    times_injected: int = 0  # how often it has happened
    num_events_before: int | None = None  # number of events of the kind that it waits for, at the first check
    at_s: float | None = None  # when it is due next; None: not known yet
    at_step: float | None = None  # the same as a step

    def is_due(self, run: RunState, now: float) -> bool:
        """Return whether the fault is due at `now`. This also fixes its time, once its step or event has come."""
        fault = self.fault
        # A restarted script has not trained yet, and will go back to a checkpoint.
        if run.script is not None and not run.script.has_stepped and run.step:
            return False
        if run.step < fault.step - 1:  # `run.step` is the last committed one
            return False
        if fault.is_repeated:
            if self.at_s is None or self.at_step is None:
                self._draw_next_time(run, now)
            return now >= (self.at_s or 0.0) and run.step >= (self.at_step or 0.0)
        if fault.after is not None:
            num_events = run.event_counts[str(fault.after)]
            self.num_events_before = num_events if self.num_events_before is None else self.num_events_before
            ready = num_events >= self.num_events_before + fault.nth
        else:
            ready = fault.spare_by is None or run.num_spares > 0 or run.step >= fault.spare_by - 1
        if self.at_s is None and ready:
            self.at_s = now + fault.delay_s
        return self.at_s is not None and now >= self.at_s

    def _draw_next_time(self, run: RunState, now: float) -> None:
        """Choose the next time: intervals of a Poisson process are exponentially distributed."""
        interval = self.random.expovariate(1.0)
        self.at_s = (self.at_s or now) + interval * (self.fault.every_s or 0.0)
        self.at_step = (self.at_step or run.step) + interval * (self.fault.every_steps or 0.0)

    def count_injection(self, run: RunState, now: float) -> bool:
        """Record that the fault has happened, and return whether that was the last time."""
        self.times_injected += 1
        if not self.fault.is_repeated:
            return True
        self._draw_next_time(run, now)
        return self.is_exhausted(run)

    def is_exhausted(self, run: RunState) -> bool:
        """Return whether a repeated fault has reached its last step, or its number of repetitions."""
        is_past_last_step = self.fault.until is not None and run.step >= self.fault.until
        return self.fault.is_repeated and (is_past_last_step or self.times_injected == self.fault.times)


@dataclass(slots=True, kw_only=True)
class _ActiveFault:
    at_s: float
    undo: Undo
    fault: Fault
    hit_pids: Mapping[int | None, int | None]  # by rank; None for both if it hits the whole job


@dataclass(slots=True)
class ExternalInjector:
    """Injects the faults of a scenario that come from outside, and hands those to workers that wait for an event."""

    scenario: Scenario
    run_folder: Path  # where claims are kept, so that a fault happens once
    recorder: Recorder  # receives the FAULT event before the fault happens
    name: str = ""  # distinguishes this scenario from others of the same run
    clock: Clock = SYSTEM
    run: RunState = field(default_factory=RunState)  # its state so far
    _schedule: list[ScheduledFault] = field(default_factory=list)
    _active: list[_ActiveFault] = field(default_factory=list)
    _gates: dict[str, Path] = field(default_factory=dict)  # by fault, in case the script keeps its processes
    _is_for_unedited_script: bool = False

    def __post_init__(self) -> None:
        """Schedule the faults that are injected or timed from outside, and create gate files for fixed steps.

        An unedited script waits at such a gate until the fault has come, so that it can't run past the fault's step.
        """
        for number, fault in enumerate(self.scenario.fault):
            name = f"{self.name}{number}"
            if fault.is_scheduled_externally or not fault.is_self_injected:
                self._add_to_schedule(name, fault)
            if (
                external_fault := fault.for_unedited_script()
            ) is not None and external_fault.awaited_in_step is not None:
                self._gates[name] = close_gate(self.run_folder, external_fault.awaited_in_step, name)

    def _add_to_schedule(self, name: str, fault: Fault) -> None:
        """Schedule a fault, with its own random generator for the times at which it repeats."""
        self._schedule.append(ScheduledFault(name, fault, Random(f"{fault.seed} {name} when")))

    def _adapt_to_unedited_script(self) -> None:
        """Schedule the faults from outside, as the workers of an unedited script inject nothing into themselves.

        A fault that can't come from outside gets a warning.
        """
        self._is_for_unedited_script = True
        self._schedule = [scheduled for scheduled in self._schedule if not scheduled.fault.is_self_injected]
        for number, fault in enumerate(self.scenario.fault):
            if (external_fault := fault.for_unedited_script()) is None:
                log.warning(f"fault.{number} ({fault.what}) will not come: it {NEEDS_ELASTIC_JOB}")
            elif fault.is_self_injected:
                self._add_to_schedule(f"{self.name}{number}", external_fault)

    def _open_gate(self, name: str) -> None:
        """Remove the gate file that holds an unedited script's workers in a step until this fault has come."""
        if (gate := self._gates.pop(name, None)) is not None:
            with contextlib.suppress(OSError):
                gate.unlink()

    @property
    def done(self) -> bool:
        return not self._schedule and not self._active

    def observe(self, events: Iterable[RawEvent]) -> None:
        """Read new events of the run, and do what is due; call it a few times per second, with or without events."""
        now = self.clock.monotonic()
        for event in events:
            self.run.observe(event)
            self._undo_later(event, now)
        if self.run.script is not None and not self._is_for_unedited_script:
            self._adapt_to_unedited_script()
        for scheduled in list(self._schedule):
            if scheduled.is_exhausted(self.run) or (scheduled.is_due(self.run, now) and self._inject(scheduled, now)):
                self._schedule.remove(scheduled)
                self._open_gate(scheduled.name)
        for active in [active for active in self._active if now >= active.at_s]:
            self._undo(active)

    def missed_faults(self) -> list[str]:
        """Return a sentence for each fault that has not come so far, neither from outside nor within a worker."""
        misses = (
            describe_miss(fault, number, ranks_hit(self.run_folder, f"{self.name}{number}"))
            for number, fault in enumerate(self.scenario.fault)
        )
        return [miss for miss in misses if miss is not None]

    def close(self) -> None:
        """Drop the faults that are still to come, open all gates, and undo the faults that still last."""
        self._schedule.clear()
        for name in list(self._gates):
            self._open_gate(name)
        for active in list(self._active):
            self._undo(active)

    def _undo(self, active: _ActiveFault) -> None:
        """End a fault that lasts, such as a network cut, and record a `heal` event for each of its victims."""
        self._active.remove(active)
        active.undo()
        more = {"what": active.fault.what, **active.fault.extra_fields()}
        step = self.run.step + 1
        for rank, pid in active.hit_pids.items():
            self.recorder.emit(
                event_fields.FaultInjected, what="heal", target_rank=rank, target_pid=pid, step=step, more=more
            )

    def _undo_later(self, event: RawEvent, now: float) -> None:
        """Schedule the end of a fault that a worker has done to itself and can't undo, if the event tells of one.

        For example, a worker that has stopped itself needs SIGCONT from outside.
        """
        if event.get("kind") != Kind.FAULT or not event.get("phase") or event["what"] not in KINDS:
            return
        kind = KINDS[event["what"]]
        more = event.get("more") or {}
        fault = kind(**{key: more[key] for key in kind.own_keys() if key in more})
        undo = fault.undo_for([Process(event["target_pid"])])
        if undo is not None and fault.lasts_s is not None:
            hit_pids = {event.get("target_rank"): event["target_pid"]}
            self._active.append(_ActiveFault(at_s=now + fault.lasts_s, undo=undo, fault=fault, hit_pids=hit_pids))

    def _inject(self, scheduled: ScheduledFault, now: float) -> bool:
        """Inject a fault, if its victims are there; returns whether that was the last time."""
        fault = scheduled.fault
        name = f"{scheduled.name}.{scheduled.times_injected}" if fault.is_repeated else scheduled.name
        ranks = self._victims(fault, name)
        if ranks is None:
            return False
        if fault.is_self_injected:
            self._request_self_injection(fault, name, ranks)
        else:
            for claiming_rank, hit_ranks, victims in self._targets(fault, ranks):
                if claim(self.run_folder, name, claiming_rank):
                    pids = {rank: None if rank is None else self.run.rank_states[rank].pid for rank in hit_ranks}
                    for rank, pid in pids.items():
                        fault.record(self.recorder, name, self.run.step + 1, rank, pid)
                    undo = fault.from_outside(self.run_folder, victims)
                    if fault.lasts_s is not None:
                        at_s = now + fault.lasts_s
                        self._active.append(_ActiveFault(at_s=at_s, undo=undo, fault=fault, hit_pids=pids))
        return scheduled.count_injection(self.run, now)

    def _victims(self, fault: Fault, name: str) -> tuple[int, ...] | None:
        """Return the ranks of a fault's victims, or None as long as they are not all there."""
        if not fault.has_victims:
            return ()
        if fault.victim is Victim.COORDINATOR:
            return (
                tuple(self._ranks_on(self.run.primary_node_id)) if self.run.primary_node_id in self.run.agents else None
            )
        ranks = choose_victims(fault, self.run.members, name)
        num_victims = len(fault.ranks) if fault.random is None else fault.random
        return ranks if ranks and len(ranks) >= num_victims else None

    def _request_self_injection(self, fault: Fault, name: str, ranks: tuple[int, ...]) -> None:
        """Ask the workers at `ranks`, by a file in the run folder, to inject a fault into themselves."""
        due_now = {"ranks": ranks, "step": self.run.step + 1, "nth": 1 if fault.after else fault.nth}
        cleared = ("stage", "group", "node", "holder", "random", "after", "every_s", "every_steps", "times", "until")
        request = fault.model_copy(update=due_now | dict.fromkeys(cleared) | {"delay_s": 0.0})
        request_faults(self.run_folder, name, Scenario(fault=(request,)))

    def _targets(
        self, fault: Fault, ranks: tuple[int, ...]
    ) -> Iterator[tuple[int, Sequence[int | None], Sequence[Process]]]:
        """Yield each target that a fault hits separately: a worker, the agent of a node, or the whole job.

        A target comes as the rank under which it is claimed, so that it is hit only once; all ranks that are hit; and
        its processes.
        """
        rank_states = self.run.rank_states
        if not fault.has_victims:
            yield -1, [None], []  # the whole job
        elif fault.victim_kind is Victim.WORKER:
            yield from (
                (rank, [rank], [Process(rank_states[rank].pid or 0, rank_states[rank].started_ticks)]) for rank in ranks
            )
        else:
            rank_by_node = {
                rank_states[rank].node_id: rank for rank in reversed(ranks)
            }  # the lowest victim of each node
            if fault.victim_kind is Victim.COORDINATOR:
                rank_by_node = {self.run.primary_node_id: min(ranks, default=-1)}
            for node_id, rank in rank_by_node.items():
                if agent := self.run.agents.get(node_id):
                    yield rank, self._ranks_on(node_id), [Process(agent.pid, agent.started_ticks)]

    def _ranks_on(self, node_id: str) -> list[int]:
        return [member.rank for member in self.run.members if member.node_id == node_id]
