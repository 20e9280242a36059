"""How far `elaswave doctor SCRIPT` takes a script, and what it concludes from the kill of the main worker."""

import ast
import runpy
from dataclasses import replace
from types import SimpleNamespace

import numpy
import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import save_file

from elaswave.integrations.doctor.runs import TrialRun
from elaswave.integrations.doctor.table import checkpoint_row, end_row, kill_of_main, main_worker_row
from elaswave.integrations.trial.course import Milestone, Reached, other_host
from elaswave.integrations.trial.training_lines import lines_after
from elaswave.integrations.trial.written_files import CheckpointWatch
from elaswave.reports.history import build_history
from elaswave.run.events import Kind

SCRIPT = """from elaswave.integrations.trial import training_lines
def update(step):
    if step == 0:
        training_lines.mark_calls()
    seen = training_lines.lines_ahead(), training_lines.outermost_loop()
    return *seen, seen[1].is_running()
def fit():
    for step in range(2):
        seen = update(step)
        "logs"
    return seen
for member in range(1):
    ahead, loop, is_within = fit()
    "predicts"
is_within_later = loop.is_running()
"""


def test_lines_are_ahead_if_their_call_has_never_returned(tmp_path):
    path = tmp_path / "train.py"
    path.write_text(SCRIPT)
    seen = runpy.run_path(str(path), run_name="__main__")
    assert seen["ahead"] == [f"{path}:11", f"{path}:14-15"]
    assert (seen["is_within"], seen["is_within_later"]) == (True, False)


@pytest.mark.parametrize(
    ("text", "lines"),
    [
        ("if a:\n fit()\nelse:\n other()", []),
        ("try:\n fit()\nexcept E:\n other()\nfinally:\n save()", [6]),
        ("while a:\n fit()\n log()\nelse:\n save()", [5]),
        ("def f():\n fit(\n )\n save()\nf()", [4]),
    ],
)
def test_only_lines_that_follow_are_ahead(text, lines):
    assert [*lines_after(ast.parse(text), 2, has_looped=True)] == lines


@pytest.mark.filterwarnings("ignore:torch.distributed is")
@pytest.mark.parametrize(
    ("write", "found"),
    [
        (torch.save, "/x"),
        (save_file, "/x"),
        (lambda state, path: dcp.save(state, checkpoint_id=path, no_dist=True), "/x/__0_0.distcp"),
        (lambda state, path: numpy.savez(path, predictions=[1]), ""),
        (lambda state, path: path.with_name("last.pt").write_text('{"loss": 1}'), ""),
    ],
)
def test_a_checkpoint_is_known_by_its_content(write, found, tmp_path):
    files = tmp_path / "elaswave-sandbox-1/stand-ins"
    files.mkdir(parents=True)
    torch.save(torch.ones(9999), files / "prepared-before")
    watch = CheckpointWatch({"ELASWAVE_SEAL": str(files.parent)})
    write({"weight": torch.ones(2)}, files / "x")
    assert [watch.new_file(), watch.new_file()] == [found, ""]


def test_only_other_hosts_stop_a_script():
    addresses = ("hub.invalid", 443), ("127.0.0.1", 80), "/run/socket", (0, 0)
    assert [other_host("socket.connect", (None, address)) for address in addresses] == ["hub.invalid", "", "", ""]
    assert other_host("http.client.send", (SimpleNamespace(host="hub.invalid"), b"")) == "hub.invalid"


def run_of(*, saves=(), wrong_from=99, **workers):
    """Each worker has committed the steps from its first to its last number."""
    same = {"kind": Kind.STEP_COMMITTED, "epoch": 0, "voted": 0, "loss": 1.0, "rank": 0, "micro_batches": []}
    events = [
        same | {"t": float(step), "worker_id": worker, "step": step, "digest": str(step >= wrong_from)}
        for worker, (first, last) in workers.items()
        for step in range(first, last + 1)
    ]
    events += [{"kind": Kind.JOINED, "t": 0.0, "rank": 0, "worker_id": name, "pid": ord(name)} for name in "abcd"]
    return TrialRun(
        training=None,
        history=replace(build_history(events), faults=("kill",)),
        output="",
        problem="",
        milestones=[Milestone(what=Reached.CHECKPOINT, step=step, text="last.pt") for step in saves],
        compared_step=12,
        last_step=max(last for _, last in workers.values()),
    )


@pytest.mark.parametrize(
    ("saves", "step", "last_step"), [((), 4, 12), ((30,), 4, 12), ((29,), 30, 30), ((18, 24, 30), 26, 30)]
)
def test_the_main_worker_is_killed_after_a_checkpoint_that_steps_follow(saves, step, last_step):
    healthy = run_of(saves=saves, a=(1, 30), b=(1, 30))
    kill = kill_of_main(healthy)
    assert (kill.rank, kill.step, kill.last_step) == (0, step, last_step)
    assert checkpoint_row(healthy).is_compared == (last_step == 30)


REPLACED = {"a": (1, 19), "b": (1, 30), "c": (20, 30)}
ERROR = "elaswave: rank 0 (pid {}) ended with an error:\nTraceback (most recent call last):\n  f()\nKeyError: 1\n"
ALONE = {"a": (1, 19), "b": (1, 30)}


@pytest.mark.parametrize(
    ("workers", "changes", "told", "is_problem"),
    [
        (REPLACED, {}, "bitwise identical in 30 steps", False),
        (REPLACED | {"wrong_from": 22}, {}, "DIFFERS from step 22", True),
        (REPLACED, {"milestones": [Milestone(what=Reached.END_OF_LOOP, step=25)]}, "ended after step 25", True),
        (REPLACED | {"b": (1, 19), "d": (20, 30)}, {}, "all workers have restarted", True),
        (REPLACED, {"output": ERROR.format(ord("c"))}, "rank 0 has failed with KeyError: 1", True),
        (REPLACED, {"output": ERROR.format(ord("d"))}, "bitwise identical", False),
        (ALONE, {}, "no replacement has come", False),
        (ALONE, {"output": "elaswave: rank 0 is not replaced any more, as it differs"}, "as it differs", True),
        (ALONE, {"problem": "has ended with status 1"}, "status 1", True),
    ],
)
def test_a_job_that_goes_on_has_not_always_survived(workers, changes, told, is_problem):
    healthy = run_of(saves=[18], a=(1, 30), b=(1, 30))
    row = main_worker_row(healthy, replace(run_of(**workers), **changes), kill_of_main(healthy))
    assert told in row.remark
    assert row.is_problem == is_problem
    assert row.is_compared == ("no replacement" not in told)


def test_the_last_row_names_what_was_not_tried():
    texts = {Reached.LINES: "/env/site-packages/kit/train.py:7-9\n/b.py:3", Reached.NETWORK: "hub.invalid"}
    run = replace(run_of(a=(1, 30)), milestones=[Milestone(what=what, step=30, text=texts[what]) for what in texts])
    told = "hub.invalid, all after step 30, and what follows the training (kit/train.py:7-9, /b.py:3)"
    assert told in end_row(run).remark
    assert not end_row(run).is_compared
    assert end_row(replace(run, has_ended=True, compared_step=None)).ours == "reached"
