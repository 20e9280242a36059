"""A replay skips the steps that have changed only values, and is right; where it isn't, that is found and mended."""

import json
import os
import re
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from support import replay_cases, warm
from support.replay_cases import ALL, CASES, UNSEEN, Case, replayed_steps
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.faults.checker import check, violations

BITS = re.compile(r"^bits .*$", re.MULTILINE)
LONG_SCRIPT = str(ROOT / "tests/support/scripts/long_script.py")
NEXT_SCRIPT = str(ROOT / "tests/support/scripts/next_script.py")
QUICK_CASES = ["back_to_start", "enumerate_frozen", "full_deque", "evaluation", "hook_replaced", "alias", "generator"]
QUICK_CASES += ["next_in_ranges", "next_after_number", "new_code", "generator_of_list", "lazy_import"]
TWO_BATCHES = {"BATCHES": "2"}
slow = pytest.mark.slow


@pytest.fixture
def new_job(tmp_path):
    with ExitStack() as stack:
        yield lambda name: stack.enter_context(closing(TrainJob(tmp_path / name)))


def bits(text):
    return set(BITS.findall(text))


def saving(folder, every=28):
    settings = {"EVERY_STEPS": str(every), "FOLDER": str(folder / "saved"), "KEEP": "99"}
    return {f"ELASWAVE_CHECKPOINT_{name}": value for name, value in settings.items()}


def resuming(folder, step=28):
    return {"ELASWAVE_CHECKPOINT_RESUME": str(folder / f"saved/step-{step:08}")}


def trained(folder, text, **variables):
    """A script with this text, and the bits of its run, which has left a checkpoint."""
    script = folder / "script.py"
    script.write_text(text)
    done = warm.run([str(script)], timeout_s=100, **TWO_BATCHES | saving(folder) | variables)
    assert done.returncode == 0, done.stderr
    assert len(bits(done.stdout)) == 1
    return str(script), bits(done.stdout)


def run_resumed(job, script, workers, variables, restarts=100):
    """Status and output; no workers: a process without a launcher."""
    if not workers:
        done = warm.run([script], timeout_s=100, **TWO_BATCHES | variables)
        return done.returncode, done.stdout + done.stderr
    agent = job.torchrun(workers, command=[script], environment=TWO_BATCHES | variables, restarts=restarts)
    return job.ended(agent), job.output(agent)


@pytest.mark.slow
@pytest.mark.parametrize("names", [QUICK_CASES, [name for name in CASES if name not in QUICK_CASES]])
def test_a_resumed_run_has_the_same_bits_and_replays_only_what_it_must(names, tmp_path):
    done = warm.run([replay_cases.__file__, str(tmp_path), *names], timeout_s=280)
    assert done.returncode == 0, done.stderr
    outcomes = json.loads(done.stdout)
    assert {name: outcome["replayed"] for name, outcome in outcomes.items()} == {
        name: CASES[name].replayed for name in names
    }
    for name, outcome in outcomes.items():
        assert BITS.findall(outcome["trained"]) == outcome["resumed"].splitlines(), (name, outcome)
        assert outcome["trained"].count("must replay all steps") == (CASES[name].replayed == ALL), (name, outcome)
    if "generator" in names:
        assert "as c may change in each" in outcomes["generator"]["trained"]


@pytest.mark.slow
@pytest.mark.parametrize("workers", [0, 2])
def test_a_resumed_run_whose_first_step_differs_replays_all_steps(workers, job: TrainJob, tmp_path: Path):
    script, expected = trained(tmp_path, UNSEEN.script())
    status, shown = run_resumed(job, script, workers, resuming(tmp_path))
    assert status == 0, shown
    assert bits(shown) == expected, shown
    assert "step 29 has given other weights than in the run that wrote the checkpoint. The run starts again" in shown


def test_an_edited_script_is_told_that_its_first_step_differs_and_goes_on(tmp_path: Path):
    script, expected = trained(tmp_path, CASES["plain"].script())
    Path(script).write_text(Case(0, setup="f = 2.0").script())
    status, shown = run_resumed(None, script, 0, resuming(tmp_path))
    assert status == 0, shown
    assert len(bits(shown) - expected) == 1, shown
    assert "as expected with another script" in shown
    assert "starts again" not in shown


