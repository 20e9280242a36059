"""A worker that computes wrong results is found and left out, and the job ends with the bits of one process."""

import io
import json
import re
from contextlib import closing
from functools import cache
from pathlib import Path

import pytest
from rich.console import Console
from support import warm
from support.torchrun_job import ROOT, TrainJob

from elaswave.cli import inject
from elaswave.faults.checker import check, digests, violations
from elaswave.reports.live_run import LiveRun
from elaswave.reports.prometheus import metrics_text
from elaswave.reports.summary import build_report, rechecks_text
from elaswave.reports.top_screen import screen
from elaswave.run.event_files import Follower
from elaswave.state.checkpoint import folders

SCRIPT = str(ROOT / "tests/support/scripts/wrong_script.py")
EACH_STEP = "--elasticity.recheck=1"
slow = pytest.mark.slow


def bits(shown: str) -> list[str]:
    return re.findall(r"bits \w+ of \d+ losses", shown)


@cache
def expected_bits() -> list[str]:
    done = warm.run([SCRIPT], timeout_s=120)
    assert done.returncode == 0, done.stderr
    return bits(done.stdout)


def wrong(rank: int, step: int, **more: object) -> dict[str, object]:
    return {"what": "wrong", "ranks": [rank], "step": step, **more}


def start(job: TrainJob, faults: list[dict[str, object]], *settings: str, workers=3, nodes="1", **environment: str):
    entries = ["".join(f"{key} = {json.dumps(value)}\n" for key, value in fault.items()) for fault in faults]
    scenario = job.folder / "faults.toml"
    scenario.write_text("".join(f"[[fault]]\n{entry}" for entry in entries))
    environment = {"ELASWAVE_SPARES": "1", **environment, **({"ELASWAVE_FAULTS": str(scenario)} if faults else {})}
    return job.torchrun(workers, nodes, command=[SCRIPT, *settings], environment=environment)


def train(job: TrainJob, faults: list[dict[str, object]], *settings: str, status: int = 0, **options) -> str:
    agent = start(job, faults, *settings, **options)
    assert job.ended(agent, timeout_s=90) == status, job.story()
    return job.output(agent)


def findings(job: TrainJob) -> list[tuple[str, str, int]]:
    return [(event.cause, event.what, event.target_rank) for event in job.history().wrong]


def check_healed(job: TrainJob, shown: str, workers_left: int = 2) -> None:
    history = job.history()
    assert bits(shown) == expected_bits(), job.story()
    assert violations(check(job.run_folder)) == []
    assert build_report(history).failures == ()
    assert len({commit.worker_id for commit in history.commits if commit.step == 24}) == workers_left


@pytest.mark.parametrize("more", [{}, pytest.param({"SHARDED": "1"}, marks=pytest.mark.slow)])
def test_wrong_steps_before_the_fault_was_found_are_named_and_repeated(more, job: TrainJob):
    """The script decides by its losses, and keeps neither these nor the best one."""
    shown = train(job, [wrong(0, 15)], "--elasticity.recheck=0.15", "--checkpoint.every_steps=2", **more)
    check_healed(job, shown)
    history = job.history()
    assert findings(job) == [("processor", "gradients", 0)]
    assert history.wrong[0].step == 17
    assert re.search(r"first in aten\.(add)?mm\.default at wrong_script\.py:\d+", shown)
    assert "step 15 was the first corrupted one; all steps are right now" in shown
    assert re.match(r"\d+ batches compared, 1 wrong: rank 0, \S+ cpu; step 15 was", rechecks_text(history))
    assert [folders.step_of(path) for path in folders.list_checkpoints(job.run_folder / "checkpoints")] == [22, 24]

    live = LiveRun()
    live.observe_all(Follower(job.run_folder).drain())
    assert b'elaswave_wrong_results_total{run="run"} 1.0' in metrics_text(live, "run")
    console = Console(file=io.StringIO(), width=200)
    console.print(screen(live, "run", history.commits[-1].t, 60, 200))
    assert "cpu excluded: data corruption" in console.file.getvalue()


