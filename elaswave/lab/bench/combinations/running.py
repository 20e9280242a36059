"""Runs a drawn job with `elaswave launch`, and sends it its signals."""

import shlex
import shutil
import signal
import time
from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from elaswave.base.clock import Deadline
from elaswave.base.process_watch import ProcessWatch
from elaswave.lab.bench.combinations.draw import Blow, DrawnJob, Run, Signal
from elaswave.lab.bench.combinations.features import write_inputs
from elaswave.lab.bench.combinations.findings import EndedRun, findings
from elaswave.lab.bench.harness.jobs import TAIL_BYTES, Processes
from elaswave.reports.state import RunState
from elaswave.run.event_files import Follower

TIMEOUT_S = 300.0  # of one run
POLL_S = 0.01
SIGNALS = {Blow.KILL: signal.SIGKILL, Blow.HANG: signal.SIGSTOP, Blow.LEAVE: signal.SIGTERM}
COPIES = 2  # so many workers may fail at once, by default
HEALTHY = "healthy"


@dataclass(frozen=True, slots=True, kw_only=True)
class JobResult:
    job: DrawnJob
    counts: Counter[str]  # of the signals that were sent, by `Blow`
    findings: tuple[str, ...]
    folder: Path  # has the inputs, outputs and run folders, if there are findings


def run_job(job: DrawnJob, folder: Path) -> JobResult:
    """Run a job through its stop and its resume, beside its healthy run. With findings, its files go to `folder`."""
    counts = Counter[str]()
    with Processes() as processes:
        config = write_inputs(processes.folder)
        healthy = _Launched(processes, HEALTHY, [config.name, *job.arguments(job.healthy_run)], "healthy")
        ended = list[EndedRun]()
        for name, run in zip(("first", "second"), job.runs, strict=True):
            resume = "auto" if job.uses_auto else str(ended[0].folder) if ended else ""
            arguments = [config.name, *job.arguments(run), f"--checkpoint.resume={resume}"]
            ended.append(_Launched(processes, name, arguments, "runs").follow(run, counts))
        found = tuple(findings(healthy.follow(job.healthy_run, counts), *ended))
        if found:
            shutil.copytree(processes.folder, folder, symlinks=True)
    return JobResult(job=job, counts=counts, findings=found, folder=folder)


class _Launched:
    """One `elaswave launch`, whose run folder is the next one below `parent`."""

    def __init__(self, processes: Processes, name: str, arguments: Sequence[str], parent: str) -> None:
        self._processes = processes
        self._name = name
        self._latest = processes.folder / parent / "latest"
        self._earlier = self._latest.resolve()
        self._output = processes.folder / f"{name}.out"
        self._state = RunState()
        self._hit = set[int]()  # pids of the workers that were sent a signal, or whose agent was
        self._hit_step = 0  # the last committed step at the last signal
        words = ["launch", *arguments, f"--run.folder={parent}"]
        self._output.write_text(f"elaswave {shlex.join(words)}\n")
        variables = {"XDG_CACHE_HOME": str(processes.folder / "cache"), "HF_HUB_OFFLINE": "1"}
        processes.start(name, "elaswave", words, variables)

    def follow(self, run: Run, counts: Counter[str]) -> EndedRun:
        """Send the run's signals when they are due, and count them, until it has ended or its time is up."""
        deadline = Deadline(TIMEOUT_S)
        pending = deque(run.signals)
        due: Deadline | None = None
        follower: Follower | None = None
        while (status := self._processes.ended(self._name)) is None and not deadline.passed():
            if follower is None and self._latest.resolve() != self._earlier:
                follower = Follower(self._latest.resolve())
            self._state.observe_all(follower.poll() if follower else ())
            if pending and due is None and self._is_ready_for(pending[0]):
                step_s = max(worker.step_s or 0.0 for worker in self._state.rank_states.values())
                due = Deadline(pending[0].delay * min(step_s, 0.5))
            if due is not None and due.passed():
                counts[pending[0].blow] += self._send(pending.popleft())
                due = None
            time.sleep(POLL_S)
        if status is None:
            self._processes.end(self._name)
        output = self._output.read_text(errors="replace")[-TAIL_BYTES:]
        return EndedRun(name=self._name, folder=self._latest.resolve(), status=status, output=output)

    def _is_ready_for(self, coming: Signal) -> bool:
        """Return whether the signal's step is committed, and one by the present members since the last signal."""
        if coming.step is None:
            return True
        members = [self._state.rank_states[rank] for rank in self._state.ranks]
        step = max(coming.step, self._hit_step + 2)
        return bool(members) and all(worker.step >= step and worker.pid not in self._hit for worker in members)

    def _send(self, sent: Signal) -> bool:
        """Send a signal, unless the job couldn't survive it, and return whether it was sent."""
        state = self._state
        self._hit_step = state.step
        if sent.blow is Blow.STOP:
            self._processes.signal(self._name, signal.SIGTERM)
            return True
        workers = [state.rank_states[rank] for rank in state.ranks]
        workers = [worker for worker in workers if worker.is_training and worker.pid not in self._hit]
        if not workers:
            return False
        victim = workers[int(sent.victim * len(workers))]
        is_node = sent.blow is Blow.NODE
        lost = [worker for worker in workers if worker is victim or (is_node and worker.node_id == victim.node_id)]
        if len(lost) == len(workers) or len(lost) > COPIES:
            return False
        process = state.agents[victim.node_id] if is_node else victim
        if (watch := ProcessWatch.open(process.pid or 0, process.started_ticks)) is None:
            return False
        with watch:
            watch.send_signal(signal.SIGKILL if is_node else SIGNALS[sent.blow])
        self._hit.update(worker.pid or 0 for worker in lost)
        return True