@slow
def test_a_new_worker_that_differs_after_skipping_is_followed_by_one_that_replays_all(job: TrainJob, tmp_path: Path):
    case = UNSEEN._replace(
        setup=f"from support.replaced import await_members\n{UNSEEN.setup}",
        after=f"{UNSEEN.after}\nif 21 <= n < 30: await_members(job, 3)",
    )
    (tmp_path / "waits.py").write_text(case.script())
    _, expected = trained(tmp_path, UNSEEN.script(), BATCHES="3")
    (tmp_path / "faults.toml").write_text(fault([2], "forward", 20))
    variables = {"BATCHES": "3", "ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "1"}
    status, shown = run_resumed(job, str(tmp_path / "waits.py"), 3, variables)
    assert status == 0, job.story()
    assert BITS.findall(shown) == 3 * [*expected], job.story()
    assert shown.count("from now on, new workers replay all steps") == 1, job.story()
    first, second = replayed_steps(job.run_folder)
    assert first <= 4 < 20 < second


@slow
def test_a_new_worker_whose_own_checkpoint_lies_within_skipped_steps_replays_the_next_one(
    job: TrainJob, tmp_path: Path
):
    """It is on another node, and the worker that has sent it the journal fails before it has joined."""
    case = Case(
        0,
        setup="from support.replaced import await_members\nc, done = None, int(os.environ.get('DONE', 0))",
        after="c = c or torch.nn.Identity(); c.k = getattr(c, 'k', 0) + 1; f = 1 + c.k / 100\n"
        "if n in (30, 33) and 'ELASWAVE_FAULTS' in os.environ: await_members(job, 3 if n == 30 else 2)",
    )
    text = case.script().replace('"STEPS", 40))', '"STEPS", 40)), after=done')
    script, expected = trained(tmp_path, text)
    (tmp_path / "faults.toml").write_text(fault([0], "migrate", 31))
    variables = TWO_BATCHES | {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "0"}
    first = job.torchrun(2, "1:2", command=[script], environment=variables, restarts=0)
    job.wait("step_committed", step=30 - 1)
    second = job.torchrun(1, "1:2", command=[script], environment=variables | {"DONE": "20"})
    assert job.ended(second) == 0, job.story()
    assert job.ended(first) == 0, job.story()
    assert bits(job.output(first)) == bits(job.output(second)) == expected, job.story()
    assert len(job.history().faults) == 1, job.story()
    assert max(replayed_steps(job.run_folder)) <= 4, job.story()


ROTATED = Case(
    0,
    setup="path = os.path.join(os.path.dirname(__file__), 'rotated')\nif 'ELASWAVE_CHECKPOINT_FOLDER' in os.environ:\n"
    " open(path, 'w').close()",
    after="if n == 10: open(path).close(); hook = model[1].register_forward_hook(lambda *_: None)\n"
    "if n == 20: os.remove(path)\nf = 1 + n / 100",
)


@pytest.mark.parametrize("workers", [pytest.param(0, marks=slow), 2])
def test_a_checkpoint_resumes_though_its_replay_fails(workers, job: TrainJob, tmp_path: Path):
    """Also where the launcher may restart no worker."""
    script, expected = trained(tmp_path, ROTATED.script())
    lost = '["hook", "model.1._forward_hooks"]'  # only a replay would make them
    without_hook = {"ELASWAVE_SETTINGS": f"--elasticity.may_lose='{lost}'"}
    status, shown = run_resumed(job, script, workers, resuming(tmp_path) | without_hook, restarts=0)
    assert status == 0, shown
    assert BITS.findall(shown) == max(1, workers) * [*expected], shown
    tries = re.findall(
        r"failed in the replay of step 10 \(FileNotFoundError.*The run starts again, and (\w+ \w+)", shown
    )
    assert [*dict.fromkeys(tries)] == ["replays all", "replays no"], shown
    assert "model.1._forward_hooks" in shown, shown
    assert "Traceback" not in shown


EPOCHS = """\
import hashlib, os, torch
from torch.utils.data import DataLoader
import elaswave as ew
torch.manual_seed(0)
model, data, total = torch.nn.Linear(4, 1), torch.randn(32, 4), 0.0
optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
path = os.path.join(os.path.dirname(__file__), "epoch-{{}}.pt").format
with ew.join() as job:
    job.keep(model, optimizer)
    for epoch in range({first}, 4):
        scale = torch.load(path(epoch - 1)) if epoch else 1.0
        for step in job.steps(DataLoader(data, 2, shuffle=True), batches_per_step=2):
            for x in step:
                (model(x).square().mean() * (scale + total)).backward()
            optimizer.step()
            total += 0.01
        job.save(path(epoch), torch.tensor(1 + epoch / 10))
        if epoch == 2 and job.is_main:
            os.remove(path(0))
    print("bits", hashlib.sha256(model.weight.detach().numpy().tobytes()).hexdigest()[:12], flush=True)
"""


@slow
@pytest.mark.parametrize("workers", [0, 2])
def test_a_script_whose_code_between_loops_fails_is_told_a_remedy_that_works(workers, new_job, tmp_path: Path):
    script, expected = trained(tmp_path, EPOCHS.format(first="0"))
    status, shown = run_resumed(new_job("unedited"), script, workers, resuming(tmp_path))
    assert status == 1, shown
    assert "for epoch in range(job.resume_epoch(), epochs)" in shown, shown

    Path(script).write_text(EPOCHS.format(first="job.resume_epoch()"))
    status, shown = run_resumed(new_job("edited"), script, workers, resuming(tmp_path))
    assert status == 0, shown
    assert bits(shown) == expected, shown


@slow
def test_a_replay_that_advances_outlasts_all_timeouts(new_job, tmp_path: Path):
    """One worker of a resumed run takes far longer than the other; both begin before either has ended."""
    waits = (
        "if 'SLOW' in os.environ and n <= 28:\n os.write(job_log, b'%d ' % n)\n"
        " select.select([], [], [], 0.45 if os.environ['LOCAL_RANK'] == os.environ['SLOW'] else 0.1)"
    )
    setup = "import select\njob_log = os.open(os.environ.get('FIFO', os.devnull), os.O_WRONLY)"
    script, expected = trained(tmp_path, Case(0, waits, setup).script())
    for slow_rank in "01":
        run = new_job(slow_rank)
        os.mkfifo(fifo := tmp_path / f"fifo{slow_rank}")
        with open(os.open(fifo, os.O_RDWR | os.O_NONBLOCK), "rb") as steps:
            variables = TWO_BATCHES | resuming(tmp_path) | {"SLOW": slow_rank, "FIFO": str(fifo)}
            options = ["--rdzv-conf=collective_timeout_s=5,script_state=replay,spares=0"]
            agent = run.torchrun(2, options=options, command=[script], environment=variables)
            status, shown = run.ended(agent), run.output(agent)
            order = [*map(int, steps.read().split())]
        assert status == 0, shown
        assert BITS.findall(shown) == 2 * [*expected], shown
        assert sorted(order) == sorted(2 * [*range(1, 29)]), shown
        assert order[: order.index(28)].count(1) == 2
        assert ("the resumed run replays past steps" in shown) or slow_rank == "1"


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("front_end", ["sharded", "lightning", "trainer"])
def test_each_front_end_replays_as_few_steps_late_as_early(front_end, new_job, tmp_path: Path):
    """With default bars, loggers and evaluations. A resumed run replaces two workers, and is resumed again."""
    base = {"ELASWAVE_WORKERS": "2", "ELASWAVE_SPARES": "1"}

    def run(name, **variables):
        folder = tmp_path / name
        run = new_job(name)
        variables = base | saving(folder, every=90) | {"OUT": str(folder / "out")} | variables
        agent = run.torchrun(2, command=[LONG_SCRIPT, front_end], environment=variables)
        assert run.ended(agent, 280) == 0, run.story()
        shown = run.output(agent)
        assert not re.search("must replay|starts again|other weights|keeps its own|first line|from now on", shown), (
            shown
        )
        assert violations(check(run.run_folder)) == []
        return BITS.findall(shown), replayed_steps(run.run_folder)

    expected, replayed = run("healthy")
    assert len(expected) == 2
    assert len(set(expected)) == 1
    assert replayed == []
    (tmp_path / "faults.toml").write_text(fault([1], "forward", 100) + fault([1], "forward", 170))
    faults = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "COMPLETE_AT": "101 171"}
    results, (_, _, _, late_worker) = run("early", **resuming(tmp_path / "healthy", 90), **faults)
    assert results == expected
    results, (late, _) = run("late", **resuming(tmp_path / "early", 180))
    assert results == expected
    assert max(late, late_worker) <= 150


