"""Finds run folders, reads their events, and writes their reports.

runs/<utc>-<name>/{config.json, events/*.jsonl, report.json, report.html, trace.json}
runs/latest -> the newest
"""

import json
import os
import re
import select
from collections.abc import Mapping
from itertools import count
from pathlib import Path
from typing import TYPE_CHECKING, Any

from elaswave.base import processes
from elaswave.base.clock import SYSTEM
from elaswave.base.spelling import did_you_mean
from elaswave.errors import ConfigError
from elaswave.run.event_files import EVENTS_FOLDER, Follower, bounded_integer
from elaswave.run.run_folder import LATER, PARENT_VARIABLE

if TYPE_CHECKING:  # not every worker and command needs them
    from elaswave.run.monitor.history import History
    from elaswave.run.monitor.state import Agent, RunState
    from elaswave.run.monitor.summary import Report

CONFIG_FILE = "config.json"
_NAME = re.compile(r"\d{8}-\d{6}-")  # how names of run folders begin
RUNS = "runs"  # default parent of all run folders
LOOPBACK = ("127.0.0.1", "::1")
SILENT_S = 60.0  # a run on other machines counts as ended when it has written no event for this long


def find_run(name: str | Path, parent: str | Path = RUNS) -> Path:
    """Find a run by path, by a name in `parent` such as `latest`, or by its `run.name`, which finds the newest one."""
    parents = [Path(parent)]
    if str(parent) == RUNS and (other := os.environ.get(PARENT_VARIABLE)):  # of torchrun's jobs
        parents.append(Path(other))
    known = [path for folder in parents if folder.is_dir() for path in folder.iterdir() if _NAME.match(path.name)]
    called_so = [path for path in known if _NAME.sub("", path.name) == str(name)]
    places = [path for path in (*(folder / name for folder in parents), *called_so) if path.is_dir()]
    for place in (Path(name), *sorted(places, key=lambda path: path.resolve().name, reverse=True)):
        if (place / EVENTS_FOLDER).is_dir():
            return place
        if place.is_dir() and _NAME.match(place.resolve().name):
            raise ConfigError("run", str(name), "has no events: it is about to start, or was stopped before")
    names = [name for path in known for name in (path.name, _NAME.sub("", path.name))]
    remedy = did_you_mean(str(name), names).strip() or "start one with `elaswave launch`"
    raise ConfigError("run", str(name), f"there is no such run here or in {parent}/; {remedy}")


def trainings_of(run_folder: Path) -> str:
    """A line with the run folders of all trainings of the same script; empty if it has only this one."""
    own = run_folder.resolve()
    first = own.with_name(re.sub(rf"{LATER}\d+$", "", own.name))
    last = next(n for n in count(1) if not first.with_name(f"{first.name}{LATER}{n + 1}").is_dir())
    if last == 1 or not first.is_dir():
        return ""
    names = f"{LATER}2" + (f" to {LATER}{last}" if last > 2 else "")
    return f"one of {last} trainings of this script: {first.name}, and the same with {names}"


def read_config(run_folder: Path) -> Mapping[str, Any]:
    try:
        values = json.loads((run_folder / CONFIG_FILE).read_text(), parse_int=bounded_integer)
    except (OSError, ValueError, RecursionError):
        return {}
    return values if isinstance(values, dict) else {}


def write_config(run_folder: str | Path, config: Mapping[str, Any]) -> None:
    Path(run_folder).mkdir(parents=True, exist_ok=True)
    write_atomically(Path(run_folder) / CONFIG_FILE, json.dumps(config, indent=1) + "\n")


def read_history(run_folder: str | Path) -> "History":
    """The history of a run from all its events so far; skips incomplete and malformed lines."""
    from elaswave.run.monitor.history import history_build

    folder = Path(run_folder)
    return history_build(Follower(folder).stream(), read_config(folder))


def write_atomically(path: Path, text: str) -> None:
    aside = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        aside.write_text(text, encoding="utf-8")
        aside.replace(path)
    finally:
        aside.unlink(missing_ok=True)


def is_over(run: "RunState") -> bool:
    """Whether all agents of a run have ended, as far as this machine can see."""
    there = [_runs(agent) for agent in run.agents.values()]
    if any(there):
        return False
    return None not in there or SYSTEM.wall() - run.heard_t > SILENT_S


def _runs(agent: "Agent") -> bool | None:
    """Whether an agent's process is running; None if it is on another machine."""
    handle = processes.open_process(agent.pid, agent.ticks)
    if handle is None:
        here = agent.host == processes.host_id() if agent.host else agent.address in LOOPBACK
        return False if here else None
    try:
        poller = select.poll()
        poller.register(handle, select.POLLIN)
        return not poller.poll(0)  # readable: it has ended, and its parent has not reaped it yet
    finally:
        os.close(handle)


def write_report(run_folder: str | Path, reference: str | Path | None = None) -> "Report":
    """Write report.json, report.html and trace.json; the reference is a run of the same config without faults."""
    from elaswave.run.monitor.history import trace
    from elaswave.run.monitor.page import page
    from elaswave.run.monitor.summary import as_json, report_build

    folder = Path(run_folder)
    history = read_history(run_folder)
    compared = None if reference is None else read_history(reference)
    report = report_build(history, compared, over=is_over(history.run))
    write_atomically(folder / "report.json", json.dumps(as_json(report), indent=1, allow_nan=False) + "\n")
    write_atomically(folder / "trace.json", json.dumps(trace(history)) + "\n")
    write_atomically(folder / "report.html", page(report))
    return report