@pytest.mark.slow
def test_checked_steps_need_no_more_memory_than_others(job: TrainJob):
    """With one batch for each worker, and with two; steps that are powers of two compute a batch twice in any case."""
    agent = job.torchrun(2, command=[str(ROOT / "tests/support/scripts/counting_script.py")])
    assert job.ended(agent) == 0, job.story()
    checked = {commit.step for commit in job.history().commits if commit.rechecked}
    for report in map(json.loads, re.findall(r"\{.*\}", job.output(agent))):
        peaks = {int(step): peak for step, peak in report["peaks"].items() if int(step).bit_count() > 1}
        assert peaks.keys() & checked & {*report["audited"]}
        usual = max(peak for step, peak in peaks.items() if step not in checked)
        assert max(peaks.values()) <= 1.01 * usual
    assert job.output(agent).count("peaks") == 4


def test_a_wrong_step_of_the_optimizer_never_counts(job: TrainJob):
    shown = train(job, [wrong(1, 10, operations="optimizer")])
    check_healed(job, shown)
    assert findings(job) == [("processor", "weights", 1)]
    assert not job.history().went_back


@pytest.mark.slow
def test_holders_of_copies_outvote_a_wrong_optimizer_and_the_job_goes_back(job: TrainJob):
    faults = [wrong(1, 15, operations="optimizer")]
    shown = train(job, faults, "--elasticity.recheck=0.15", "--checkpoint.every_steps=2", SHARDED="1")
    check_healed(job, shown)
    assert findings(job) == [("processor", "weights", 1)]
    assert job.history().wrong[0].step == 17
    assert "step 15 was the first corrupted one; all steps are right now" in shown


@slow
def test_a_worker_that_steps_whole_parameters_wrongly_is_outvoted(job: TrainJob, monkeypatch):
    shown = train(job, [wrong(1, 15, operations="optimizer")], EACH_STEP, HABIT="whole", SHARDED="1")
    assert findings(job) == [("processor", "weights", 1)]
    monkeypatch.setenv("HABIT", "whole")
    assert bits(shown) == bits(warm.run([SCRIPT], timeout_s=120).stdout) != []


@slow
def test_an_optimizer_that_changes_the_sharded_model_itself_is_no_faulty_processor(job: TrainJob):
    train(job, [], EACH_STEP, HABIT="clamps", SHARDED="1")
    assert findings(job) == []


@slow
def test_of_tensor_parallel_partners_the_faulty_one_is_named(job: TrainJob, tmp_path):
    with closing(TrainJob(tmp_path / "healthy")) as healthy:
        expected = bits(train(healthy, [], EACH_STEP, workers=4, SHARDED="partners"))
        assert findings(healthy) == []
    shown = train(
        job, [wrong(3, 15)], "--elasticity.recheck=0.15", "--checkpoint.every_steps=2", workers=6, SHARDED="partners"
    )
    assert findings(job) == [("processor", "gradients", 3)]
    assert "step 15 was the first corrupted one; all steps are right now" in shown
    assert bits(shown) == expected != []


@pytest.mark.slow
def test_a_worker_whose_burn_in_is_wrong_does_not_join(job: TrainJob):
    shown = train(job, [], HABIT="faulty")
    check_healed(job, shown)
    assert findings(job) == [("processor", "burn-in", 1)]
    assert not [commit for commit in job.history().commits if commit.rank == 1]


OTHER_KERNELS = "import os\nif os.environ['LOCAL_RANK'] == '1':\n    os.environ['MKL_CBWR'] = 'COMPATIBLE'\n"
"""For a script of its own: workers of one that may set such a variable are not forked, and start slowly."""


