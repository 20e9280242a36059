"""More machines go at once than the snapshots cover, with and without a notice; the bits stay those of one process."""

import json
import os
import signal
import subprocess
import sys
from itertools import product
from pathlib import Path

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob
from support.training import TINY, fault

from elaswave.base.processes import children
from elaswave.cli.report import facts
from elaswave.faults.checker import check, digests, violations
from elaswave.reports.runs import read_history
from elaswave.reports.summary import build_report

SCRIPT = str(ROOT / "tests/support/scripts/wrong_script.py")
RESUMES = ["--checkpoint.every_steps=4", "--checkpoint.resume=auto"]
slow = pytest.mark.slow


def elaswave(folder: Path, *words: str, **variables: str) -> list[Path]:
    """Returns the run folders, in order."""
    folder.mkdir()
    environment = {**warm.inherited(), **warm.ENVIRONMENT, **variables}
    command = [sys.executable, "-m", "elaswave", *words]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout[-6000:] + done.stderr[-6000:]
    assert "Traceback" not in done.stderr, done.stderr[-6000:]
    return sorted(path for path in (folder / "runs").iterdir() if not path.is_symlink())


def digests_alone(folder: Path, *words: str, **variables: str) -> dict[int, str]:
    folder.mkdir()
    done = warm.run(words, timeout_s=200, ELASWAVE_RUN_FOLDER=str(folder), **variables)
    assert done.returncode == 0, done.stderr
    return digests(folder)


@slow
@pytest.mark.parametrize(
    ("engine", "tick_s", "notice_s"),
    [
        ("sharded", 0.01, 0),  # back at its beginning, before any checkpoint, it waits for all its workers
        *(
            pytest.param(*case, marks=pytest.mark.draw(1))
            for case in [*product(["pipeline", "sharded"], [2], [0, 60]), ("pipeline", 0.01, 0)]
        ),
    ],
)
def test_a_trace_runs_to_its_end(tmp_path: Path, engine: str, tick_s: float, notice_s: int):
    (tmp_path / "trace.json").write_text(json.dumps({"metadata": {"gap_seconds": 300}, "data": [0, 10, 1, 0, 0, 4]}))
    (tmp_path / "spot.toml").write_text(f'[trace]\nfile = "trace.json"\ntick_s = {tick_s}\nnotice_s = {notice_s}\n')
    (tmp_path / "tiny.toml").write_text(TINY.format(steps=100_000) + "[parallelism]\nstages = 2\n")
    words = ["--workers=5", "--spares=0", f"--faults={tmp_path / 'spot.toml'}", "--snapshot.copies=1", *RESUMES]
    variables = {"SHARDED": "1", "SLOW_UNTIL": "never"} if engine == "sharded" else {}
    if engine == "pipeline":
        words = ["launch", str(tmp_path / "tiny.toml"), *words, "--optimizer.schedule=constant"]
        alone = ["-m", "elaswave.train", "--config", str(tmp_path / "tiny.toml"), "--optimizer.schedule=constant"]
    else:
        words, alone = ["run", *words, SCRIPT], [SCRIPT]
    runs = elaswave(tmp_path / "spot", *words, STEPS="100000", **variables)

    report = build_report(read_history(runs[-1]))
    steps = report.last_step
    alone += [f"--training.steps={steps}"] * (engine == "pipeline")
    reference = digests_alone(tmp_path / "alone", *alone, STEPS=str(steps), **variables)
    assert {step: digest for run in runs for step, digest in digests(run).items() if step <= steps} == reference
    assert [text for run in runs for text in violations(check(run))] == []
    results = report.history.run.trace
    assert results["ticks"] == 6
    assert results["runs"] == 2
    assert results["fallbacks"] == (0 if notice_s else 1)
    assert results["lost_steps"] == 0 or not notice_s
    assert 0 < results["goodput"] + results["lost"] <= 1
    assert "goodput" in dict(facts(report))["spot trace"]


