"""What the events in a run folder tell: its history, whether the run is over, and its report."""

import json
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from elaswave.base import processes
from elaswave.base.clock import SYSTEM
from elaswave.base.files import write_result
from elaswave.run.event_files import Follower
from elaswave.run.run_folder import read_config
lazy from elaswave.reports.chrome_trace import trace
lazy from elaswave.reports.compaction import CannotCompact, compact
lazy from elaswave.reports.history import build_history
lazy from elaswave.reports.page import page
lazy from elaswave.reports.steps import micro_batches_per_step
lazy from elaswave.reports.summary import build_report, json_parts

if TYPE_CHECKING:  # not every worker and command needs them
    from elaswave.reports.history import History
    from elaswave.reports.ranks import Agent
    from elaswave.reports.state import RunState
    from elaswave.reports.summary import RunReport

LOOPBACK = ("127.0.0.1", "::1")
LONG_BYTES = 32 << 20  # of events, from which a report compacts ordinary steps
SILENT_S = 60.0  # a run on other machines counts as ended when it has written no event for this long


def read_history(run_folder: str | Path) -> History:
    """Read the history of a run from all its events so far, skipping incomplete and malformed lines."""
    folder = Path(run_folder)
    return build_history(Follower(folder).stream(), read_config(folder))


def read_long_history(run_folder: Path, bytes_min: int = LONG_BYTES) -> History:
    """Read the history of a run for its report, in little memory even if the run is long.

    With more than `bytes_min` of events, ordinary steps are kept as a few numbers each; see `compaction`.
    """
    paths = Follower(run_folder).files()
    config = read_config(run_folder)
    micro_batches = micro_batches_per_step(config)
    with suppress(OSError):  # a spare's file has just got its final name
        if micro_batches is not None and sum(path.stat().st_size for path in paths) > bytes_min:
            with suppress(CannotCompact):
                events, compacted = compact(paths, micro_batches)
                history = build_history(events, config)
                history.run.rechecked += compacted.rechecked
                return replace(history, compacted=compacted)
    return read_history(run_folder)


def is_over(run: RunState) -> bool:
    """Return whether all agents of a run have ended, as far as this machine can see.

    Agents on other machines can't be seen: they count as ended once no event has come for `SILENT_S`.
    """
    are_running = [_is_running(agent) for agent in run.agents.values()]
    if any(are_running):
        return False
    return None not in are_running or SYSTEM.wall() - run.newest_event_t > SILENT_S


def _is_running(agent: Agent) -> bool | None:
    """Return whether an agent's process is running; None if it is on another machine."""
    ticks = agent.started_ticks or processes.started_ticks(agent.pid)  # the start time tells a reused pid apart
    if processes.exists(agent.pid, ticks):
        return processes.is_alive(agent.pid, ticks)
    here = agent.host == processes.host_id() if agent.host else agent.address in LOOPBACK
    return False if here else None


def write_report(run_folder: str | Path, reference: str | Path | None = None) -> RunReport:
    """Write report.json, report.html and trace.json; the reference is a run of the same config without faults."""
    folder = Path(run_folder)
    history = read_long_history(folder) if reference is None else read_history(folder)  # a comparison needs all steps
    compared = None if reference is None else read_history(reference)
    report = build_report(history, compared, over=is_over(history.run))
    write_result(folder / "report.json", json_parts(report, indent=1))
    write_result(folder / "trace.json", json.dumps(trace(history)) + "\n")
    write_result(folder / "report.html", page(report))
    return report