@slow
def test_another_kind_of_machine_is_no_fault(job: TrainJob):
    """The fused optimizer has no kernel of MKL, whose square roots differ on some processors."""
    script = Path(SCRIPT).read_text().replace("lr=3e-3", "lr=3e-3, fused=True")
    (job.folder / "train.py").write_text(OTHER_KERNELS + script)
    assert job.ended(job.torchrun(3, command=["train.py"])) == 0, job.story()
    assert findings(job) in ([], [("machine", "gradients", 1)])  # only torch's builds with MKL compute other bits
    assert len([commit for commit in job.history().commits if commit.step == 24]) == 3


@slow
def test_a_device_stays_barred_when_its_agent_is_started_anew(job: TrainJob):
    hurry = job.folder / "no-more-waiting"
    options = {"STEPS": "1000", "SLOW_UNTIL": str(hurry), "workers": 2, "nodes": "1:2"}
    start(job, [], **options)
    job.wait_running(1, 2)
    agent = start(job, [], **options)
    job.wait_running(1, 4)
    assert inject.run(["wrong", "3", "--operations=optimizer", "--rate=0.5", f"--run={job.run_folder}"]) == 0
    assert job.wait("wrong")["target_rank"] == 3
    job.wait_output(agent, "is not replaced any more")
    agent.terminate()
    job.ended(agent)
    since = job.poll()
    agent = start(job, [], **options)
    job.wait_output(agent, "earlier in this run; to use it again, delete")
    job.wait_running(job.wait("joined", since)["epoch"], 3, since)
    hurry.touch()
    assert [job.ended(job.agents[0]), job.ended(agent)] == [0, 0], job.story()
    assert len([commit for commit in job.history().commits if commit.step == 1000]) == 3


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("settings", [[], ["--checkpoint.every_steps=2", "--checkpoint.resume=auto"]])
def test_a_fault_from_the_first_step_on_is_healed_by_a_new_start(settings, job: TrainJob):
    shown = train(job, [wrong(0, 1)], *settings)
    check_healed(job, shown)
    assert [event.to for event in job.history().went_back] == [0]
    assert "step 1 was the first corrupted one; all steps are right now" in shown


@slow
def test_a_script_that_begins_otherwise_the_second_time_proves_nothing(job: TrainJob):
    shown = train(job, [wrong(0, 1)], HABIT="unseeded", status=1)
    assert "has begun with other weights" in shown
    assert build_report(job.history()).failures == ("possibly corrupted from step 1",)


@slow
@pytest.mark.parametrize(("rank", "workers", "statuses"), [(3, (2, 2), [0, 0]), (0, (1, 2), [1, 0])])
def test_all_nodes_go_back(rank, workers, statuses, job: TrainJob):
    """Also when the faulty worker was the only one of its node, which may lead the job; that node fails."""
    for num_workers in workers:
        start(
            job,
            [wrong(rank, 15)],
            "--checkpoint.every_steps=2",
            "--elasticity.recheck=0.3",
            workers=num_workers,
            nodes="2",
        )
        job.wait("node")
    assert [job.ended(agent) for agent in job.agents] == statuses, job.story()
    shown = "".join(map(job.output, job.agents))
    assert "all steps are right now" in shown
    check_healed(job, shown, workers_left=sum(workers) - 1)
    assert findings(job) == [("processor", "gradients", rank)]


@slow
def test_a_fault_that_comes_and_goes_is_pardoned_at_first(job: TrainJob):
    shown = train(job, [wrong(1, 17, rate=0.05, values=0.1)], EACH_STEP, "--checkpoint.every_steps=2")
    assert findings(job)[0] == ("once", "gradients", 1)
    assert {rank for *_, rank in findings(job)} == {1}
    assert "doesn't repeat" in shown


