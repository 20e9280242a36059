"""A run as a Chrome trace for Perfetto (ui.perfetto.dev), with a lane per worker.

Format: https://docs.google.com/document/d/1CvAClvFfyA5R-PhYUmn5OOQtYMH4h6I0nSsKchNAySU
"""

from collections.abc import Iterator, Mapping
from typing import Any

from elaswave.reports.history import History, Membership
from elaswave.run.events import PHASES


def trace(history: History) -> dict[str, Any]:
    """Return a run as Chrome trace events, with times in microseconds from the start of the run."""
    lanes: dict[str, tuple[int, Membership]] = {}  # by worker id, its lane within its rank
    for member in history.members:
        predecessors = sum(other.rank == member.rank for _, other in lanes.values())
        lanes[member.worker_id] = predecessors + 1, member
    return {"displayTimeUnit": "ms", "traceEvents": [*_names(lanes), *_spans(history, lanes), *_instants(history)]}


def _trace_pid(rank: int | None) -> int:
    """Return the process number under which the trace shows a rank; 0 stands for the whole job."""
    return 0 if rank is None else rank + 1


def _names(lanes: Mapping[str, tuple[int, Membership]]) -> Iterator[dict[str, Any]]:
    """Yield the trace's metadata events, which name a process after each rank, and a thread after each worker.

    Process 0 stands for the whole job, so a rank's process is its number plus one.
    """

    def name(kind: str, pid: int, tid: int, **arguments: object) -> dict[str, Any]:
        return {"ph": "M", "name": kind, "pid": pid, "tid": tid, "args": arguments}

    yield name("process_name", 0, 0, name="job")
    for rank in sorted({member.rank for _, member in lanes.values()}):
        yield name("process_name", rank + 1, 0, name=f"rank {rank}")
        yield name("process_sort_index", rank + 1, 0, sort_index=rank + 1)
    for lane, member in lanes.values():
        yield name("thread_name", member.rank + 1, lane, name=f"worker {member.worker_id} (pid {member.pid})")


def _spans(history: History, lanes: Mapping[str, tuple[int, Membership]]) -> Iterator[dict[str, Any]]:
    """Yield a trace event for each timed part of a step or recovery, in the lane of its worker."""
    for span in history.spans:
        if span.worker_id not in lanes:
            continue
        lane, member = lanes[span.worker_id]
        yield {
            "ph": "X",
            "name": span.name,
            "cat": "recovery" if span.name in PHASES else "step",
            "pid": member.rank + 1,  # process 0 is the whole job
            "tid": lane,
            "ts": round(1e6 * (span.t0 - history.started_t), 1),
            "dur": max(0.0, round(1e6 * (span.t1 - span.t0), 1)),
            "args": {"step": span.step, "epoch": span.epoch},
        }


def _instants(history: History) -> Iterator[dict[str, Any]]:
    """Yield the trace's marks for faults, deaths, views and notes; `s` is a mark's scope, the trace or one process."""
    instants: list[tuple[float, str, str, int | None, str]] = []
    for fault in history.faults:
        whom = "" if fault.rank is None else f" rank {fault.rank}"
        instants.append((fault.t, f"{fault.what}{whom}", "fault", fault.rank, "g"))
    instants += [(death.t, f"death seen: {death.evidence}", "fault", death.rank, "p") for death in history.deaths]
    instants += [(view.t, f"view {view.epoch}: {view.reason}", "view", None, "g") for view in history.views]
    instants += [(note.t, f"{note.kind}: {note.text}", note.kind, note.rank, "p") for note in history.notes]
    for t, name, category, rank, scope in instants:
        ts = round(1e6 * (t - history.started_t), 1)
        yield {"ph": "i", "name": name, "cat": category, "pid": _trace_pid(rank), "tid": 0, "ts": ts, "s": scope}
