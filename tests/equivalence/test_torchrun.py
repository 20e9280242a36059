"""The whole product under stock torchrun: real trainers are killed, hang, leave and come late.

Every job ends with the bits of the run of one worker without faults, survivors keep their processes, and nothing
is left over.
"""

import contextlib
import os
import re
import signal
import socket
from collections.abc import Mapping
from pathlib import Path

import pytest
from support.agents import COLD
from support.torchrun_job import ROOT, STEPS, TrainJob
from support.training import Starter, digests, history_of
from support.warm import TORCHRUN

from elaswave.cli import check, inject
from elaswave.errors import ConfigError
from elaswave.run.run_folder import job_name_of, name_of


def test_the_pipeline_of_the_readme_survives_a_kill_with_gloo(job: TrainJob, starter: Starter):
    """Its layers are narrower here, and its steps wait for the test. One worker without gloo is the reference."""
    config = "configs/train/gpt_pipeline.toml"  # the package's own: the job runs in another folder
    small = ["--model.width=16", "--model.sequence_length=8", "--training.steps=24"]
    small += ["--optimizer.name=support.paced:AdamW"]
    words = ["--rdzv-backend=elaswave", "--nproc-per-node=4", "-m", "elaswave.train", "--config", config]
    agent = job.start([TORCHRUN, *words, "--elasticity.collectives=gloo", *small])
    job.wait("step_committed", collectives="gloo")
    since = job.poll()
    assert inject.run(["kill", "3", "--runs", str(job.folder / "runs")]) == 0
    assert sorted(job.wait_size(3, since)) == [0, 1, 2]
    job.wait("step_committed", since, epoch=job.wait("view", since)["epoch"], collectives="gloo")
    job.hurry()
    text = (ROOT / config).read_text()
    overrides = [*small, "--elasticity.min_workers=1"]
    job.finish(digests(history_of(starter, job.folder / "one", workers=1, config=text, overrides=overrides)), [0])
    assert "is not restarted: --max-restarts is 0" in job.output(agent)
    assert name_of(job.run_folder) == job.wait("run")["name"] == "gpt_pipeline"
    assert job_name_of(job.run_folder) == "none", "it resumes the runs that were named so"


@pytest.mark.parametrize(
    "collectives", [pytest.param("auto", marks=pytest.mark.smoke), pytest.param("gloo", marks=pytest.mark.slow)]
)
def test_spares_take_the_places_of_the_killed_and_the_stopped(
    job: TrainJob, fault_free: dict[int, str], collectives: str
):
    """The job is cold, as only a new torchrun keeps our backend in spite of `--standalone`."""
    command = job.command(f"--elasticity.collectives={collectives}")
    job.torchrun(4, options=["--standalone"], command=command, environment={"ELASWAVE_SPARES": "1"}, launcher=COLD)
    pids = job.wait_size(4)
    job.wait_running(1, 4)
    since = 0
    for victim, number in ((0, signal.SIGKILL), (2, signal.SIGSTOP)):
        spare = job.wait("spare", since, what="ready")["pid"]
        since = job.poll()
        os.kill(pids[victim], number)
        job.wait_dead(pids[victim])
        pids[victim] = spare
        view = job.wait_members(list(pids.values()), since)
        assert [victim, spare] == [view["members"][victim][0], view["members"][victim][2]]
        job.wait_running(view["epoch"], 4, since)
    job.finish(fault_free, [0])
    assert sum(event["kind"] == "run" for event in job.events) == 1, "a spare begins no new run, whatever rank it takes"


def start_pair(job: TrainJob) -> tuple[dict[int, int], int, int]:
    """Two agents of two workers; returns rank -> pid, and which agent hosts the coordinator and which does not."""
    for _ in range(2):
        job.torchrun(2, "2:8")
    pids = job.wait_size(4)
    job.wait_running(1, 4)
    leading = job.wait("view")["pid"]
    first = [agent.pid for agent in job.agents].index(leading)
    return pids, first, 1 - first


def hurt(job: TrainJob, *faults: str) -> int:
    """`elaswave inject` on the job as it runs."""
    scenario = job.folder / "scenario.toml"
    scenario.write_text("".join(f"[[fault]]\n{fault}\n" for fault in faults))
    return inject.run([str(scenario), "--run", str(job.run_folder), "--seed", "7"])