def test_all_nodes_but_one_leave_together_and_later_fail_together(job: TrainJob, fault_free: dict[int, str]):
    def grow() -> list:
        since = job.poll()
        others = [job.torchrun(1, "1:8", command=command) for _ in range(3)]
        view = job.wait_members(list(job.wait_size(4, since).values()), since)
        job.wait_running(view["epoch"], 4, since)
        return others

    def take(agents: list, number: int) -> int:
        since = job.poll()
        for agent in agents:
            os.kill(agent.pid, number)
        return since

    command = job.command(*RESUMES, "--snapshot.copies=1")
    job.torchrun(1, "1:8", command=command)
    job.wait("checkpoint")
    since = take(grow(), signal.SIGTERM)
    job.wait_running(job.wait_members(list(job.wait_size(1, since).values()), since)["epoch"], 1, since)
    assert not [event for event in job.events if event["kind"] == "went_back" or event.get("recomputed")]

    others = grow()
    # A node that has left watches for a while whether the job gets empty, as it does when it goes back.
    assert [job.ended(agent) for agent in job.agents[1:4]] == [0, 0, 0], job.story()
    since = take(others, signal.SIGKILL)
    went_back = job.wait("went_back", since)
    assert 0 < went_back["to"] <= went_back["step"] < went_back["to"] + 8
    job.finish(fault_free, [0, 0, 0, 0, *[-signal.SIGKILL] * 3])
    assert build_report(job.history()).failures == ()


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("has_primary", [False, True])
@pytest.mark.parametrize("engine", ["pipeline", "loop", "sharded"])
def test_most_nodes_vanish_in_silence_and_return_later(job: TrainJob, engine: str, has_primary: bool):
    """An own loop has its whole state on the node that is left; the others go back to their checkpoint."""
    words = job.command() if engine == "pipeline" else [SCRIPT]
    variables = {"STEPS": "400" if engine == "loop" else "150"} | ({"SHARDED": "1"} if engine == "sharded" else {})
    command = [*words, *RESUMES, "--snapshot.copies=1"]
    environment = {**variables, "SLOW_UNTIL": str(job.folder / "hurry")}
    for _ in range(3):
        job.torchrun(1, "3:8", command=command, environment=environment)
    pids = job.wait_size(3)
    job.wait("checkpoint")
    primary = next(agent for agent in job.agents if agent.pid == job.wait("view")["pid"])
    others = [agent for agent in job.agents if agent is not primary]
    vanishing = [primary, others[0]] if has_primary else others
    frozen = [pid for agent in vanishing for pid in (agent.pid, *children(agent.pid))]
    [survivor] = set(pids.values()) - set(frozen)
    surviving_agent = job.agent_of(survivor)

    since = job.poll()
    for pid in frozen:
        os.kill(pid, signal.SIGSTOP)
    job.wait_running(job.wait_members([survivor], since)["epoch"], 1, since)
    assert "most workers are unreachable" in job.output(surviving_agent)
    assert any(event["kind"] == "went_back" for event in job.events) == (engine != "loop")

    since = job.poll()
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    for pid in set(pids.values()) - {survivor}:
        job.wait_dead(pid)
    job.wait_running(job.wait_members(list(job.wait_size(3, since).values()), since)["epoch"], 3, since)
    job.hurry()
    assert [job.ended(agent) for agent in job.agents] == [0, 0, 0], job.story()
    assert digests(job.run_folder) == digests_alone(job.folder / "alone", *words, **variables)
    assert violations(check(job.run_folder, over=False)) == []


@slow
@pytest.mark.parametrize("step", [3, 11])
def test_a_loop_whose_workers_all_fail_goes_back_with_the_variables_of_its_script(job: TrainJob, step: int):
    """Before its first checkpoint, it goes back to its beginning."""
    (job.folder / "faults.toml").write_text(fault([0, 1], "forward", step))
    variables = {"ELASWAVE_FAULTS": str(job.folder / "faults.toml"), "ELASWAVE_SPARES": "1"}
    agent = job.torchrun(2, command=[SCRIPT, *RESUMES], environment=variables)
    assert job.ended(agent) == 0, job.story()
    assert warm.run([SCRIPT], timeout_s=120).stdout.splitlines()[-1] in job.output(agent)
    assert [event.to for event in job.history().went_back] == [step // 4 * 4]
    assert violations(check(job.run_folder, over=False)) == []  # the fixture waits for the end of all processes


@slow
def test_a_step_that_always_destroys_the_state_ends_the_job(job: TrainJob):
    (job.folder / "fatal.py").write_text(
        Path(SCRIPT).read_text().replace("        optimizer.step()\n", "        optimizer.step()\n" + FATAL)
    )
    agent = job.torchrun(1, command=["fatal.py", *RESUMES, "--elasticity.tries=2"])
    assert job.ended(agent) == 1, job.story()
    assert [event.to for event in job.history().went_back] == [4, 4]


FATAL = "        if step.number == 7:\n            os.kill(os.getpid(), 9)\n"
