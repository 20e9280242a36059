"""How jobs end under torchrun: the script leaves its loop, workers fail, or the job is told to stop."""

import os
import re
import shutil
import signal
import sys
from collections.abc import Sequence

import pytest
from support.agents import COLD, TORCHRUN
from support.terminal import Terminal
from support.torchrun_job import ROOT, TrainJob

from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest

SETTINGS = ["--training.steps=60", "--training.train_batch_size=16", "--training.micro_batch_size=4"]


def command(how: str, *settings: str) -> Sequence[str]:
    return [str(ROOT / "tests/support/scripts/leaving_script.py"), how, *SETTINGS, "--run.progress=false", *settings]


def test_a_script_leaves_its_loop_and_another_start_goes_on(job: TrainJob):
    """All leave after step 3, which is saved; the next start decides there anew, and one rank alone leaves."""
    job.hurry()
    kept = ["--checkpoint.every_steps=50", "--checkpoint.resume=auto"]
    first = job.torchrun(2, command=command("all", *kept))
    assert job.ended(first) == 0, job.story()
    shown = job.output(first)
    assert "begins with step 1" in shown
    behind = re.findall(r"behind the loop: step 3, weights \S+", shown)
    assert len(behind) == 2, shown
    assert behind[0] == behind[1]
    saved = job.run_folder / "checkpoints" / "step-00000003"
    assert read_manifest(saved).step == 3
    assert {e["reason"] for e in job.events if e["kind"] == "left"} == {"ended by the script"}

    alone = job.torchrun(2, command=command("one", *kept), environment={"ELASWAVE_MAY_DIFFER": "1"})
    assert job.ended(alone) == 1, job.story()
    shown = job.output(alone)
    assert f"resumes from {saved}" in shown
    last = shown.strip().splitlines()[-1]
    assert re.search(r"elaswave: error: rank 1 has left the training loop after step 3, and rank 0 continues", last), (
        shown
    )
    assert "Traceback" not in shown


def test_one_worker_that_fails_is_replaced_and_a_bug_of_all_ends_the_job(job: TrainJob):
    job.hurry()
    flaky = job.torchrun(2, command=command("flaky"))
    assert job.ended(flaky) == 0, job.story()
    shown = job.output(flaky)
    assert shown.count("Traceback") == 1
    assert "behind the loop: step 60" in shown
    assert any("the disk of rank 1 is flaky" in e["reason"] for e in job.events if e["kind"] == "view")

    spared = {"ELASWAVE_SPARES": "1"}  # a spare that takes a place finds nobody who has the state
    bug = job.torchrun(2, command=command("bug"), environment=spared)
    assert job.ended(bug) == 1, job.story()
    shown = job.output(bug)
    assert shown.count("Traceback") == 1
    assert shown.strip().endswith("every worker has failed in step 4: ValueError: a bug that all workers meet")
    assert "step 3 is saved" in shown


@pytest.mark.parametrize(
    ("how", "settings"),
    [
        ("nan", ["--parallelism.stages=2"]),
        pytest.param("nan", ["--checkpoint.every_steps=50"], marks=pytest.mark.slow),
        pytest.param("label", ["--parallelism.stages=2"], marks=pytest.mark.slow),
    ],
)
def test_an_error_in_one_stage_leaves_the_last_good_step_and_nothing_unfinished(job: TrainJob, how, settings):
    job.hurry()
    agent = job.torchrun(2, command=command(how, *settings), environment={"ELASWAVE_SPARES": "1"})
    assert job.ended(agent) == 1, job.story()
    saved = folders.resolve(str(job.run_folder))
    last = job.history().commits[-1]
    assert read_manifest(saved).digest == last.digest
    assert re.search(rf"step {last.step} is saved\. To resume: .*resume=\S+{saved.name}", job.output(agent))
    assert not [*job.run_folder.rglob(".step-*")]


