"""Displays and reports begin here: `RunState` reduces the events of a run to its present state.

Any process of a job may die, so none of them keeps the job's statistics. Each appends its events to a file of its own,
and the readers merge these files by time. All displays and reports interpret the events with `RunState`, so they agree
on the run's step and status.

    events/*.jsonl in the run folder
       |
       |  `Follower` tails the files
       v
    `RunState.observe(event)` updates the step, the loss and the ranks, and may return a line for the user
       |
       +-- `LiveRun` adds each recovery as it completes
       |      +-- `console`, `top_screen`      the terminal
       |      +-- `live_server`                `live_page`, /status.json, and /metrics from `prometheus`
       |
       +-- `History` also keeps the events, as typed values
              +-- `mttr`          the time from each fault to the next commit, by phase
              +-- `throughput`    the rate of each period between two changes
              +-- `steps`         which samples were trained, lost or counted twice
                     |
                     v
                  `summary`       report.json; `page` makes report.html from the same results

For example, `_on_death` turns the event `{"kind": "death", "rank": 2, "evidence": "SIGKILL", ...}` into the line
`rank 2 died: SIGKILL`. To show a new kind of event, add a method `_on_KIND`.

Read next: `live_run` for the displays; `write_report` in `runs`, then `history` and `summary`, for the report.
`run/event_fields.py` describes the events. The external fault injector reads this state, too.
"""

import re
from collections import Counter, deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from statistics import median

from elaswave.base.degrees import NO_GROUPS, Degrees
from elaswave.base.formatting import counted, time_left
from elaswave.config import ENDLESS
from elaswave.reports.held_out import held_out_line
from elaswave.reports.ranks import Agent, RankState, degrees_in
from elaswave.reports.rate_meter import USUAL_STEPS, RateMeter, StepRecord, downsample
from elaswave.reports.script_run import ScriptRun
from elaswave.reports.slowdowns import InjectedSlowdowns, Slowdown
from elaswave.reports.status import Line, RunStatus, Tone
from elaswave.run.event_fields import FaultInjected, HeldOut, Replanned, Waiting, message_line
from elaswave.run.event_reading import RawEvent, as_mapping, is_time, read
from elaswave.run.events import BY_SCRIPT, GOES_BACK, PHASES, Kind, Severity, severity_of
from elaswave.run.script_events import ScriptEnd, ScriptResumed, ScriptStarted, ScriptStep, ScriptStopped

LEFT_AT_THE_END = frozenset(("finished", BY_SCRIPT))  # reasons of workers that leave a finished job
STOPPED_BY_SIGNAL = 128  # higher exit statuses mean that a signal stopped the job
LINES_MAX = 50  # limit of kept messages
POINTS_MAX = 4000  # limit of points per curve; above it the curve is reduced to half, without losing its peaks
ERRORS_MAX = 32  # number of last errors that are not repeated
STEP_LINE_INTERVAL_S = 1.0  # minimum time between two lines about steps, by the events' timestamps
_ERROR_CLASS_PREFIX = re.compile(r"^[A-Z]\w*: ")


_STATUS_AT_END: dict[str, RunStatus] = {
    ScriptEnd.FINISHED: RunStatus.FINISHED,
    ScriptEnd.FAILED: RunStatus.FAILED,
    ScriptEnd.SIGNAL: RunStatus.STOPPED,
}