@slow
@pytest.mark.draw(1, each="more")
@pytest.mark.parametrize("more", [{}, {"SHARDED": "1"}])
@pytest.mark.parametrize(("phase", "nth"), [("forward", 7), ("reduce", 2), ("forward", 5)])
def test_another_worker_is_killed_during_the_inquiry(phase, nth, more, job: TrainJob):
    kill = {"ranks": [3], "step": 17, "phase": phase, "nth": nth}
    train(job, [wrong(1, 17), kill], EACH_STEP, workers=4, status=1, **more)
    assert len(job.history().faults) == 2
    assert findings(job) == [("processor", "gradients", 1)]
    assert bits(job.output(job.agents[0])) == expected_bits()  # but without a checkpoint nobody can know that
    assert build_report(job.history()).failures == ("possibly corrupted from step 1",)


@slow
def test_a_worker_is_killed_while_the_job_goes_back(job: TrainJob):
    """The loader has a process of its own, which must go back, too."""
    kill = {"ranks": [1], "phase": "migrate", "step": 9}  # it has just read the checkpoint, and passes the state on
    settings = "--elasticity.recheck=0.3", "--checkpoint.every_steps=2"
    shown = train(job, [wrong(0, 15), kill], *settings, workers=4, LOADERS="1")
    assert "repeat steps 9 to" in shown
    assert len(job.history().faults) == 2
    assert "step 15 was the first corrupted one" in shown
    assert bits(shown) == expected_bits()
    assert violations(check(job.run_folder)) == []


@slow
def test_of_two_workers_nobody_knows_which_is_wrong(job: TrainJob):
    shown = train(job, [wrong(1, 10)], EACH_STEP, "--checkpoint.every_steps=2", workers=2, status=1)
    assert "too few workers agree" in shown
    assert "--checkpoint.resume=" in shown


@slow
def test_a_second_faulty_worker_so_soon_ends_the_job(job: TrainJob):
    faults = [wrong(1, 10), wrong(2, 16)]
    shown = train(job, faults, EACH_STEP, "--checkpoint.every_steps=2", workers=4, status=1)
    assert re.search(r"rank 2 .* wrong gradients.*another worker had to leave in step 10\.", shown), job.story()
    assert max(commit.step for commit in job.history().commits) == 15


@slow
@pytest.mark.parametrize("more", [{}, {"SHARDED": "1"}])
def test_a_worker_whose_sums_are_wrong_leaves(more, job: TrainJob):
    shown = train(job, [], EACH_STEP, HABIT="sums", **more)
    assert findings(job) == [("once", "sums", 1)] * 5 + [("processor", "sums", 1)]
    check_healed(job, shown)


@pytest.mark.slow
def test_a_script_whose_gradients_depend_on_the_worker_is_refused(job: TrainJob):
    shown = train(job, [], HABIT="main", status=1)
    assert [found for found, *_ in findings(job)] == ["script"]
    assert "does something else there, first in aten.mul.Tensor at wrong_script.py" in shown
    assert "set elasticity.recheck = 0" in shown


@pytest.mark.slow
def test_nobody_leaves_for_a_kernel_that_is_not_deterministic(job: TrainJob):
    shown = train(job, [], HABIT="noisy")
    assert [found for found, *_ in findings(job)] == ["kernel"]
    assert "not deterministic" in shown
    assert len([commit for commit in job.history().commits if commit.step == 24]) == 3


@slow
def test_a_script_that_writes_to_a_weight_on_one_worker_is_no_faulty_processor(job: TrainJob):
    shown = train(job, [], HABIT="writes", status=1)
    assert "differs between the workers after step 5" in shown
    assert findings(job) == []


@slow
def test_a_new_worker_whose_script_is_stale_does_not_join(job: TrainJob):
    hurry = job.folder / "no-more-waiting"
    kill = {"ranks": [1], "step": 5, "phase": "forward"}
    options = {"HABIT": "stale", "STEPS": "400", "SLOW_UNTIL": str(hurry), "workers": 2}
    agent = start(job, [kill], "--elasticity.script_state=off", **options)
    found = job.wait("wrong")
    hurry.touch()
    assert job.ended(agent) == 0, job.story()
    assert findings(job) == [("new worker", "gradients", 1)]
    assert not [commit for commit in job.history().commits if commit.worker_id == found["target_worker_id"]]
    assert build_report(job.history()).failures == ()


