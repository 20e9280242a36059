"""The checker accepts a run with faults, and notices when its history is doctored: once per property."""

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.training import Starter, fault, history_of

from elaswave.cli import check as command
from elaswave.errors import ConfigError
from elaswave.faults.checker import Rule, RuleVerdict, check, digests, violations
from elaswave.run.event_fields import EVENT_CLASSES
from elaswave.run.events import Kind

Event = dict[str, Any]
Events = dict[str, list[Event]]


@pytest.fixture(scope="module")
def faulty(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A real run: a worker is killed, another one in the recovery, and both are replaced."""
    folder = tmp_path_factory.mktemp("checker") / "run"
    history_of(starter, folder, faults=fault([1], "backward") + fault([2], "restore"))
    return folder


def broken(verdicts: tuple[RuleVerdict, ...]) -> list[Rule]:
    return [verdict.rule for verdict in verdicts if verdict.violations]


def test_a_run_with_faults_keeps_every_promise(faulty: Path, reference: dict[int, str]) -> None:
    verdicts = check(faulty, reference=reference)
    assert violations(verdicts) == []
    assert [verdict.rule for verdict in verdicts] == list(Rule)
    assert all(verdict.looked_at for verdict in verdicts), "there was something to look at"
    assert digests(faulty) == reference


def test_events_have_the_fields_that_the_manual_tells(faulty: Path) -> None:
    for path in faulty.glob("events/*.jsonl"):
        for event in map(json.loads, path.read_text().splitlines()):
            fields = EVENT_CLASSES[Kind(event["kind"])]
            assert fields.__required_keys__ <= event.keys(), event
            assert event.keys() <= {*fields.__annotations__, "t", "kind", "rank", "worker_id", "pid"}, event


def test_the_command_tells_what_is_broken(faulty: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert command.run([str(faulty), "--reference", str(faulty)]) == 0
    doctored = doctor(faulty, tmp_path, counts_twice)
    assert command.run([str(doctored)]) == 1
    assert "the loss of micro-batch" in capsys.readouterr().out


def test_a_reference_without_steps_is_none(faulty: Path, tmp_path: Path) -> None:
    def fail_at_the_start(events: Events) -> None:
        for one in events.values():
            one[:] = [event for event in one if event["kind"] != Kind.STEP_COMMITTED]

    failed = doctor(faulty, tmp_path, fail_at_the_start)
    with pytest.raises(ConfigError, match="has committed no step; name a run"):
        command.run([str(faulty), "--reference", str(failed)])
    assert broken(check(faulty, reference=digests(failed))) == [Rule.DIGESTS]


# -- doctored histories -------------------------------------------------------------------------------------------


def doctor(run: Path, tmp_path: Path, change: Callable[[Events], None]) -> Path:
    """A copy of a run in which something has been changed afterwards."""
    copy = tmp_path / "doctored"
    shutil.copytree(run, copy, symlinks=True)
    files = {path: [json.loads(line) for line in path.read_text().splitlines()] for path in copy.glob("events/*")}
    change({path.name: events for path, events in files.items()})
    for path, events in files.items():
        path.write_text("".join(json.dumps(event) + "\n" for event in events))
    return copy


def told(events: Events, kind: str, **fields: Any) -> list[Event]:
    """Events of a kind with these fields, over all processes."""
    found = [event for told_by in events.values() for event in told_by if event["kind"] == kind]
    return [event for event in found if all(event.get(name) == value for name, value in fields.items())]


def survivor(events: Events) -> list[Event]:
    """Of a worker that was there from the first step to the last."""
    return next(mine for mine in events.values() if len([e for e in mine if e["kind"] == "step_committed"]) == 6)


def counts_twice(events: Events) -> None:
    one, other = (told(events, "ballot", step=2, rank=rank)[-1] for rank in (0, 3))
    one["losses"].append(other["losses"][0])


def gradient_is_left_out(events: Events) -> None:
    told(events, "ballot", step=5, rank=0)[-1]["gradients"][0][1] += 1


def step_is_skipped(events: Events) -> None:
    for mine in events.values():
        mine[:] = [event for event in mine if event["kind"] != "step_committed" or event["step"] != 4]


def commit_is_lost(events: Events) -> None:
    newest = max(event["epoch"] for event in told(events, "step_committed"))
    for event in told(events, "recovery", epoch=newest):
        event["step"] -= 2


def bits_differ(events: Events) -> None:
    told(events, "step_committed", step=5, rank=0)[-1]["digest"] = "0" * 16


def loss_differs(events: Events) -> None:
    told(events, "step_committed", step=5, rank=0)[-1]["loss"] += 1e-12


def survivor_is_restarted(events: Events) -> None:
    last = told(events, "view")[-1]
    last["members"] = [[rank, worker_id, pid + 1] for rank, worker_id, pid in last["members"]] or last["members"]
    previous = told(events, "view")[-2]
    previous["members"][0][2] += 1


def survivor_loses_its_memory(events: Events) -> None:
    [event for event in survivor(events) if event["kind"] == "recovery"][-1]["memory"] += 1


def view_follows_nothing(events: Events) -> None:
    told(events, "view")[1]["follows"] = 4711


def job_lives_twice(events: Events) -> None:
    """A view in which steps were committed was made without any knowledge of another one."""
    newest = max(event["epoch"] for event in told(events, "step_committed"))
    told(events, "view", epoch=newest)[0]["follows"] = 0


def two_lead(events: Events) -> None:
    node = next(mine for name, mine in events.items() if name.startswith("node-"))
    node.append({**told(events, "view")[1], "node_id": "usurper"})


def wait_is_too_long(events: Events) -> None:
    """A worker that was blocked for a minute: all that it has told since comes later."""
    mine = survivor(events)
    since = next(number for number, event in enumerate(mine) if event.get("name") == "reduce")
    for event in mine[since:]:
        event["t"] += 60.0


def wait_ends_at_its_deadline(events: Events) -> None:
    mine = survivor(events)
    mine.append({**mine[-1], "kind": "error", "message": "DeadlineExceeded: waited 20 s for an operation"})


@pytest.mark.parametrize(
    ("change", "rule"),
    [
        (counts_twice, Rule.LEDGER),
        (gradient_is_left_out, Rule.LEDGER),
        (step_is_skipped, Rule.LEDGER),
        (commit_is_lost, Rule.LEDGER),
        (bits_differ, Rule.DIGESTS),
        (loss_differs, Rule.DIGESTS),
        (survivor_is_restarted, Rule.SURVIVORS),
        (survivor_loses_its_memory, Rule.SURVIVORS),
        (view_follows_nothing, Rule.VIEWS),
        (job_lives_twice, Rule.VIEWS),
        (two_lead, Rule.PRIMARIES),
        (wait_is_too_long, Rule.DEADLINES),
        (wait_ends_at_its_deadline, Rule.DEADLINES),
    ],
    ids=lambda value: getattr(value, "__name__", None),
)
def test_a_doctored_history_is_noticed(
    faulty: Path, tmp_path: Path, change: Callable[[Events], None], rule: Rule
) -> None:
    assert broken(check(doctor(faulty, tmp_path, change))) == [rule]


def test_a_view_that_a_primary_did_not_live_to_publish_is_no_leadership(faulty: Path, tmp_path: Path) -> None:
    """It has a higher number than views of the next primary, but no worker has entered it."""

    def dies_before_it_publishes(events: Events) -> None:
        node = next(mine for name, mine in events.items() if name.startswith("node-"))
        views = told(events, "view")
        for view in views[1:]:
            view["term"] += 1
        node.append({**views[0], "epoch": views[-1]["epoch"] + 16, "follows": views[0]["epoch"]})

    assert Rule.PRIMARIES not in broken(check(doctor(faulty, tmp_path, dies_before_it_publishes)))


@pytest.mark.parametrize(("field", "value"), [("voted", None), ("loss", "much"), ("step", -1)])
def test_a_line_that_cannot_be_relied_on_is_named(faulty: Path, tmp_path: Path, field: str, value: object) -> None:
    def damage(events: Events) -> None:
        event = told(events, "step_committed")[0]
        event[field] = value
        if value is None:
            del event[field]

    with pytest.raises(ConfigError, match=rf"rank-\d-\w+\.jsonl'.* line \d+ .*'step_committed': {field}"):
        check(doctor(faulty, tmp_path, damage))


def test_another_run_than_the_reference(faulty: Path, reference: dict[int, str]) -> None:
    assert broken(check(faulty, reference={**reference, 3: "0" * 16})) == [Rule.DIGESTS]


# -- what is left behind ------------------------------------------------------------------------------------------


@pytest.fixture
def outsider(faulty: Path) -> Iterator[Callable[..., tuple[int, int]]]:
    """Starts a process from Python source, which prints a number; returns its pid and that number."""
    started = []

    def start(code: str, **environment: str) -> tuple[int, int]:
        process = subprocess.Popen(
            [sys.executable, "-c", f"{code}\nimport sys; sys.stdin.read()"],
            env={**os.environ, **environment},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
        )
        started.append(process)
        assert process.stdout is not None
        return process.pid, int(process.stdout.readline())

    yield start
    for process in started:
        process.kill()
        process.communicate()


def left(folder: Path) -> str:
    verdicts = check(folder)
    assert broken(verdicts) == [Rule.LEFTOVERS]
    return "\n".join(violations(verdicts))


def test_a_process_that_outlives_its_run(faulty: Path, outsider: Callable[..., tuple[int, int]]) -> None:
    pid, _ = outsider("print(1, flush=True)", ELASWAVE_RUN_FOLDER=str(faulty))
    assert f"process {pid} still runs" in left(faulty)


@pytest.mark.parametrize(
    ("make", "kind"),
    [
        ("import socket; kept = socket.create_server(('127.0.0.1', 0)).detach()", "socket"),
        ("from elaswave.base import linux; kept = linux.memfd_create('elaswave')", "shared memory"),
    ],
)
def test_what_somebody_still_has_open(
    faulty: Path, tmp_path: Path, outsider: Callable[..., tuple[int, int]], make: str, kind: str
) -> None:
    pid, inode = outsider(f"import os; {make}; print(os.fstat(kept).st_ino, flush=True)")

    def hand_over(events: Events) -> None:
        event = told(events, "node")[0] if kind == "socket" else told(events, "joined")[-1]
        event |= {"listeners": [inode]} if kind == "socket" else {"memory": inode}
        for other in told(events, "recovery", worker_id=event.get("worker_id")) if kind != "socket" else ():
            other["memory"] = inode

    assert f"process {pid} has {kind} {inode}" in left(doctor(faulty, tmp_path, hand_over))
