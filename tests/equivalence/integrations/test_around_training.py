"""Whatever an unedited script does around its training, that is not thrown away, and status 0 is true."""

import re
from functools import partial
from pathlib import Path

import pytest
import torch
from support import warm
from support.agents import COLD
from support.combinations import slow
from support.torchrun_job import ROOT, TrainJob

from elaswave.communicator import tree

SCRIPT = str(ROOT / "tests/support/scripts/around_training_script.py")
FALLS_BACK = "begins again as under torchrun"
REFUSED = "dist.all_gather_object([None] * 2, object())"
REFUSED_ANYWHERE = "raise sys.modules['elaswave.errors'].ConfigError('this', 'call', 'is not elastic')"
MEET = """
Path(f"{0}-{{dist.get_rank()}}").touch()
dist.barrier()
assert sorted(map(str, Path().glob("{0}-*"))) == ["{0}-0", "{0}-1"]
"""


def run(
    job: TrainJob,
    kind: str,
    *,
    steps: int = 6,
    workers: int = 2,
    status: int = 0,
    launcher=warm.TORCHRUN,
    restarts: int = 100,
    **code: str,
) -> str:
    variables = {
        "ELASWAVE_FORK_SERVER": "1",
        "ELASWAVE_SPARES": "0",
        "ELASWAVE_SETTINGS": "--elasticity.recheck=0",
    } | code
    agent = job.torchrun(
        workers, command=[SCRIPT, kind, str(steps)], launcher=launcher, environment=variables, restarts=restarts
    )
    assert job.ended(agent, timeout_s=250) == status, job.output(agent)
    return job.output(agent)


def results(job: TrainJob) -> list[str]:
    return (job.folder / "result").read_text().split()


def test_ranks_and_barriers_work_and_rank_0_saves_although_it_is_killed(job: TrainJob):
    """It is also the cold job of the Trainer."""
    before = "Accelerator(cpu=True); dist.barrier()"
    of_framework = MEET.format("parts").replace("dist.barrier", "sys.modules['accelerate'].utils.wait_for_everyone")
    after = MEET.format("after") + of_framework
    output = run(
        job, "trainer", BEFORE=before, DURING="dist.barrier()", AFTER=after, SAVING="die_once()", launcher=COLD
    )
    assert FALLS_BACK not in output
    assert "Traceback" not in output
    assert (job.folder / "died").exists()
    assert len(results(job)) == 1


@pytest.mark.parametrize(
    ("kind", "place", "rank"),
    [
        ("accelerate", "FIRST", "os.environ['LOCAL_RANK']"),
        slow("trainer", "BEFORE", "os.environ.get('LOCAL_RANK', '-1')"),
    ],
)
def test_a_script_saves_by_a_rank_from_the_environment_although_rank_0_is_killed(kind, place, rank, job: TrainJob):
    """The job with the kill is also the cold one of Accelerate."""
    saving = "rank == '0' and Path('saved').write_text(str(model.weight.tolist()))"
    code = {place: f"globals().update(rank={rank})", "AFTER": f"assert os.environ['LOCAL_WORLD_SIZE'] == '2'; {saving}"}
    saved = []
    for during in ("", "step == 5 and os.environ['RANK'] == '0' and die_once()"):
        launcher = COLD if during and kind == "accelerate" else warm.TORCHRUN
        assert FALLS_BACK not in run(job, kind, DURING=during, launcher=launcher, **code)
        saved.append((job.folder / "saved").read_text())
        (job.folder / "saved").unlink()
    assert (job.folder / "died").exists()
    assert saved[0] == saved[1]


@pytest.mark.slow
def test_further_accelerators_share_the_job_before_and_after_a_training(job: TrainJob):
    further = "Accelerator(cpu=True).end_training(); Accelerator(cpu=True)"
    after = further + MEET.format("after") + "dist.destroy_process_group()"
    output = run(job, "accelerate", BEFORE=further + MEET.format("before"), AFTER=after, ELASWAVE_SPARES="1")
    assert not re.search(f"{FALLS_BACK}|Traceback|died", output), output
    assert len(results(job)) == 1


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "victim"), [("accelerate", 0), ("trainer", 1)])
def test_a_replacement_gets_the_rank_that_the_failed_worker_had_stored(kind, victim, job: TrainJob):
    before = "globals().update(rank=get_rank()); dist.barrier()"
    during = f"step == 5 and rank == {victim} and die_once(); dist.barrier()"
    after = "assert rank == get_rank()" + MEET.format("after")
    run(
        job,
        kind,
        steps=12,
        BEFORE=before,
        DURING=f"{during}; step == 7 and wait_for_two()",
        AFTER=after,
        ELASWAVE_SPARES="1",
    )
    assert (job.folder / "died").exists()
    assert len(results(job)) == 1


@pytest.mark.slow
@pytest.mark.parametrize("code", [{"AFTER": REFUSED}, {"BEFORE": "samples.add_(dist.get_rank())"}])
def test_a_script_that_falls_back_early_runs_to_its_last_line(code, job: TrainJob):
    assert FALLS_BACK in run(job, "accelerate", steps=2, **code)
    assert len(results(job)) == 1