@dataclass(slots=True, kw_only=True)
class RunState:
    """What is known of a run, as of its newest event; inside a worker, from the worker's own events."""

    degrees: Degrees = NO_GROUPS
    total_steps: int = 0  # of the whole run, 0 when unknown; of a script with several loops, up to this one's end
    loop: int = 0  # number of the script's loop; 0 while that may be the whole training
    num_workers: int = 0
    rate_meter: RateMeter = field(default_factory=RateMeter)
    started_t: float = 0.0  # time of the first event; 0 before it
    newest_event_t: float = 0.0  # time of the newest event
    step: int = 0  # newest committed step
    loss: float | None = None
    epoch: int = 0  # of the newest view; also the next two. Views of workers that leave after the last step don't count
    ranks: tuple[int, ...] = ()
    paused: bool = False
    rank_states: dict[int, RankState] = field(default_factory=dict)  # by rank, all ranks that ever had a worker
    agents: dict[str, Agent] = field(default_factory=dict)  # by node id
    primary_node_id: str = ""  # the primary's node, which has published the newest view
    slowdowns: tuple[Slowdown, ...] = ()  # of the newest step, by injected faults
    lost_servers: set[str] = field(default_factory=set)  # URLs of generation servers
    awaits_server: bool = False  # all of them are lost
    event_counts: Counter[str] = field(default_factory=Counter)  # number of events of each kind
    error: str = ""  # that ended the job, or the last error of a node
    checkpoint_step: int = 0  # of the newest checkpoint, 0 for none
    lines: deque[Line] = field(default_factory=lambda: deque(maxlen=LINES_MAX))  # without those about steps
    losses: list[tuple[float, float]] = field(default_factory=list)  # by step; a limited number of points
    rates: list[tuple[float, float]] = field(default_factory=list)  # the same, per second in the unit of `rate_meter`
    rechecked: int = 0  # batches that a second worker has computed, with the same result
    wrong_results: int = 0  # that were found, whatever their cause
    faulty_workers: list[str] = field(
        default_factory=list
    )  # workers whose processors are faulty: rank, host and device
    first_wrong_step: int | None = None  # that going back has found
    doubtful_from: int | None = None  # the first step that may be wrong
    trace: dict[str, float] = field(default_factory=dict)  # results on a trace of spot capacity, see `Ended`
    script: ScriptRun | None = None  # if it is of an unedited script that keeps its processes
    left_workers: set[str] = field(default_factory=set)  # ids of those that have left as planned
    _spare_nodes: dict[str, str] = field(default_factory=dict)  # node id of each ready spare, by its worker id
    _injected: InjectedSlowdowns = field(default_factory=InjectedSlowdowns)
    _wait_step: int | None = None  # after which the survivors have begun a wait that has not ended
    _wait_began_t: float = 0.0
    _missed_faults: tuple[str, ...] = ()
    _undetected_corruptions: dict[int, int] = field(default_factory=dict)  # by rank, the step of the injection
    _rolled_back_epoch: int = 0  # steps that were committed in views up to this one are being repeated
    _is_reviewing: bool = False  # `doubtful_from` only holds until the repeated steps have been compared
    _has_node_ended_job: bool = False
    _exit_status: int | None = None
    _num_members: int | None = None
    _newest_epoch: int = 0
    _leave_reasons: set[str] = field(default_factory=set)
    _dead_workers: set[str] = field(default_factory=set)
    _recent_errors: deque[str] = field(default_factory=lambda: deque(maxlen=ERRORS_MAX))
    _step_times_s: deque[float] = field(default_factory=lambda: deque(maxlen=USUAL_STEPS))
    _last_line_step: int = 0
    _last_line_t: float = float("-inf")

    def observe_all(self, events: Iterable[RawEvent]) -> None:
        for event in events:
            self.observe(event)

    def observe(self, event: RawEvent) -> Line | None:
        """Update the state with an event, and return a message for the user if the event merits one.

        Invalid events are ignored.
        """
        t = event.get("t")
        kind = event.get("kind")
        if not is_time(t) or not isinstance(kind, str):
            return None
        self.started_t = self.started_t or float(t)
        self.newest_event_t = max(self.newest_event_t, float(t))
        self.event_counts[kind] += 1
        try:
            handle = getattr(self, f"_on_{kind}", None)
            text_and_tone = handle(event) if handle else None
        except KeyError, TypeError, ValueError, IndexError, OverflowError:
            return None
        if text_and_tone is None:
            return None
        text, tone = text_and_tone
        line = Line(t=float(t), text=text, tone=tone, is_progress=kind == Kind.STEP_COMMITTED and tone is Tone.CALM)
        if not line.is_progress:
            self.lines.append(line)
        return line

    @property
    def unmet_faults(self) -> tuple[str, ...]:
        """Injected faults that have proved nothing, a sentence each: they never came, or were never found."""
        remedy = "raise elasticity.recheck, or let the fault begin earlier"
        undetected = (
            f"the data corruption injected into rank {rank} from step {step} on was never found: {remedy}"
            for rank, step in self._undetected_corruptions.items()
        )
        return (*self._missed_faults, *undetected)

    def status(self, *, over: bool) -> RunStatus:
        """Return the status of the run; `over`: all of its processes have ended."""
        if self._exit_status is not None:
            if self._exit_status > STOPPED_BY_SIGNAL:
                return RunStatus.STOPPED
            return RunStatus.FAILED if self._exit_status else RunStatus.FINISHED
        if self.script is not None:
            ongoing = RunStatus.WAITING if self.script.end else RunStatus.RUNNING
            return _STATUS_AT_END.get(self.script.end, RunStatus.LOST) if over else ongoing
        if self._leave_reasons & LEFT_AT_THE_END:
            return RunStatus.FINISHED
        if self._has_node_ended_job:
            return RunStatus.FAILED
        if self._num_members == 0 and self._leave_reasons:
            return RunStatus.STOPPED
        if over:
            if self.finished:
                return RunStatus.FINISHED
            return RunStatus.FAILED if self.error else RunStatus.LOST
        if self._num_members is None:
            return RunStatus.STARTING
        return RunStatus.WAITING if self.is_waiting else RunStatus.RUNNING

    @property
    def is_waiting(self) -> bool:
        """Whether the job has too few workers to run, or its survivors wait for replacements."""
        return self.paused or (self._wait_step is not None and self.step <= self._wait_step)

    def summary(self) -> str:
        """Return the line of progress: step, loss, rate, time left and workers, as far as they are known."""
        loss = "" if self.loss is None else f"loss {self.loss:.4f}"
        workers = counted(self.num_workers - self._num_joining, "worker") if self.num_workers else ""
        if self._num_joining:  # it may have computed this step, as its commit can be read later than the others'
            workers += f", {self._num_joining} joining"
        return "  ".join(
            filter(None, (self.step_text(), loss, self.rate_meter.rate_text(), self.time_left_text(), workers))
        )

    def step_text(self) -> str:
        """Return the newest step with its total as text.

        In one of several loops it names that loop's end, as nobody knows of further loops before they begin.
        """
        if not self.total_steps:
            return f"step {self.step}"
        if not self.loop:
            return f"step {self.step}/{self.total_steps}"
        return f"step {self.step} (loop {self.loop} ends at {self.total_steps})"

    def time_left_text(self) -> str:
        """Return the remaining time as text, if known; in one of several loops, that of the present loop."""
        if (seconds := self.left_s) is None:
            return ""
        return f"{time_left(seconds)} left" + (" in it" if self.loop else "")

    @property
    def left_s(self) -> float | None:
        """The seconds until `total_steps` are done, at the present pace; None if that isn't known."""
        steps_per_s = self.rate_meter.steps_per_s
        return (self.total_steps - self.step) / steps_per_s if steps_per_s and self.total_steps > self.step else None

    @property
    def finished(self) -> bool:
        return 0 < self.total_steps <= self.step

    @property
    def tokens_per_s(self) -> float | None:
        return self.rate_meter.tokens_per_s

    @property
    def step_s(self) -> float | None:
        return median(self._step_times_s) if self._step_times_s else None

    @property
    def goodput(self) -> float | None:
        return self.rate_meter.goodput

    @property
    def members(self) -> list[RankState]:
        return [rank_state for _, rank_state in sorted(self.rank_states.items()) if rank_state.is_member]

    @property
    def num_training(self) -> int:
        """The number of members that train: a new worker counts from its first step."""
        return len(self.ranks) - self._num_joining

    @property
    def _num_joining(self) -> int:
        return sum(rank_state.is_member and rank_state.is_joining for rank_state in self.rank_states.values())

    @property
    def num_spares(self) -> int:
        """The number of ready spares on nodes that have a member. Nobody records the end of a dead node's spares."""
        nodes = {"", *(rank_state.node_id for rank_state in self.members)}  # events of earlier releases name no node
        return sum(node_id in nodes for node_id in self._spare_nodes.values())

    def _rank_state(self, rank: object) -> RankState:
        if not isinstance(rank, int):
            raise TypeError("not a rank")
        return self.rank_states.setdefault(rank, RankState(rank=rank))

    def _rank_state_held_by(self, rank: object, worker_id: str, pid: int) -> RankState:
        """Mark a worker as the member that holds a rank, and return the rank's state, a new one for a new worker."""
        rank_state = self._rank_state(rank)
        if rank_state.worker_id != worker_id or rank_state.pid != pid:
            rank_state = RankState(rank=rank_state.rank, worker_id=worker_id, pid=pid, remark=rank_state.remark)
            self.rank_states[rank_state.rank] = rank_state
        rank_state.is_member = True
        return rank_state

    # -- one method per kind of event, named after it, which returns the text and tone of a line ---------------

    def _on_node(self, event: RawEvent) -> None:
        """Note the process, host and address of a node's agent."""
        host = str(event.get("host", ""))
        address = str((event.get("address") or [""])[0])
        self.agents[str(event["node_id"])] = Agent(int(event["pid"]), int(event.get("started_ticks", 0)), host, address)

    def _on_run(self, event: RawEvent) -> tuple[str, Tone]:
        """Take the number of steps, the batch size and the number of workers from the event of the job's start."""
        training = as_mapping(as_mapping(event.get("config")).get("training"))
        steps = int(training.get("steps") or 0)
        self.rate_meter.samples_per_step = int(training.get("train_batch_size") or 0)
        self.degrees = degrees_in(event.get("config"))
        self.total_steps = (steps if steps < ENDLESS else 0) or self.total_steps
        self.num_workers = int(event.get("workers") or 0)
        return f"started with {counted(self.num_workers, 'worker')}", Tone.DETAIL

    def _on_view(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note the members of a newer view, and return its message: a warning for a pause or unexplained failure."""
        epoch = int(event["epoch"])
        members = [(int(rank), str(who), int(pid)) for rank, who, pid in event["members"]]
        if epoch <= self._newest_epoch:
            return None
        self._newest_epoch = epoch
        self._num_members = len(members)
        self.primary_node_id = str(event.get("node_id", ""))
        if self.script is not None:  # its members are nodes
            return None
        known_ends = {*self._dead_workers, *self.left_workers, *(worker_id for _, worker_id, _ in members)}
        # A worker ends without an event when its node is lost.
        has_unexplained_end = any(rank_state.worker_id not in known_ends for rank_state in self.members)
        for rank_state in self.rank_states.values():
            rank_state.is_member = False
        for member in members:
            self._rank_state_held_by(*member)
        if self.finished:
            return None
        self.num_workers = len(members) or self.num_workers
        self.epoch = epoch
        self.ranks = tuple(rank for rank, *_ in members)
        self.paused = bool(event.get("paused"))
        text = f"{counted(len(members), 'worker')}{', paused' * self.paused}; {event.get('reason', '')}"
        has_stopped = not members and bool(self._leave_reasons)
        return text, Tone.BAD if has_unexplained_end or (self.paused and not has_stopped) else Tone.DETAIL

    def _on_step_committed(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note a worker's commit; a step's first one updates loss, rates and curves.

        It returns a line for a new worker's first commit, and otherwise a line of progress if one is due.
        Commits that a rollback has voided are ignored.
        """
        step = int(event["step"])
        t = float(event["t"])
        if self._rolled_back_epoch and int(event.get("epoch", 0)) <= self._rolled_back_epoch:
            return None
        self.error = ""  # training goes on, so an earlier error of a node has not ended the job
        self._has_node_ended_job = False
        is_new = step > self.step
        if is_new:
            self.step = step
            self.rechecked += int(event.get("rechecked") or 0)
            self.total_steps = int(event.get("last") or self.total_steps)
            self.loss = None if event.get("loss") is None else float(event["loss"])
            self.loop = int(event.get("loop") or self.loop)
            self.slowdowns = self._injected.end_step(step, self.rank_states)
            tokens = int(event.get("tokens") or 0)
            self.rate_meter.note_step(
                StepRecord(t, step, int(event.get("epoch", 0)), tokens, is_slowed=bool(self.slowdowns))
            )
            if not self._newest_epoch:  # inside a worker there are no views
                self.epoch = int(event.get("epoch", 0))
            if self.loss is not None:
                self.losses = _appended(self.losses, (float(step), self.loss))
            if (rate := self.rate_meter.recent_rate) is not None:
                self.rates = _appended(self.rates, (float(step), rate))
        is_last = step == self.total_steps and not self.loop
        if isinstance(event.get("rank"), int):
            rank_state = self._rank_state(event["rank"])
            has_joined = rank_state.is_joining and rank_state.worker_id == event.get("worker_id")
            self._worker_committed(rank_state, event)
            if has_joined:
                rank_state.is_joining = False
                rank_state.remark = f"joined after step {step - 1}"
                if not (is_new and is_last):
                    return f"rank {rank_state.rank} {rank_state.remark} (pid {rank_state.pid})", Tone.GOOD
        if not is_new or not (is_last or t - self._last_line_t >= STEP_LINE_INTERVAL_S):
            return None
        self._last_line_t = t
        self._last_line_step = step
        return self.summary(), Tone.CALM

    def _worker_committed(self, rank_state: RankState, event: RawEvent) -> None:
        """Update a rank's state from its worker's commit: step, time, device figures and micro-batches."""
        rank_state.step = int(event["step"])
        rank_state.committed_t = float(event["t"])
        rank_state.phase = ""
        rank_state.step_s = None if event.get("step_s") is None else float(event["step_s"])
        rank_state.mhz = None if event.get("mhz") is None else int(event["mhz"])
        rank_state.device = str(event.get("device") or "")
        rank_state.device_bytes = int(event.get("device_bytes") or 0)
        rank_state.device_total = int(event.get("device_total") or 0)
        rank_state.device_busy = None if event.get("device_busy") is None else int(event["device_busy"])
        rank_state.copied_bytes = int(event.get("copied_bytes") or 0)
        if not rank_state.layers and "micro_batches" in event:  # only a pipeline has a plan that tells them
            rank_state.micro_batches = len(event["micro_batches"]) or None
        if rank_state.step == self.step and rank_state.step_s is not None:
            self._step_times_s.append(rank_state.step_s)

    def _on_recovery(self, event: RawEvent) -> None:
        """Note that a worker has finished a recovery, with its new stage, layers, micro-batches and snapshots."""
        rank_state = self._rank_state(event["rank"])
        if not self._newest_epoch:  # inside a worker, which may have joined late
            last_step = int(event.get("last") or ENDLESS)
            self.total_steps = last_step if last_step < ENDLESS else self.total_steps
            self.num_workers = int(event.get("workers") or self.num_workers)
        stage = event.get("stage")
        rank_state.phase = ""
        rank_state.copied_ranks = frozenset(event.get("keeps") or ())
        rank_state.group = self.degrees.group_of(rank_state.rank) if self.degrees.group_size > 1 else None
        rank_state.stage = None if stage is None or int(stage) < 0 else int(stage)
        rank_state.layers = tuple((int(start), int(stop)) for start, stop in event.get("layers") or ())
        rank_state.micro_batches = None if event.get("micro_batches") is None else int(event["micro_batches"])

    def _on_replanned(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note each rank's stage, layers and micro-batches in a pipeline's new plan, and return its message, if any."""
        plan = read(Replanned, event)
        for share in plan.shares:
            rank_state = self._rank_state(share.rank)
            rank_state.stage = share.stage
            rank_state.layers = share.layers
            rank_state.micro_batches = share.micro_batches
        return (plan.message, Tone.CALM) if plan.message else None

    def _on_held_out(self, event: RawEvent) -> tuple[str, Tone]:
        return held_out_line(read(HeldOut, event)), Tone.GOOD

    def _on_span(self, event: RawEvent) -> None:
        """Note the phase of a recovery that a worker has reported last; other spans are ignored."""
        if event["name"] in PHASES:
            self._rank_state(event["rank"]).phase = str(event["name"])

    def _on_joined(self, event: RawEvent) -> None:
        """Note which process holds a rank. A new worker has no state yet, so its first commit gets the message."""
        if self.script is not None:  # it has become elastic after steps of its own
            self.script = None
            self._forget_steps()
        rank_state = self._rank_state_held_by(event["rank"], str(event.get("worker_id", "")), int(event["pid"]))
        rank_state.node_id = str(event.get("node_id", ""))
        rank_state.started_ticks = int(event.get("started_ticks", 0))
        rank_state.is_joining = self.step > 0  # the line about the first view covers the others

    def _on_left(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note a worker's planned leave, whose reason decides the run's status, and return a message if one is due."""
        self.left_workers.add(str(event.get("worker_id")))
        if event.get("reason") == GOES_BACK:  # it only restarts from a checkpoint
            return None
        self._leave_reasons.add(str(event.get("reason", "")))
        self.step = max(self.step, int(event.get("step", 0)))  # a run that resumes after its last step commits none
        if self.finished and self.loop and self._last_line_step < self.step:  # now it is known to be the last
            self._last_line_step = self.step
            return self.summary(), Tone.CALM
        if self.finished:
            return None
        return f"rank {event['rank']} left after step {event.get('step', self.step)}: {event['reason']}", Tone.DETAIL

    def _on_death(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note that a worker has died, and return a message the first time, unless the run has finished."""
        rank = None if event.get("rank") == -1 else event.get("rank")  # -1: it had not joined yet
        evidence = event.get("evidence", "")
        if rank is not None and not self._rank_state(rank).is_faulty:
            self._rank_state(rank).remark = f"died: {evidence}"
        if event["worker_id"] in self._dead_workers or self.finished or self.script is not None:
            return None
        self._dead_workers.add(event["worker_id"])
        return f"{'a worker' if rank is None else f'rank {rank}'} died: {evidence}", Tone.BAD

    def _on_spare(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note that a spare worker is ready, and return a message when it has been activated or has ended."""
        worker_id = str(event.get("worker_id"))
        if event["what"] == "ready":
            self._spare_nodes[worker_id] = str(event.get("node_id", ""))
            return None
        self._spare_nodes.pop(worker_id, None)
        return None if self.finished else (f"spare {event['what']} (pid {event['pid']})", Tone.DETAIL)

    def _on_waiting(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note that the survivors begin or end a wait for replacements, and return its message.

        Every survivor records the end, but only the first such event gets a message.
        """
        waiting = read(Waiting, event)
        if waiting.waited_s is None:
            self._wait_step = max(self.step, waiting.step)
            self._wait_began_t = waiting.t
            return waiting.message, Tone.BAD
        if self._wait_step is None or waiting.t < self._wait_began_t:
            return None
        self._wait_step = None
        return waiting.message, Tone.CALM

    def _on_fault(self, event: RawEvent) -> tuple[str, Tone]:
        """Return the message for an injected fault or its end. Injected corruption is noted until it is found."""
        self._injected.note_fault(read(FaultInjected, event))
        more = as_mapping(event.get("more"))
        rank = event.get("target_rank")
        where = f" in {event['phase']}" if event.get("phase") else ""
        pid = f" (pid {event['target_pid']})" if event.get("target_pid") else ""
        whom = "" if rank is None else f" rank {rank}{pid}"
        if sides := more.get("sides"):
            whom = f" between hosts {' | '.join(', '.join(map(str, side)) for side in sides)}"
        if self.script is not None and event["what"] == "kill":
            self.script.note_failure(float(event["t"]))
        if event["what"] == "wrong":
            self._undetected_corruptions.setdefault(int(event["target_rank"]), int(event["step"]))
        if event["what"] == "heal":
            return f"fault ended: {more.get('what')}{whom} at step {event.get('step')}", Tone.GOOD
        return f"fault: {event['what']}{whom} at step {event.get('step')}{where}", Tone.BAD

    def _on_slow(self, event: RawEvent) -> tuple[str, Tone]:
        """Note that a rank has become a straggler or is back to normal speed, and return the event's message."""
        rank_state = self._rank_state(event["target_rank"])
        rank_state.slowdown = float(event["factor"]) if event["slow"] else 1.0
        if counts := event.get("micro_batches"):
            rank_state.micro_batches = int(counts[-1])  # the event has the count before and after the change
        return str(event["message"]), Tone.BAD if event["slow"] else Tone.GOOD

    def _on_server(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note a generation server's failure or return. If all workers report the same, only the first gets a line."""
        what = event["what"]
        message = str(event["message"])
        before = len(self.lost_servers), self.awaits_server
        if what == "lost":
            self.lost_servers.add(str(event["url"]))
        elif what == "back":
            self.lost_servers.discard(str(event["url"]))
            self.awaits_server = False
        elif what == "awaited":
            self.awaits_server = True
        if before == (len(self.lost_servers), self.awaits_server):
            return None
        return message, Tone.GOOD if what == "back" else Tone.BAD

    def _on_place(self, event: RawEvent) -> tuple[str, Tone] | None:
        return (str(event["message"]), Tone.CALM) if event["message"] else None

    _on_stages = _on_place

    def _on_scales(self, event: RawEvent) -> tuple[str, Tone]:
        """Return the message of an event about the fixed-point scales of the gradient sums."""
        return f"step {event.get('step')}: {event['message']}", Tone.CALM

    def _on_wrong(self, event: RawEvent) -> tuple[str, Tone]:
        """Count a result that differed between workers, and mark the rank as faulty if its processor is the cause."""
        self.wrong_results += 1
        self._undetected_corruptions.pop(event["target_rank"], None)
        if event["cause"] == "processor":
            rank_state = self._rank_state(event["target_rank"])
            rank_state.is_faulty = True
            rank_state.remark = f"{event['host']} {event['device']} excluded: data corruption"
            self.faulty_workers.append(f"rank {rank_state.rank}, {event['host']} {event['device']}")
        return message_line(event), Tone.BAD

    def _on_went_back(self, event: RawEvent) -> tuple[str, Tone]:
        """Rewind the step and the curves to the checkpoint of a rollback.

        After data corruption, the later steps count as doubtful until they have been repeated and compared.
        """
        self.step = int(event["to"])
        self._wait_step = None
        self.checkpoint_step = self.step
        self._rolled_back_epoch = int(event["epoch"])
        self._is_reviewing |= self.doubtful_from is None and not event.get("has_lost_state")
        if self._is_reviewing:
            self.doubtful_from = self.step + 1
        self.losses = [point for point in self.losses if point[0] <= self.step]
        self.rates = [point for point in self.rates if point[0] <= self.step]
        return message_line(event), Tone.BAD

    def _on_reviewed(self, event: RawEvent) -> tuple[str, Tone]:
        """Note the result of a rollback after data corruption: the first wrong step, and which steps stay in doubt."""
        doubts = [event.get("doubtful_from"), None if self._is_reviewing else self.doubtful_from]
        self.doubtful_from = min((int(step) for step in doubts if step is not None), default=None)
        self._is_reviewing = False
        if event.get("first_wrong") is not None:
            self.first_wrong_step = int(event["first_wrong"])
        return message_line(event), Tone.GOOD if self.doubtful_from is None else Tone.BAD

    def _on_checkpoint(self, event: RawEvent) -> tuple[str, Tone]:
        self.checkpoint_step = max(self.checkpoint_step, int(event["step"]))
        return f"checkpoint of step {event['step']}: {event.get('path', '')}", Tone.CALM

    def _on_error(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note an error or a warning, and return its line unless it repeats a recent one.

        So the same error of all workers gets one line, and the node that ends the job for it gets none.
        """
        message = str(event.get("message", ""))
        is_of_node = event.get("rank") is None and event.get("worker_id") is None
        if is_of_node and severity_of(event) is Severity.ERROR:
            self.error = message
            self._has_node_ended_job = self._has_node_ended_job or bool(event.get("ended"))
        if (bare_message := _ERROR_CLASS_PREFIX.sub("", message)) in self._recent_errors:
            return None
        self._recent_errors.append(bare_message)
        return message_line(event), Tone.BAD

    def _forget_steps(self) -> None:
        """Reset the progress when an unedited script changes between elastic training and its own processes."""
        self.step = self.total_steps = self.checkpoint_step = 0
        self.loss = None
        self._wait_step = None
        self.rate_meter = RateMeter()

    def _on_script_started(self, event: RawEvent) -> tuple[str, Tone] | None:
        """Note the processes that a node has started for a non-elastic script; return a message for a restart."""
        started = read(ScriptStarted, event)
        if self.script is None:  # an elastic attempt may have come before
            self.script = ScriptRun(name=started.script)
            self.paused = False
            self._forget_steps()
        if is_new := self.script.note_start(started):
            self.rank_states.clear()
            self.error = ""
        for rank, pid, ticks in started.members if started.start == self.script.start else ():
            rank_state = self._rank_state_held_by(rank, "", pid)
            rank_state.node_id = started.node_id
            rank_state.started_ticks = ticks
        self.ranks = tuple(sorted(self.rank_states))
        self.num_workers = len(self.ranks)
        return (f"{started.cause}; all processes restart", Tone.BAD) if is_new and started.cause else None

    def _on_script_resumed(self, event: RawEvent) -> tuple[str, Tone]:
        """Note the step from which a restarted script continues, and drop the later points of the curve of rates."""
        resumed = read(ScriptResumed, event)
        if self.script is not None:
            self.script.note_resume(resumed)
        self.rates = [point for point in self.rates if point[0] <= resumed.step]
        return resumed.message, Tone.BAD if resumed.lost_steps is None else Tone.GOOD

    def _on_script_step(self, event: RawEvent) -> None:
        """Note a step of a script that isn't elastic. It is recorded once, and counts for all ranks."""
        script_step = read(ScriptStep, event)
        self.checkpoint_step = script_step.checkpoint
        if self.script is None or not self.script.note_step(script_step):
            return
        self.step = script_step.step
        self.rate_meter.note_step(StepRecord(script_step.done_t, script_step.step, script_step.start))
        if rate := self.rate_meter.recent_rate:
            self.rates = _appended(self.rates, (float(script_step.step), rate))
            self._step_times_s.append(1 / rate)
        for rank_state in self.rank_states.values():  # their collectives keep them in step
            rank_state.step = script_step.step
            rank_state.committed_t = script_step.done_t
            rank_state.step_s = 1 / rate if rate else None

    def _on_script_stopped(self, event: RawEvent) -> None:
        """Note that the processes of a script that isn't elastic have stopped, with their error, if any."""
        stopped = read(ScriptStopped, event)
        if self.script is not None and stopped.start == self.script.start:
            self.script.note_stop(stopped)
            self.error = stopped.error or self.error
            for rank_state in self.rank_states.values():
                rank_state.is_member = False

    def _on_ended(self, event: RawEvent) -> None:
        """Note the job's exit status, its results on a trace of spot capacity, and planned faults that never came."""
        self._exit_status = int(event["status"])
        self.trace = {name: float(value) for name, value in as_mapping(event.get("trace")).items()}
        self._missed_faults = tuple(map(str, event.get("missed_faults") or ()))


def _appended(points: list[tuple[float, float]], point: tuple[float, float]) -> list[tuple[float, float]]:
    """Append a point to a curve, and return the curve, thinned out if it has more than `POINTS_MAX` points."""
    points.append(point)
    return downsample(points, POINTS_MAX // 2) if len(points) > POINTS_MAX else points