def test_a_job_that_is_told_to_stop_saves_the_step_and_says_how_to_go_on(job: TrainJob):
    """On two nodes, which may hear of it in different steps; a shell script of the user's own starts each worker."""
    wrapper = job.folder / "wrapper.sh"
    wrapper.write_text(f'#!/usr/bin/env bash\nulimit -c 0\n{sys.executable} "$@"\n')
    wrapper.chmod(0o755)
    started = [str(wrapper), *command("never")]
    agents = [job.torchrun(1, "2:2", options=["--no-python"], command=started) for _ in range(2)]
    job.wait_running(1, 2)
    for agent in agents:
        agent.send_signal(signal.SIGTERM)
    assert [job.ended(agent) for agent in agents] == [128 + signal.SIGTERM] * 2, job.story()
    shown = "".join(map(job.output, agents))
    told = re.search(r"stopped after step (\d+) of 60\. To resume: .*--checkpoint.resume=(\S+)", shown)
    assert told, shown
    assert told[2].endswith(f"last/step-{int(told[1]):08d}")
    assert read_manifest(job.run_folder / "last" / f"step-{int(told[1]):08d}").step == int(told[1])
    assert "behind the loop" not in shown
    assert "Traceback" not in shown
    job.check_clean()


@pytest.mark.slow
def test_a_job_left_alone_for_weeks_saves_at_slurms_notice_and_goes_on_from_a_whole_checkpoint(job: TrainJob):
    """Under nohup, without a home, its logs cleaned away; the script knows nothing of the settings of checkpoints."""
    checkpoints = {"ELASWAVE_CHECKPOINT_EVERY_STEPS": "1", "ELASWAVE_CHECKPOINT_RESUME": "auto"}
    job.environment |= {**checkpoints, "ELASWAVE_SECRET": "", "HOME": "/proc/nobody"}
    options = ["--rdzv-backend=elaswave", f"--rdzv-id={job.run_id}", "--nproc-per-node=2", "--max-restarts=9"]
    agent = job.start(["nohup", *TORCHRUN, *options, "--log-dir=logs", "--redirects=1", *command("never")])
    job.wait_running(1, 2)
    agent.send_signal(signal.SIGHUP)
    shutil.rmtree(job.folder / "logs")
    job.replace_one(2)
    job.wait_checkpoints(2)
    for pid in job.left_over():
        os.kill(pid, signal.SIGUSR1)  # as Slurm sends it: to all processes
    assert job.ended(agent) == 128 + signal.SIGUSR1, job.story()
    older, newest = folders.list_checkpoints(job.run_folder / "checkpoints")
    assert re.search(rf"To resume: .*--checkpoint.resume=\S*{newest.name} .*torchrun --", job.output(agent))

    (newest / "__0_0.distcp").write_bytes(b"")
    job.hurry()
    again = job.torchrun(2, command=command("never"), launcher=COLD)  # torch reads HOME when it loads
    assert job.ended(again) == 0, job.story()
    assert job.output(again).count(f"skipping {newest}, which is damaged") == 1
    assert f"resumes from {older}" in job.output(again)


@pytest.mark.slow
@pytest.mark.parametrize(
    "launcher",
    [
        [sys.executable, "-m", "elaswave", "run", "--workers=2"],
        [*TORCHRUN, "--rdzv-backend=elaswave", "--nproc-per-node=2"],
    ],
    ids=["run", "torchrun"],
)
def test_a_job_whose_terminal_is_closed_saves_its_step(launcher, job: TrainJob):
    script = command("never", "--checkpoint.every_steps=50", "--run.progress=true")
    terminal = Terminal([*launcher, *script], cwd=job.folder, env=job.environment)
    try:
        job.wait_running(1, 2)
        terminal.hang_up()
        status = terminal.process.wait(60)
    finally:
        terminal.close()
    (saved,) = folders.list_checkpoints(job.run_folder / "checkpoints")
    assert read_manifest(saved).step == max(commit.step for commit in job.history().commits)
    assert status == 128 + signal.SIGHUP
