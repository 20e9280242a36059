"""When NCCL gives wrong bytes, fails, hangs or crashes, a job says so, and ends with the bits of a healthy one."""

import json
import os
import subprocess
import sys
from functools import cache

import pytest
from support import warm
from support.cuda.course import CACHED_BYTES, KILL_AT, STEPS
from support.cuda.jobs import MARKS, TIMEOUT_S, run_job
from support.cuda.machine import HERE, Machine

from elaswave.launch.restarts.agent.restart_coordinator import AGAIN

pytestmark = MARKS
SCRIPTS = {"loop": HERE / "own_loop_script.py", "pipeline": HERE / "pipeline_script.py"}
FAILS_WITH_NCCL = """
import sys, torch
from accelerate import Accelerator
accelerator = Accelerator()
torch.manual_seed(0)
model = torch.nn.Linear(4, 4)
loader = torch.utils.data.DataLoader(torch.ones(32, 4), 2)
model, optimizer, loader = accelerator.prepare(model, torch.optim.SGD(model.parameters()), loader)
for step, x in enumerate(loader, 1):
    accelerator.backward(model(x).sum())
    assert step < 3 or not Accelerator.__module__.startswith("elas"), "unforeseen"
    optimizer.step()
"""


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    return cache(lambda case: train(tmp_path_factory.mktemp("healthy"), case))


def train(folder, case, faults="", after=0, **options):
    """The `faults` of `driver/nccl.c` begin after a step, or with the job."""
    (folder / "machine").mkdir()
    for fault in () if after else faults.split():
        (folder / f"machine/nccl-{fault}").touch()
    words = case.split()
    return run_job(folder, [SCRIPTS[words[0]], *words], NCCL_FAULTS=faults, FAULTS_AFTER=str(after), **options)


def last_transport(run):
    assert run.commits[-1]["step"] == STEPS
    return run.commits[-1].get("collectives", "links")


@pytest.mark.parametrize(
    ("case", "route"),
    [("loop", "reductions"), ("loop sharded", "sends"), ("loop sharded", "all-gathers"), ("pipeline 1", "sends")],
)
def test_no_update_is_made_from_wrong_bytes(case, route, healthy, tmp_path):
    run = train(tmp_path, case, f"wrong-{route}")
    run.check_same_bits(healthy(case))
    assert run.output.count(f"its {route} have given wrong results") == 1, run.output
    assert last_transport(healthy(case)) == "nccl"
    assert last_transport(run) == "links"
    assert run.gpus_used == [0, 1]


def test_nccl_is_proved_again_after_a_replacement(healthy, tmp_path):
    run = train(tmp_path, "loop sharded", "wrong-sends", after=KILL_AT, kill_at=KILL_AT, spares=1)
    run.check_same_bits(healthy("loop sharded"))
    assert "its sends have given wrong results" in run.output


@pytest.mark.parametrize("faults", ["error", "error unwatched"])
def test_an_error_of_the_network_ends_no_worker(faults, healthy, tmp_path):
    run = train(tmp_path, "loop sharded", faults, after=KILL_AT)
    run.check_same_bits(healthy("loop sharded"))
    assert "falls back to the built-in transport, and tries again" in run.output
    assert last_transport(run) == "nccl"
    assert len({entry.pid for entry in run.machine.log("nccl-forms")}) == 2


def test_an_abort_waits_for_an_open_batch_of_sends(healthy, tmp_path):
    """The stand-in reports a communicator that is used after its abort."""
    run = train(tmp_path, "loop sharded dies-in-sends", "slow-batches", after=KILL_AT - 1)
    run.check_same_bits(healthy("loop sharded"))
    assert "died: SIGKILL" in run.output


def test_nccl_that_hangs_on_probation_is_given_up_early(healthy, tmp_path):
    run = train(tmp_path, "loop sharded", "stall", ELASWAVE_SETTINGS="--elasticity.collective_timeout_s=32")
    run.check_same_bits(healthy("loop sharded"))
    assert "has not ended within 8 s" in run.output
    assert run.gpus_used == [0, 1]


@pytest.mark.parametrize(
    ("case", "settings", "origin"),
    [("loop", "", "its beginning"), ("loop sharded", "--checkpoint.every_steps=2", "the checkpoint of step")],
)
def test_after_a_crash_inside_nccl_the_job_starts_again_without_it(case, settings, origin, healthy, tmp_path):
    run = train(tmp_path, case, "crash", after=KILL_AT + 1, ELASWAVE_SETTINGS=settings)
    run.check_same_bits(healthy(case))
    assert run.output.count("Fatal Python error") == run.output.count("(ncclAllGather+") == 2, run.output
    assert f"after a crash inside NCCL; the job goes back to {origin}" in run.output
    assert "most workers have crashed inside it" in run.output
    assert last_transport(run) == "links"
    assert run.workers_at_end == 2


def test_the_probation_of_an_unedited_script_lasts_until_nccl_has_carried_two_steps(tmp_path):
    (tmp_path / "train.py").write_text(FAILS_WITH_NCCL)
    run = run_job(tmp_path, ["train.py"], ELASWAVE_FALLBACK="1")
    assert 2 in run.losses
    assert AGAIN in run.output


def test_the_cache_of_torch_is_emptied_for_nccl(tmp_path):
    reserved = [entry.number for entry in train(tmp_path, "loop full-cache").machine.log("reserved")]
    assert max(reserved) < CACHED_BYTES


@pytest.mark.parametrize(
    ("fault", "levels"),
    [("none", {"NCCL job": "ok", "NCCL abort": "ok"}), ("wrong-reductions", {"NCCL job": "failure"})],
)
def test_doctor_tries_nccl_and_leaves_a_report_without_secrets(fault, levels, tmp_path):
    machine = Machine(tmp_path / "machine")
    environment = warm.inherited() | machine.variables()
    environment |= {"PATH": f"{tmp_path}:{os.environ['PATH']}", "NCCL_PLUGIN_TOKEN": "open-sesame"}
    environment["ELASWAVE_SETTINGS"] = f"--checkpoint.folder={tmp_path}/saved --checkpoint.every_steps=1"
    (machine.folder / f"nccl-{fault}").touch()
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho GPU0 X NV18\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    command = [sys.executable, "-m", "elaswave", "doctor"]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S)
    assert done.returncode == (fault != "none"), done.stdout + done.stderr
    text = (tmp_path / done.stdout.split()[-1]).read_text()
    report = json.loads(text)
    assert {row["what"]: row["level"] for row in report["findings"] if row["what"].startswith("NCCL ")} == levels
    assert len(report["gpus"]["devices"]) == 2
    assert report["gpus"]["topology"] == ["GPU0 X NV18"]
    assert report["releases"]["torch"]
    assert "open-sesame" not in text
    assert machine.log("nccl-aborted") if fault == "none" else "have given wrong results" in text
    assert not (tmp_path / "saved").exists()
