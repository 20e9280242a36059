"""A loop that a script writes itself ends with the bits of one process, whatever workers it loses."""

import re
import signal
from functools import cache
from pathlib import Path

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob, run_to_end
from support.training import fault

from elaswave.cli import inject
from elaswave.faults.checker import check, violations
from elaswave.state.checkpoint import folders

SCRIPT = str(ROOT / "tests/support/scripts/loop_script.py")
SPEECH = re.compile(r"step (\d+) loss (\S+)")


@cache
def alone(what: str, *settings: str, status: int = 0, **variables: str) -> str:
    """What the script prints in one process."""
    done = warm.run([SCRIPT, what, *settings], timeout_s=150, **variables)
    assert done.returncode == status, done.stderr
    return done.stdout + done.stderr * (status > 0)


def bits(shown: str) -> set[str]:
    return set(re.findall(r"bits (\w+)", shown))


@pytest.mark.parametrize(
    ("what", "device", "faults"),
    [
        ("images", "cpu", [([1], "forward", 2), ([0], "forward", 7, "stop")]),
        ("phases", "pretend", [([1], "backward", 2), ([0], "snapshot", 12), ([2], "commit", 14)]),
        pytest.param(
            "mixed", "cpu", [([2], "forward", 2), ([0], "reduce", 8), ([1], "reduce", 14)], marks=pytest.mark.slow
        ),
        pytest.param("apart", "cpu", [([1], "backward", 4), ([0], "commit", 9)], marks=pytest.mark.slow),
    ],
)
def test_a_loop_that_loses_workers_has_the_bits_of_one_process(
    what, device, faults, job: TrainJob, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setenv("BEST", str(tmp_path / "best.pt"))
    numerics = f"--training.numerics={'compact' if what == 'apart' else 'exact'}"
    expected = alone(what, numerics)
    there = pretended.environment() if device != "cpu" else {}
    (tmp_path / "faults.toml").write_text("".join(fault(*one) for one in faults))
    environment = {
        "ELASWAVE_FAULTS": str(tmp_path / "faults.toml"),
        "ELASWAVE_SPARES": "1",
        "IDLE_CORE": "1",
        **there,
        "BEST": str(tmp_path / "folder-{}" / "best.pt"),  # of each process, as hydra makes them
        **({"COMPLETE_AT": {"phases": "10", "mixed": "5"}[what]} if len(faults) == 3 else {}),
    }
    settings = [numerics, f"--training.device={device}", "--elasticity.hang_s=6", "--checkpoint.every_steps=2"]
    agent = job.torchrun(3, command=[SCRIPT, what, *settings], environment=environment)
    assert job.ended(agent) == 0, job.story()
    shown = job.output(agent)
    assert len(job.history().faults) == len(faults), job.story()
    assert bits(shown) == bits(expected), job.story()
    last = max(commit.step for commit in job.history().commits)
    assert folders.list_checkpoints(job.run_folder / "checkpoints")[-1].name == f"step-{last:08d}"
    assert dict(SPEECH.findall(shown)).items() <= dict(SPEECH.findall(expected)).items()
    assert len([*tmp_path.glob("folder-*")]) == (what == "phases")  # also after its worker was lost
    assert violations(check(job.run_folder)) == []


@pytest.mark.slow
def test_loops_over_tables_and_streams_that_lose_workers_have_the_bits_of_one_process(tmp_path: Path):
    faults = [([1], "forward", 4), ([0], "reduce", 13), ([2], "forward", 26), ([1], "reduce", 38), ([0], "reduce", 42)]
    shown = run_to_end(tmp_path, 3, [SCRIPT, "tables"], {"ELASWAVE_SPARES": "0"}, faults=faults)
    assert bits(shown) == bits(alone("tables")) != set(), shown


@pytest.mark.slow
def test_a_script_with_lazy_imports_has_the_same_bits_after_a_failure_and_a_resume(tmp_path: Path):
    script = str(ROOT / "tests/support/scripts/lazy_script.py")
    saving = {"EVERY_STEPS": "5", "KEEP": "9", "FOLDER": str(tmp_path / "saved")}
    variables = {f"ELASWAVE_CHECKPOINT_{name}": value for name, value in saving.items()}
    shown = run_to_end(tmp_path, 2, [script], variables | {"ELASWAVE_SPARES": "1"}, faults=[([1], "forward", 6)])
    healthy = warm.run([script], timeout_s=150)
    resumed = warm.run([script], timeout_s=150, ELASWAVE_CHECKPOINT_RESUME=str(tmp_path / "saved/step-00000010"))
    assert bits(shown) == bits(healthy.stdout) == bits(resumed.stdout) != set(), (shown, healthy, resumed)
    assert "keeps its own" not in shown + resumed.stderr


@pytest.mark.smoke
def test_workers_are_killed_while_a_newcomer_is_given_the_state(job: TrainJob, tmp_path: Path):
    """Somebody kills a worker of a running loop; its successor dies as it is given the state, and so does the giver."""
    expected = alone("distill")
    (tmp_path / "faults.toml").write_text(fault([2], "migrate", 1, newcomer=True) + fault([0], "migrate", 2))
    (tmp_path / "now.toml").write_text("[[fault]]\nranks = [2]\n")
    agent = job.torchrun(
        3,
        command=[SCRIPT, "distill"],
        environment={"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "1"},
    )
    job.wait("step_committed")
    assert inject.run([str(tmp_path / "now.toml"), "--run", str(job.run_folder)]) == 0
    faults = [job.wait("fault", target_rank=rank, phase="migrate") for rank in (0, 2)]
    job.wait_size(3, since=max(map(job.events.index, faults)))
    job.hurry()
    assert job.ended(agent) == 0, job.story()
    assert bits(job.output(agent)) == bits(expected), job.story()
    assert violations(check(job.run_folder)) == []


@pytest.mark.slow
@pytest.mark.parametrize(("gpus", "what"), [("apart", "distill"), ("shared", "narrow")])
def test_sums_and_weights_travel_by_nccl_where_each_worker_has_a_gpu(gpus, what, job: TrainJob, tmp_path: Path):
    """If two workers share a GPU at first, the second one is replaced by one that has its own.

    A loss leaves the others in an operation that never ends, where they hear of no view.
    """
    order = tmp_path / "die"
    environment = {**pretended.environment(), "COPIES": "1", "GLOO_FOR_NCCL": gpus, "DIES_IN_NCCL": str(order)}
    agent = job.torchrun(3, command=[SCRIPT, what, "--training.device=pretend"], environment=environment)
    if gpus == "shared":
        job.wait("step_committed", step=5)
        (tmp_path / "now.toml").write_text(fault([1], "reduce", 1))
        assert inject.run([str(tmp_path / "now.toml"), "--run", str(job.run_folder)]) == 0
        job.wait("fault")
        assert not [event for event in job.events if "collectives" in event]
        assert {"share a GPU" in event["message"] for event in job.events if event["kind"] == "error"} == {True}
    job.wait("step_committed", collectives="nccl")
    since = job.poll()
    order.touch()
    job.wait("death", since)
    job.wait_size(3, since)
    job.wait("step_committed", job.poll(), collectives="nccl")
    job.hurry()
    assert job.ended(agent) == 0, job.story()
    assert bits(job.output(agent)) == bits(alone(what)), job.story()
    assert violations(check(job.run_folder)) == []


@pytest.mark.slow
def test_a_worker_that_hangs_while_the_others_stand_still_in_nccl_is_replaced(job: TrainJob, tmp_path: Path):
    order = tmp_path / "hang"
    environment = {**pretended.environment(), "COPIES": "1", "GLOO_FOR_NCCL": "apart", "HANGS_IN_NCCL": str(order)}
    settings = ["--training.device=pretend", "--elasticity.hang_s=4", "--elasticity.hang_factor=2"]
    settings.append("--elasticity.collective_timeout_s=40")  # gives the patience if it hangs behind the batches
    agent = job.torchrun(3, command=[SCRIPT, "distill", *settings], environment=environment)
    job.wait("step_committed", collectives="nccl")
    job.wait("step_committed", job.poll(), collectives="nccl")
    order.touch()
    death = job.wait("death")
    assert death["rank"] == 1
    assert "hangs" in death["evidence"]
    job.hurry()
    assert job.ended(agent) == 0, job.story()
    assert len([event for event in job.events if event["kind"] == "death"]) == 1
    assert bits(job.output(agent)) == bits(alone("distill")), job.story()


@pytest.mark.slow
def test_workers_that_leave_together_hand_over_the_state_that_only_they_have(job: TrainJob):
    leaving = {"COPIES": "1", "LEAVERS": "01", "STOP_AT": "3"}
    agent = job.torchrun(3, command=[SCRIPT, "distill"], environment=leaving)
    job.wait("left", reason="asked to leave")
    job.hurry()
    assert job.ended(agent) == 0, job.story()
    assert bits(job.output(agent)) == bits(alone("distill")), job.story()
    assert [one["step"] for one in job.events if one["kind"] == "left"][:2] == [3, 3]


@pytest.mark.smoke
def test_a_loop_is_left_and_gone_on_with(job: TrainJob, tmp_path: Path):
    """A plain process is interrupted, and the next one goes on. All workers leave after step 4, and the next start goes
    on from there; then one rank leaves alone, which is an error.
    """
    whole, kept = alone("images"), ["--checkpoint.every_steps=50", "--checkpoint.resume=auto"]
    plain = [*kept, f"--checkpoint.folder={tmp_path / 'plain'}"]
    told = alone("interrupted", *plain, status=128 + signal.SIGINT)
    assert "SIGINT: ending after the current step" in told
    assert "stopped after step 6 of " in told
    assert f" interrupted {' '.join(plain)}\n" in told.partition("To resume: ")[2], "the same command finds it"
    assert "argument 1 was interrupted, and is images" in alone("images", *plain, status=1)
    same_training = {"ELASWAVE_MAY_DIFFER": "1"}
    again = alone("images", *plain, **same_training)
    assert "step 6 " not in again
    assert bits(again) == bits(whole)
    first = job.torchrun(2, command=[SCRIPT, "leave-all", *kept])
    assert job.ended(first) == 0, job.story()
    assert (job.run_folder / "checkpoints" / "step-00000004").is_dir()
    again = job.torchrun(1, command=[SCRIPT, "images", *kept], environment=same_training)
    assert job.ended(again) == 0, job.story()
    assert "step 4 " not in job.output(again)
    assert bits(job.output(again)) == bits(whole)
    one = job.torchrun(2, command=[SCRIPT, "leave-one"])
    assert job.ended(one) == 1, job.story()
    assert (
        "rank 0 continues after step 4, but rank 1 has ended its training after step 4: every worker must"
        in job.output(one)
    )


PAUSES = """
import ctypes, sys, torch
import elaswave as ew
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(8, 4), 2), batches_per_step=2, steps=4):
        for batch in step:
            model(batch).sum().backward()
        optimizer.step()
        if step.number == 2:
            ctypes.PyDLL(None).system(b"sleep 4")  # as a garbage collection: it keeps the lock, and no signal ends it
"""


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "workers"), [(1, 1), (1, 2), (2, 1)])
def test_workers_that_all_pause_for_longer_than_their_lease_are_left_running(job: TrainJob, nodes: int, workers: int):
    (job.folder / "train.py").write_text(PAUSES)
    for _ in range(nodes):
        job.torchrun(workers, str(nodes), options=["--rdzv-conf=suspicion_s=1,heartbeat_s=0.1"], command=["train.py"])
    assert [job.ended(agent) for agent in job.agents] == [0] * nodes, job.story()
    assert not job.history().deaths
    assert "the state might be lost with it: its heartbeats stopped at train.py:13" in job.output(job.agents[0])


def test_a_weight_that_a_script_changes_on_one_worker_only_is_named(job: TrainJob):
    agent = job.torchrun(2, command=[SCRIPT, "stray"])
    assert job.ended(agent) == 1, job.story()
    assert "job.keep = '5.weight': differs between the workers after step 2." in job.output(agent)