@pytest.mark.slow
@pytest.mark.draw(1, always=["next-48"])
@pytest.mark.parametrize(("form", "epoch_steps"), [("next", 48), ("next", 16), ("for", 48)])
def test_a_ranks_replacement_replays_as_few_steps_late_as_early(form, epoch_steps, new_job, tmp_path: Path):
    """Also if the script takes its batches by `next`, within two loops over ranges."""

    def run(name, **variables):
        run = new_job(name)
        variables |= {"FORM": form, "STEPS": "48", "EPOCH_STEPS": str(epoch_steps), "ACCUMULATION": "2"}
        variables |= {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
        agent = run.torchrun(2, command=[NEXT_SCRIPT], launcher=warm.TORCHRUN_FRAMEWORKS, environment=variables)
        assert run.ended(agent, 120) == 0, run.story()
        assert not re.search("must replay|from now on", run.output(agent)), run.output(agent)
        num_kills = len([*(tmp_path / name).glob("died*")])
        assert run.output(agent).count("extends these variables: vocabulary") == num_kills
        return bits(run.output(agent)), replayed_steps(run.run_folder)

    expected, _ = run("healthy")
    results, (_, late) = run("killed", DIE="10,46")
    assert results == expected != set()
    steps_of_past_epochs = 2 * (46 // epoch_steps)
    assert late <= 12 + steps_of_past_epochs
