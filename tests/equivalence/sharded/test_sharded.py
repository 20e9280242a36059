"""A script whose model FSDP2 has sharded ends with the bits of one process, whatever workers it loses."""

import re
from functools import cache
from pathlib import Path

import pytest
import torch
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.cli.main import main
from elaswave.faults.checker import check, violations

SCRIPT = str(ROOT / "tests/support/scripts/sharded_script.py")
HABITS = str(ROOT / "tests/support/scripts/sharded_habits.py")
TOLD = re.compile(r"^(?:step|bits|evaluated).*", re.MULTILINE)


@cache
def alone(what: str, *settings: str) -> list[str]:
    done = warm.run([SCRIPT, what, *settings], timeout_s=150)
    assert done.returncode == 0, done.stderr
    return TOLD.findall(done.stdout)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Where one process with a sharded model has left its checkpoints."""
    return tmp_path_factory.mktemp("checkpoints")


def told(what: str, folder: Path) -> list[str]:
    if what not in ("simple", "replicas"):
        return alone("plain_experts" if what == "experts" else what)
    return alone("simple", f"--checkpoint.folder={folder}", "--checkpoint.every_steps=8")


@pytest.mark.slow
def test_a_sharded_model_has_the_bits_of_a_plain_one_and_goes_on_from_a_checkpoint(
    folder: Path, job: TrainJob, tmp_path: Path
):
    expected = told("simple", folder)
    assert expected == alone("plain")
    stored = folder / "step-00000008"
    agent = job.torchrun(2, command=[SCRIPT, "simple", f"--checkpoint.resume={stored}"])
    assert job.ended(agent) == 0, job.story()
    assert TOLD.findall(job.output(agent)) == expected[8:]
    assert main(["export", str(stored), str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors")["words.weight"].shape == (67, 44)


@pytest.mark.parametrize(
    ("what", "workers", "faults"),
    [
        ("replicas", 4, [([1], "backward", 8), ([3], "commit", 9)]),
        # the first one is lost when nobody has copies of its rows yet
        ("rich", 3, [([2], "restore", 1), ([1], "forward", 3), ([0], "snapshot", 5)]),
        pytest.param("named", 4, [([1], "forward", 2), ([2], "reduce", 4)], marks=pytest.mark.slow),
        pytest.param("experts", 3, [([1], "forward", 3)], marks=pytest.mark.slow),
        pytest.param("compiled", 3, [([1], "forward", 2), ([2], "reduce", 3)], marks=pytest.mark.slow),
    ],
)
@pytest.mark.smoke
def test_lost_workers_change_no_bit(what, workers, faults, folder: Path, job: TrainJob, tmp_path: Path):
    (tmp_path / "faults.toml").write_text("".join(fault(*entry) for entry in faults))
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "1"}
    command = [SCRIPT, what, "--checkpoint.every_steps=4"]
    agent = job.torchrun(workers, command=command, environment=environment)
    assert job.ended(agent) == 0, job.story()
    assert sorted(TOLD.findall(job.output(agent))) == sorted(told(what, folder)), job.story()
    assert len(job.history().faults) == len(faults), job.story()
    assert violations(check(job.run_folder)) == []


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize(("what", "device"), [("simple", "pretend"), ("replicas", "cpu"), ("partners", "cpu")])
def test_optimizers_of_unsharded_parameters_survive_failures_and_the_main_worker_stays_rank_0_of_torch(
    what, device, job: TrainJob, tmp_path: Path
):
    """The script checks the rank in every step, also when the first one is back."""
    whole = {"WHOLE": "1", "STEPS": "6", **(pretended.environment() if device == "pretend" else {})}
    workers, reference = {"simple": (1, "simple"), "replicas": (1, "plain"), "partners": (2, "partners")}[what]
    healthy = job.torchrun(workers, command=[SCRIPT, reference], environment=whole)
    assert job.ended(healthy) == 0, job.story()
    (tmp_path / "faults.toml").write_text(fault([0], "forward", 2))
    wounding = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "COMPLETE_AT": "3"}
    wounding["KILLED_ONCE"] = str(tmp_path / "killed")
    agent = job.torchrun(4, command=[SCRIPT, what, "--elasticity.recheck=0.5"], environment=whole | wounding)
    assert job.ended(agent) == 0, job.story()
    assert len(job.history().faults) == 1
    assert (tmp_path / "killed").exists()
    assert "AssertionError" not in job.output(agent)
    assert sorted({*TOLD.findall(job.output(agent))}) == sorted(TOLD.findall(job.output(healthy))) != [], job.story()


@pytest.mark.slow
def test_tensor_parallel_groups_resume_on_more_workers_and_survive_losses(job: TrainJob, tmp_path: Path):
    command, short = [SCRIPT, "partners"], {"STEPS": "6"}
    saving = [f"--checkpoint.folder={tmp_path}", "--checkpoint.every_steps=4"]
    healthy = job.torchrun(2, command=[*command, *saving], environment=short)
    assert job.ended(healthy) == 0, job.story()
    expected = TOLD.findall(job.output(healthy))
    (tmp_path / "faults.toml").write_text(fault([3], "restore", 1) + fault([1], "forward", 6))
    command.append(f"--checkpoint.resume={tmp_path}/step-00000004")
    wounding = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "COMPLETE_AT": "5"}
    agent = job.torchrun(4, command=command, environment=short | wounding)
    assert job.ended(agent) == 0, job.story()
    assert "keeps its own" not in job.output(agent)
    assert TOLD.findall(job.output(agent)) == expected[4:]
    assert main(["export", f"{tmp_path}/step-00000004", str(tmp_path / "model.safetensors")]) == 0
    assert load_file(tmp_path / "model.safetensors")["layers.0.feed_forward.w2.weight"].shape == (32, 88)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "kills", "device"),
    [(4, "clip1:1 batch3:2 gather:0", "pretend"), (5, "clip3:1 batch4:2 save:4 full:3", "cpu")],
)
def test_what_scripts_do_around_their_steps_survives_losses(workers, kills, device, job: TrainJob, tmp_path: Path):
    """Norms of their own, weights changed by hand, and whole weights and checkpoints behind the loop."""
    healthy = warm.run([HABITS, "plain", str(tmp_path / "one")], timeout_s=150)
    assert healthy.returncode == 0, healthy.stderr
    there = {**pretended.environment(), "GLOO_FOR_NCCL": "apart"} if device == "pretend" else {}
    agent = job.torchrun(workers, command=[HABITS, "plain", str(tmp_path)], environment={"KILLS": kills, **there})
    assert job.ended(agent) == 0, job.story()
    job.poll()
    lost = {rank for event in job.events if event["kind"] == "recovery" for rank in event["lost"]}
    assert lost == {int(kill.partition(":")[2]) for kill in kills.split()}, job.story()
    assert TOLD.findall(job.output(agent)) == TOLD.findall(healthy.stdout) != []
    expected = torch.load(tmp_path / "one/whole.pt")
    loaded = {name: torch.empty_like(weight) for name, weight in expected.items()}
    with pytest.warns(UserWarning, match="single process"):
        dcp.load(loaded, checkpoint_id=tmp_path / "distributed", no_dist=True)
    torch.testing.assert_close([torch.load(tmp_path / "whole.pt"), loaded], [expected] * 2, rtol=0, atol=0)


@pytest.mark.slow
def test_a_failure_after_the_loop_that_ends_the_job_leaves_its_last_step(job: TrainJob, tmp_path: Path):
    command = [HABITS, "changed", str(tmp_path)]
    agent = job.torchrun(3, command=command, environment={"KILLS": "gather:1"})
    assert job.ended(agent) != 0
    (checkpoint,) = set(re.findall(r"--checkpoint.resume=(\S+step-00000005)", job.output(agent)))
    resume = f"--checkpoint.resume={job.folder / checkpoint}"
    resumed, healthy = (warm.run([*command, *more], timeout_s=150) for more in ([resume], []))
    assert TOLD.findall(resumed.stdout) == TOLD.findall(healthy.stdout) != []


@pytest.mark.slow
def test_a_model_that_one_worker_uses_alone_is_named(job: TrainJob, tmp_path: Path):
    agent = job.torchrun(2, command=[HABITS, "alone", str(tmp_path)])
    assert job.ended(agent) != 0
    assert "rank 0 uses the sharded module Sequential outside of job.share" in job.output(agent)


TOWERS = """
import sys, torch, elaswave as ew
from torch.distributed.fsdp import fully_shard