@slow
def test_a_batch_that_does_not_repeat_on_one_worker_ends_no_job(job: TrainJob):
    shown = train(job, [], HABIT="hiccup")
    assert findings(job) == [("once", "gradients", 1)]
    check_healed(job, shown, workers_left=3)


def train_layers(job: TrainJob, workers: int, *settings: str, fault: str = "", status: int = 0, **environment: str):
    job.hurry()
    if fault:
        environment["ELASWAVE_FAULTS"] = str(job.folder / "faults.toml")
        (job.folder / "faults.toml").write_text(f'[[fault]]\nwhat = "wrong"\nranks = [1]\n{fault}\n')
    command = job.command("--training.steps=24", *settings)
    if "HABIT" in environment:
        command[:2] = [str(ROOT / "tests/support/scripts/wrong_layers.py")]
    agent = job.torchrun(workers, command=command, environment=environment)
    assert job.ended(agent, timeout_s=120) == status, job.story()
    return job.output(agent)


@pytest.fixture(scope="module")
def healthy_layers(tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    with closing(TrainJob(tmp_path_factory.mktemp("healthy"))) as job:
        train_layers(job, 1)
        return digests(job.run_folder)


SAVES = "--checkpoint.every_steps=2"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "settings", "fault", "what", "first_wrong"),
    [
        (3, [], "step = 1", "gradients", 1),
        (6, [SAVES, EACH_STEP, "--parallelism.stages=2"], "step = 15", "gradients", None),
        (3, [SAVES], 'step = 14\noperations = "optimizer"', "weights", 14),
    ],
)
def test_a_job_of_layers_names_the_worker_and_goes_back(
    workers, settings, fault, what, first_wrong, job: TrainJob, healthy_layers
):
    train_layers(job, workers, *settings, fault=fault)
    assert findings(job) == [("processor", what, 1)]
    assert job.history().went_back
    assert job.history().run.first_wrong_step == first_wrong
    assert digests(job.run_folder) == healthy_layers
    assert violations(check(job.run_folder)) == []


@slow
def test_layers_that_cannot_go_back_go_on_with_the_state_of_the_holders(job: TrainJob):
    settings = "--snapshot.scrub_steps=1", "--elasticity.recheck=0.001"
    train_layers(job, 3, *settings, fault='step = 20\noperations = "optimizer"', status=1)
    assert findings(job) == [("processor", "weights", 1)]
    assert build_report(job.history()).failures == ("possibly corrupted from step 1",)
    assert len([commit for commit in job.history().commits if commit.step == 24]) == 2


@slow
def test_a_worker_of_layers_whose_sums_are_wrong_leaves(job: TrainJob, healthy_layers):
    train_layers(job, 3, EACH_STEP, HABIT="sums")
    assert findings(job) == [("once", "sums", 1)] * 5 + [("processor", "sums", 1)]
    assert digests(job.run_folder) == healthy_layers


@slow
def test_a_single_pipeline_finds_what_comes_and_goes_and_ends_the_third_time(job: TrainJob):
    shown = train_layers(job, 2, EACH_STEP, "--parallelism.stages=2", status=1, HABIT="hiccups")
    assert [cause for cause, *_ in findings(job)] == ["once", "once", "undecided"]
    assert re.search(r"rank 0 \(.*\) or rank 1 \(", shown)


@slow
def test_a_worker_of_layers_is_killed_in_a_check(job: TrainJob, healthy_layers):
    train_layers(job, 4, EACH_STEP, "--parallelism.stages=2", HABIT="dies")
    assert len(job.history().deaths) == 1
    assert findings(job) == []
    assert digests(job.run_folder) == healthy_layers
    assert violations(check(job.run_folder)) == []