@pytest.mark.parametrize("hosts_the_coordinator", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_an_agent_is_killed(job: TrainJob, fault_free: dict[int, str], hosts_the_coordinator: bool):
    pids, leader, other = start_pair(job)
    victim, spared = (leader, other) if hosts_the_coordinator else (other, leader)
    kept, lost = job.workers_of(pids, spared), job.workers_of(pids, victim)
    assert len(kept) == len(lost) == 2
    with pytest.raises(ConfigError, match="the job has 4 workers, counted from 0"):
        hurt(job, "ranks = [4]")
    with pytest.raises(ConfigError, match="is still running"):
        check.run([str(job.run_folder)])
    since = job.poll()
    ranks = [rank for rank, pid in pids.items() if pid in lost]
    whom = "victim = 'coordinator'" if hosts_the_coordinator else f"victim = 'agent'\nranks = {ranks[:1]}"
    held = next(rank for rank, pid in pids.items() if pid in kept)
    hold = f"what = 'hold'\nranks = [{held}]\nstep = 2\nphase = 'reduce'\nfor_s = 0.1"
    assert hurt(job, whom, hold, f"what = 'hog'\nranks = [{held}]\nprocesses = 1\nfor_s = 0.01") == 0
    faults = {event["what"] for event in job.events[since : job.poll()] if event["kind"] == "fault"}
    assert faults == {"kill", "hold", "hog", "heal"}
    for pid in lost:
        job.wait_dead(pid)
    view = job.wait_members(kept, since)
    job.wait_running(view["epoch"], 2, since)
    statuses: list[int | None] = [0, 0]
    statuses[victim] = -signal.SIGKILL
    job.finish(fault_free, statuses)
    with pytest.raises(ConfigError, match="has ended"):
        hurt(job, "ranks = [0]")


@pytest.mark.slow  # in `test_hosts.py`, a coordinator is cut off and comes back
def test_a_hung_coordinator_comes_back_as_a_node_and_the_other_agent_is_killed(
    job: TrainJob, fault_free: dict[int, str]
):
    pids, leader, other = start_pair(job)
    kept, hung = job.workers_of(pids, other), job.workers_of(pids, leader)
    since = job.poll()
    job.agents[leader].send_signal(signal.SIGSTOP)
    view = job.wait_members(kept, since)
    job.wait_running(view["epoch"], 2, since)
    since = job.poll()
    job.agents[leader].send_signal(signal.SIGCONT)
    for pid in hung:
        job.wait_dead(pid)
    again = job.wait_size(4, since)
    assert set(kept) < set(again.values())
    view = job.wait_members(list(again.values()), since)
    job.wait_running(view["epoch"], 4, since)  # newcomers hold state once they have committed a step

    kept = job.workers_of(again, leader)
    since = job.poll()
    job.agents[other].kill()
    view = job.wait_members(kept, since)
    job.wait_running(view["epoch"], 2, since)
    statuses: list[int | None] = [0, 0]
    statuses[other] = -signal.SIGKILL
    job.finish(fault_free, statuses)


def test_a_frozen_host_is_fenced_when_it_wakes(job: TrainJob, fault_free: dict[int, str]):
    """Its workers wake first, with nobody to tell them: none of their steps may count."""
    pids, leader, other = start_pair(job)
    kept, frozen = job.workers_of(pids, leader), job.workers_of(pids, other)
    since = job.poll()
    for pid in (job.agents[other].pid, *frozen):
        os.kill(pid, signal.SIGSTOP)
    view = job.wait_members(kept, since)
    reached = job.wait_running(view["epoch"], 2, since)
    for pid in frozen:
        os.kill(pid, signal.SIGCONT)
    job.wait_running(view["epoch"], 2, job.poll())
    job.agents[other].send_signal(signal.SIGCONT)
    for pid in frozen:
        job.wait_dead(pid)
    again = job.wait_size(4, since)
    assert set(kept) < set(again.values())
    job.finish(fault_free, [0, 0])
    late = [e for e in job.events if e["kind"] == "step_committed" and e["pid"] in frozen and e["step"] > reached]
    assert not late


OWN = [
    f"--training.steps={STEPS}",
    "--training.train_batch_size=32",
    "--training.micro_batch_size=4",
    "--elasticity.suspicion_s=1",
]


@pytest.mark.slow
def test_a_script_of_ones_own_survives_a_kill(job: TrainJob, tmp_path: Path):
    """Though somebody edits it while the job runs."""
    alone, script = TrainJob(tmp_path / "alone"), tmp_path / "mine.py"
    script.write_text((ROOT / "tests/support/scripts/own_script.py").read_text())
    try:
        modes = ["--parallelism.stages=2"]
        job.torchrun(2, command=[str(script), *OWN, *modes])
        alone.hurry()
        alone.torchrun(1, command=[str(ROOT / "tests/support/scripts/own_script.py"), *OWN])
        pids = job.wait_size(2)
        job.wait_running(1, 2)
        since = job.poll()
        script.write_text("this is no Python")
        os.kill(pids[1], signal.SIGKILL)
        job.wait_members([pids[0]], since)
        assert job.wait_size(2, since)[0] == pids[0]
        job.wait_running(3, 2, since)
        assert alone.ended(alone.agents[0]) == 0
        job.finish(digests(alone.history()), [0])
    finally:
        alone.close()


@pytest.mark.slow
def test_a_job_that_is_short_of_workers_says_so_and_goes_on_with_more(job: TrainJob, fault_free: dict[int, str]):
    command = job.command("--elasticity.min_workers=2")
    first = job.torchrun(1, "1:8", command=command)
    job.wait_output(first, "it has 1, elasticity.min_workers = 2; start another torchrun")
    job.torchrun(1, "1:8", command=command)
    job.wait_output(first, "the job resumes with 2 workers")
    job.finish(fault_free, [0, 0])
    assert {len(mine) for mine in job.micro_batches()} == {4}, "no step was done by one alone"


@pytest.mark.slow
def test_a_long_pause_saves_the_step_and_goes_on_with_a_new_node(job: TrainJob, fault_free: dict[int, str]):
    command = job.command(
        "--elasticity.min_workers=2", "--elasticity.wait_for_workers_s=30", "--checkpoint.save_last=true"
    )
    _, second = (job.torchrun(1, "1:8", command=command) for _ in range(2))
    job.wait_running(1, 2)
    second.kill()
    saved = job.wait("checkpoint")
    job.torchrun(1, "1:8", command=command)
    job.finish(fault_free, [0, -signal.SIGKILL, 0])
    assert saved["step"] < max(fault_free)


@pytest.mark.slow
def test_workers_that_do_not_fit_are_told_why_and_the_others_go_on(job: TrainJob, fault_free: dict[int, str]):
    good = job.torchrun(1, "1:8")
    other_torch = [str(ROOT / "tests/support/scripts/other_torch.py"), "--config", str(job.config)]
    job.wait_running(1, 1)
    told = {
        job.torchrun(1, "1:8", command=job.command("--training.seed=8")): "training.seed is 8 here, ",
        job.torchrun(1, "1:8", command=other_torch): "runs torch 2.0.0, the job runs torch 2.",
        job.torchrun(1, "1:8", environment={"ELASWAVE_SECRET": "0" * 32}): "does not know this job's secret",
    }
    for agent, complaint in told.items():
        assert job.ended(agent) == 1
        assert f"{complaint}" in job.output(agent)
    assert good.poll() is None
    job.finish(fault_free, [0, 1, 1, 1])


def test_what_cannot_work_ends_with_a_reason(tmp_path: Path):
    small = tmp_path / "small.txt"
    small.write_text("x" * 50)
    with contextlib.closing(socket.create_server(("127.0.0.1", 0))) as stranger, contextlib.ExitStack() as stack:

        def start(
            name: str, *overrides: str, port: int | None = None, environment: Mapping[str, str] | None = None
        ) -> TrainJob:
            job = TrainJob(tmp_path / name, environment)
            stack.callback(job.close)
            job.port = job.port if port is None else port
            job.torchrun(1, command=job.command(*overrides))
            return job

        wrong = {
            "training.stepz = '8': unknown key; did you mean training.steps?": start("key", "--training.stepz=8"),
            "has 50 tokens, that is 6 samples of 8; one step needs training.train_batch_size = 8": start(
                "corpus", "--data.source=text", f"--data.path={small}"
            ),
            "cannot create the run folder /proc/nowhere/": start(
                "folder", environment={"ELASWAVE_RUNS": "/proc/nowhere"}
            ),
            f"{stranger.getsockname()[1]}: the peer accepts connections but does not answer": start(
                "port", "--elasticity.wait_for_workers_s=3", port=stranger.getsockname()[1]
            ),
            "waited 0.5 s for workers: 0 of 1 workers are here": start(
                "wait", "--elasticity.start_timeout_s=0.5", environment={"ELASWAVE_FORK_SERVER": "0"}
            ),
        }
        for complaint, job in wrong.items():
            assert job.ended(job.agents[0]) == 1
            shown = job.output(job.agents[0])
            assert re.search(rf"elaswave: error: .*{re.escape(complaint)}", shown), shown
            assert "Traceback" not in shown
            assert not job.left_over()


@pytest.mark.slow
def test_state_that_is_gone_ends_the_job(job: TrainJob):
    agent = job.torchrun(4, command=job.command("--snapshot.copies=1"), environment={"ELASWAVE_SPARES": "1"})
    pids = job.wait_size(4)
    job.wait_running(1, 4)
    for rank in (1, 2):
        os.kill(pids[rank], signal.SIGKILL)
    assert job.ended(agent) == 1
    shown = job.output(agent)
    assert "are gone with all their snapshots" in shown
    assert "Traceback" not in shown
    assert not job.left_over()