class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.head = torch.nn.Linear(4, 4)
        self.towers = torch.nn.ModuleList(torch.nn.Linear(4, width) for width in (4, 4, 64))

    def forward(self, calls):
        return self.head(torch.ones(4)).sum() + sum(self.towers[int(call)](torch.ones(4)).sum() for call in calls)

with ew.join() as job:
    model = Model()
    for module in (*model.towers, model):
        fully_shard(module)
    job.keep(model, torch.optim.SGD(model.parameters()))
    for step in job.steps(torch.utils.data.DataLoader(range(3)), batches_per_step=3):
        for number in step:
            model(sys.argv[1].split(",")[number]).backward()
"""


@pytest.mark.slow
@pytest.mark.draw(1, always=["same shape"])
@pytest.mark.parametrize(
    ("calls", "named"),
    [("0,0,1", "01"), ("2,0,0", "02"), ("01,10,01", "01"), ("0,01,0", "01")],
    ids=["same shape", "other shape", "other order", "one more"],
)
def test_workers_that_call_different_blocks_stop_and_name_both(calls, named, job: TrainJob, tmp_path: Path):
    (tmp_path / "towers.py").write_text(TOWERS)
    agent = job.torchrun(3, command=[str(tmp_path / "towers.py"), calls])
    assert job.ended(agent) != 0
    assert {*re.findall(r"gathers Model\.towers\.(\d)", job.output(agent))} == {*named}, job.story()
    assert not job.history().commits