STORES_RANK = "globals().update(get_rank=lambda rank=get_rank(): rank)"
LATE_ENDS = {
    "accelerate": {
        5: {"DURING": f"step == 5 and {REFUSED}"},
        9: {"DURING": "step == 9 and 1 / 0"},
        12: {"AFTER": REFUSED},
    },
    "accelerate with a stored rank": {
        3: {"DURING": "step == 3 and 1 / 0"},
        12: {"BEFORE": STORES_RANK, "SAVING": "1 / 0"},
    },
    "trainer": {
        4: {"DURING": "step == 4 and 1 / 0"},
        6: {"DURING": f"step == 6 and get_rank() and {REFUSED}"},  # soon after a resume that another worker has read
        12: {"SAVING": "1 / 0"},
    },
    "zero3": {4: {"DURING": f"if step == 5 and get_rank(): {REFUSED_ANYWHERE}"}, 8: {"DURING": "step == 9 and 1 / 0"}},
}
"""The step that a job saves, and the code that ends it. Each job resumes from the one before."""


@pytest.mark.slow
@pytest.mark.parametrize("case", LATE_ENDS)
def test_a_late_refusal_or_error_saves_the_state_and_says_how_to_continue(case, job: TrainJob):
    kind, resume = case.split()[0], {}
    launcher = warm.TORCHRUN if kind == "accelerate" else warm.TORCHRUN_FRAMEWORKS
    train = partial(run, job, kind, steps=12, launcher=launcher)
    for saved, code in LATE_ENDS[case].items():
        restarts = 0 if "SAVING" in code else 100  # each successor of the main worker would fail there, too
        output = train(status=1, restarts=restarts, **code, **resume)
        assert FALLS_BACK not in output
        settings = re.findall(rf"step {saved} is saved.*continue with: .*(--checkpoint.resume=[^\s']+)", output)
        assert len({*settings}) == 1, output
        if "1 / 0" in str(code):
            assert "ZeroDivisionError" in output, output
            assert len(settings) == 1, output
        resume = {"ELASWAVE_SETTINGS": settings[0]}
    train(**resume)
    train()
    continued, undisturbed = results(job)
    assert continued == undisturbed


@pytest.mark.slow
def test_a_task_in_which_rank_0_fails_each_time_is_no_success(job: TrainJob):
    output = run(job, "accelerate", status=1, DURING="step == 4 and not get_rank() and 1 / 0")
    assert re.search(r"elaswave: error: .*ZeroDivisionError", output), output


@pytest.mark.slow
def test_a_task_that_the_replacement_of_rank_0_does_is_a_success(job: TrainJob):
    once = "if step == 4 and not get_rank() and not Path('failed').exists(): Path('failed').touch(); 1 / 0"
    assert "ZeroDivisionError" in run(job, "accelerate", DURING=once)


@pytest.mark.slow
def test_an_error_that_the_job_survives_saves_nothing(job: TrainJob):
    output = run(job, "accelerate", DURING="step == 5 and get_rank() and 1 / 0")
    assert "ZeroDivisionError" in output
    assert "is saved" not in output
    assert len(results(job)) == 1


@pytest.mark.slow
def test_a_refusal_after_zero_2_saves_the_weights(job: TrainJob):
    (path,) = re.findall(r"weights are in (\S+),", run(job, "zero2", status=1, AFTER=REFUSED))
    assert torch.load(Path(job.folder, path))[0]["weight"].shape == (2, 4)


@pytest.mark.slow
@pytest.mark.parametrize(("end", "status"), [("die_once()", 1), ("os.kill(os.getppid(), 15); wait_for(bool)", 143)])
def test_a_main_worker_that_ends_in_its_last_save_fails_the_job(end, status, job: TrainJob):
    """The script has stored its rank, so the other worker doesn't wait."""
    before = STORES_RANK + "; Path(f'pid{get_rank()}').write_text(str(os.getpid()))"
    saving = f"wait_for(lambda: not Path('/proc', Path('pid1').read_text()).exists()); {end}"
    run(job, "accelerate", status=status, BEFORE=before, AFTER="framework.end_training()", SAVING=saving)
    assert not (job.folder / "result").exists()


@pytest.mark.slow
def test_a_script_that_runs_out_of_device_memory_in_its_first_steps_falls_back(job: TrainJob):
    during = "if step == 2 and 'elaswave.integrations.interface.launched' in sys.modules: raise torch.OutOfMemoryError"
    output = run(job, "accelerate", DURING=during)
    assert "has run out of device memory" in output
    assert FALLS_BACK in output
    assert len(results(job)) == 1


SAVE = """
if sys.modules["accelerate"].PartialState().is_main_process:
    step == 0 and die_once()
    Path(f"saved-{step}").touch()
"""
COUNT_LINKS = """
assert {*map(str, Path().glob("saved-*"))} == {f"saved-{number}" for number in range(5)}
assert summed(torch.ones(1)) == dist.get_world_size()
Path(f"links-{os.getpid()}").write_text(str(len(sys.modules["elaswave.core.interim"].interim_membership().communicator.links)))
dist.barrier()
"""


@pytest.mark.slow
def test_no_worker_of_a_large_job_needs_links_to_all_others(job: TrainJob):
    """The main worker has a task in each step, and is killed in that after the training."""
    size = tree.FULL_MESH_MAX + 8
    as_on_gpus = "--elasticity.collectives=gloo --elasticity.transport=tcp --elasticity.recheck=0"
    code = {"DURING": SAVE, "AFTER": f"framework.end_training(){SAVE}{COUNT_LINKS}", "ELASWAVE_SETTINGS": as_on_gpus}
    assert FALLS_BACK not in run(job, "accelerate", steps=2 * size, workers=size, **code)
    assert len(results(job)) == 1
    assert (job.folder / "died").exists()
    links = [int(path.read_text()) for path in job.folder.glob("links-*")]
    assert len(links) >= size - 1
    assert max(links) < 0.75 * size
