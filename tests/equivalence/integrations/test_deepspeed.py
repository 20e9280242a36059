"""A stock DeepSpeed engine goes on when its workers are killed, with the losses of one without faults."""

import json
import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from support import given_times
from support.lazy import Lazy, needs
from support.models import tied_pipeline
from support.training import MiniJob, Starter, fault, warm_starter

from elaswave.config import DEEPSPEED_MODEL_NAME, load
from elaswave.core.choice import Choice
from elaswave.engines.deepspeed.settings import Batch, overrides_for
from elaswave.errors import BenchError
from elaswave.faults.scenario import scenario_toml
from elaswave.lab.bench.fault_injection.schedule_runner import ScheduleRunner
from elaswave.lab.bench.fault_injection.schedules import random_faults
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.reports.history import History, config_toml
from elaswave.reports.runs import read_history
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

pytestmark = needs("deepspeed", "deepspeed")
export = Lazy("elaswave.state.checkpoint.export")
STEPS = 12
SEED = 56
"""Of a schedule in which somebody dies, leaves and comes."""
SCRIPT = "support.scripts.deepspeed_script"

warm = warm_starter("support.frameworks.deepspeed_warm")


def run(warm: Starter, folder: Path, name: str, *words: str, workers: int = 3, **options: object) -> History:
    """Train as `deepspeed_script` says; nobody takes the place of the dead unless told so."""
    options = {"module": SCRIPT, "suspicion_s": 10.0, "replace": False, **options}
    with MiniJob(warm, folder, steps=STEPS, workers=workers, overrides=("--run.name", name, *words), **options) as job:
        return job.wait(200)


def losses(history: History) -> dict[int, float]:
    """Of every step, which all workers tell alike."""
    found: dict[int, set[float]] = {}
    for commit in history.commits:
        found.setdefault(commit.step, set()).add(commit.loss)
    assert all(len(told) == 1 for told in found.values()), found
    return {step: told.pop() for step, told in found.items()}


@pytest.fixture(scope="module")
def healthy(warm: Starter, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of a run of one worker, with a universal checkpoint of every second step."""
    folder = tmp_path_factory.mktemp("healthy") / "run"
    found = losses(run(warm, folder, "stage-1", "--checkpoint.every_steps", "2", "--checkpoint.keep", "3", workers=1))
    assert sorted(found) == list(range(1, STEPS + 1))
    (folder / "losses.json").write_text(json.dumps(found))
    return folder


@pytest.fixture(scope="module")
def expected(healthy: Path) -> dict[int, float]:
    return {int(step): loss for step, loss in json.loads((healthy / "losses.json").read_text()).items()}


@pytest.mark.parametrize(
    ("stage", "kept", "faults"),
    [
        (1, False, fault([], "commit", 3, random=1) + fault([], "backward", 5, "reset", random=1)),
        (2, True, fault([0, 2], "reduce", 3)),
        pytest.param(2, False, fault([1], "snapshot", 2) + fault([2], "restore", 2), marks=pytest.mark.slow),
    ],
    ids=["somebody, later connections", "two at once, the net is kept", "while recovering"],
)
@pytest.mark.smoke
def test_survivors_go_on(
    warm: Starter, folder: Path, expected: dict[int, float], stage: int, kept: bool, faults: str
) -> None:
    history = run(warm, folder, f"{'kept' if kept else 'stage'}-{stage}", faults=faults)
    assert len(history.faults) == 2
    assert losses(history) == pytest.approx(expected, rel=1e-6)


def test_a_torn_checkpoint_of_deepspeed_is_stepped_over(
    warm: Starter, folder: Path, expected: dict[int, float]
) -> None:
    """What `engine.save_checkpoint` writes is read by another number of workers; that others fail ends nothing."""
    (folder / "own").mkdir(parents=True)
    (folder / "own" / f"step-{STEPS - 1:08d}").touch()  # so that this checkpoint can't get its name
    options = ("--checkpoint.every_steps", str(STEPS - 1), "--checkpoint.folder", str(folder / "own"))
    first = run(warm, folder / "first", "saved-1", *options)
    assert [note.text for note in first.notes if "was not written" in note.text]
    saved = folder / "first" / "saved"
    assert (saved / "latest").read_text() == f"global_step{STEPS}"
    part = saved / f"global_step{STEPS}" / "zero_pp_rank_2_mp_rank_00_optim_states.pt"
    part.write_bytes(part.read_bytes()[:-100])
    resumed = run(warm, folder / "resumed", "stage-1", "--checkpoint.resume", str(saved), workers=2)
    assert losses(resumed) == pytest.approx({step: expected[step] for step in (11, 12)}, rel=1e-6)
    assert resumed.origin.step == 10


@pytest.mark.draw(2)
@pytest.mark.parametrize("seed", [SEED, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(20))])
def test_kills_hangs_leaves_and_joins(warm: Starter, folder: Path, expected: dict[int, float], seed: int) -> None:
    schedule = random_faults(seed, 4, STEPS, faults=4)
    schedule.fit_engine(DEEPSPEED_MODEL_NAME)
    job = MiniJob(
        warm,
        folder,
        steps=STEPS,
        workers=4,
        guests=schedule.guests,
        faults=scenario_toml(schedule.faults),
        module=SCRIPT,
        # workers that are held for the sake of the schedule must not be taken for hung
        overrides=("--run.name", f"stage-{1 + seed % 2}", "--elasticity.hang_factor", "0"),
    )
    runner = ScheduleRunner(job, schedule)
    try:
        runner.run(200)
    finally:
        job.stop()
    assert losses(read_history(folder)) == pytest.approx(expected, rel=1e-5)
    if seed == SEED:
        assert runner.counts["faults"]
        assert runner.counts["leaves"]
        assert runner.counts["joins"]
        told = [event for event in Follower(folder).drain() if event["kind"] == Kind.RUN]
        assert len(told) == 1, "whoever takes the place of rank 0 begins no new run"


@pytest.mark.slow
def test_a_worker_that_hangs_is_found(warm: Starter, folder: Path, expected: dict[int, float]) -> None:
    """Others wait for it longer than steps take, while its heartbeats go on."""
    faults = fault([1], "forward", 8, "hold")
    history = run(warm, folder, "stage-1", "--elasticity.hang_s", "4", faults=faults)
    assert losses(history) == pytest.approx(expected, rel=1e-6)
    (death,) = history.deaths
    assert death.rank == 1
    assert "it hangs" in death.evidence


@pytest.mark.slow
def test_a_replacement_is_waited_for_when_it_is_known_how_soon_it_comes(
    warm: Starter, folder: Path, expected: dict[int, float]
) -> None:
    """The replacement starts when the survivor has seen the loss."""
    variables = {given_times.MODULE: SCRIPT, given_times.KNOWN_AT_START: "1"}
    options = {"workers": 2, "replace": False, "module": given_times.__name__, "variables": variables}
    words = ("--run.name", "stage-1")
    faults = fault([1], "backward", 2)
    with MiniJob(warm, folder, steps=STEPS, overrides=words, faults=faults, suspicion_s=10.0, **options) as job:
        job.await_loss(Kind.SPAN)
        job.spawn(1)
        history = job.wait(200)
    assert losses(history) == pytest.approx(expected, rel=1e-6)
    events = [e for e in Follower(folder).drain() if e["kind"] == Kind.RECOVERY and e["rank"] == 0 and e["lost"]]
    assert [event["choice"] for event in events] == [Choice.SWAP], events


def test_a_step_that_kills_whoever_computes_it_ends_the_job(warm: Starter, folder: Path) -> None:
    faults = fault([1], "backward", 3) + fault([2], "restore", 3)
    with pytest.raises(BenchError, match="the job gives up: workers failed in step 3, 2 times in a row"):
        run(warm, folder, "stage-1", "--elasticity.tries", "2", faults=faults)


def test_a_slow_worker_makes_room_for_a_spare(warm: Starter, folder: Path, expected: dict[int, float]) -> None:
    faults = f'[[fault]]\nwhat = "slow"\nranks = [1]\nfactor = 200.0\nstep = 2\nuntil = {STEPS}\n'
    words = ("--run.name", "stage-1", "--planner.measure_steps", "1", "--elasticity.collective_timeout_s", "200")
    with MiniJob(warm, folder, steps=STEPS, workers=2, overrides=words, module=SCRIPT, faults=faults) as job:
        spare, ends = job.spawn(1, ELASWAVE_SPARE="1"), {}
        while job.running:
            found = job.ended(200)
            assert found is not None, job.log()
            ends[found[0]] = found[2]
        assert sorted(map(bool, ends.values())) == [False, False, True], job.log()
        assert ends[spare] == 0
        assert "error: this worker was slow; a standby takes its place" in job.log()
    history = read_history(folder)
    assert losses(history) == pytest.approx(expected, rel=1e-6)
    assert not history.deaths
    told = [event["message"] for event in Follower(folder).drain() if event["kind"] == Kind.SLOW]
    assert sum("a standby takes its place" in message for message in told) == 1


@pytest.mark.parametrize("how", ["told", pytest.param("left", marks=pytest.mark.slow)])
def test_a_job_that_ends_early_is_gone_on_with(
    warm: Starter, folder: Path, expected: dict[int, float], how: str
) -> None:
    """Without a folder for its checkpoints, it finds those of the earlier run of its name."""
    kept = ("--checkpoint.every_steps", "100", "--checkpoint.resume", "auto")
    kept += ("--checkpoint.folder", str(folder / "kept")) if how == "told" else ()
    first, second = folder / "20260101-120000-job", folder / "20260101-130000-job"
    words = ("--run.name", f"{how}-1", *kept)
    with MiniJob(warm, first, steps=STEPS, workers=2, overrides=words, module=SCRIPT) as job:
        while job.running:
            assert job.ended(200) is not None, job.log()
        assert set(job.statuses) == {EXIT_FENCED if how == "told" else 0}, job.log()
        assert "begins with step 1" in job.log()
        told = f"stopped after step 5 of {STEPS}. To resume: "
        assert (told in job.log()) is (how == "told")
    assert sorted(losses(read_history(first))) == [1, 2, 3, 4, 5]
    resumed = run(warm, second, "stage-1", *kept, workers=3)
    assert losses(resumed) == pytest.approx({step: expected[step] for step in range(6, STEPS + 1)}, rel=1e-6)


def complete(warm: Starter, log: Path, *words: str) -> str:
    """Run `python WORDS...` to its end; returns what it printed."""
    assert warm.start(words, {}, log).wait(200) == 0, log.read_text()[-4000:]
    return log.read_text()


def theirs(warm: Starter, what: str, checkpoints: Path, output: Path, config: Path | str = "") -> dict:
    """What DeepSpeed alone makes of a universal checkpoint."""
    words = (what, str(checkpoints), str(output), str(config))
    complete(warm, output.with_suffix(".log"), "-m", "support.frameworks.deepspeed_plain", *words)
    return json.loads(output.read_text())


@pytest.mark.slow
def test_universal_checkpoints_are_read_by_both(
    warm: Starter, folder: Path, healthy: Path, expected: dict[int, float], tmp_path: Path
) -> None:
    checkpoints = tmp_path / "checkpoints"
    shutil.copytree(healthy / "checkpoints", checkpoints)
    assert len(list(checkpoints.glob("step-*"))) == 3
    torn = checkpoints / "step-00000012"  # `latest_universal` names it
    cut = torn / "zero" / "1.weight" / "exp_avg.pt"
    cut.write_bytes(cut.read_bytes()[:-100])
    left = {step: expected[step] for step in (11, 12)}
    resumed = run(warm, folder, "stage-2", "--checkpoint.resume", str(checkpoints), workers=2)
    assert losses(resumed) == pytest.approx(left, rel=1e-6)
    (checkpoints / "latest_universal").write_text("step-00000010")
    alone = theirs(warm, "script", checkpoints, tmp_path / "alone.json")
    assert {int(step): loss for step, loss in alone.items()} == pytest.approx(left, rel=1e-6)


def test_a_pipeline_module_trains_here_there_and_here_again(warm: Starter, folder: Path, tmp_path: Path) -> None:
    """Its first and last layer share a weight, and are on different workers; nobody notices who took a step."""
    words = overrides_for(tied_pipeline.SETTINGS, Batch(train_batch_size=8, micro_batch_size=2))
    more = ["--model.name=support.models.tied_pipeline:model", "--model.sequence_length=8", "--training.steps=8"]
    config = config_toml(load(None, [*words, *more, "--parallelism.stages=2"]).model_dump(mode="json"))

    def train(name: str, *overrides: str) -> dict[int, float]:
        with MiniJob(warm, folder / name, config=config, workers=2, overrides=overrides, suspicion_s=10.0) as job:
            return losses(job.wait(200))

    expected = train("whole", "--checkpoint.every_steps", "4")
    fourth = folder / "whole" / "checkpoints" / "step-00000004"
    export.export(fourth, tmp_path / "ours.safetensors")
    export.export_universal(fourth, tmp_path / "ours")
    assert len(export.settings_of(tmp_path / "ours" / fourth.name)) == 1, "as a config of DeepSpeed has one group"
    found = theirs(warm, "pipeline", tmp_path / "ours", tmp_path / "theirs.json", folder / "whole" / "config.toml")
    weights = load_file(tmp_path / "ours.safetensors")
    assert sorted(found["weights"]) == ["1.bias", "1.weight", "tied_modules.embedding.weight"]
    assert all(torch.equal(torch.tensor(values), weights[name]) for name, values in found["weights"].items())
    resumed = train("resumed", "--checkpoint.resume", str(tmp_path / "universal"))
    together = {int(step): loss for step, loss in found["losses"].items()} | resumed
    assert together == pytest.approx({step: expected[step] for step in range(5, 9)}, rel=1e-5)


@pytest.mark.slow
def test_a_checkpoint_that_a_failure_has_cost_is_written_at_the_next_step(warm: Starter, folder: Path) -> None:
    words = "--checkpoint.every_steps=6", "--checkpoint.keep=1", "--checkpoint.save_retain_interval=6"
    history = run(warm, folder, "stage-1", *words, variables={"KILLED_IN_SAVE": "6"})
    assert [note for note in history.notes if "interrupted the checkpoint of step 6" in note.text]
    assert sorted(path.name for path in folder.glob("checkpoints/*step-*")) == ["step-00000007", "step-00000012"]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["stage-2", "told-2"], ids=["it gives up", "its folder fails at a stop"])
def test_the_last_step_outlasts_a_dead_worker_and_a_failing_folder(warm: Starter, folder: Path, expected, name: str):
    (first := folder / "first").mkdir(parents=True)
    faults = fault([1], "reduce", 6) if name == "stage-2" else ""
    if not faults:
        (first / "last").touch()
    words = "--run.name", name, "--checkpoint.save_last=true", "--elasticity.tries=1"
    with MiniJob(
        warm, first, steps=STEPS, workers=2, faults=faults, overrides=words, module=SCRIPT, replace=False
    ) as job:
        while job.running:
            assert job.ended(200), job.log()
    (saved,) = (event["path"] for event in Follower(first).drain() if event["kind"] == Kind.CHECKPOINT)
    resumed = losses(run(warm, folder / "second", "stage-2", f"--checkpoint.resume={saved}", workers=1))
    shutil.rmtree(Path(saved).parent)
    assert resumed == pytest.approx({step: loss for step, loss in expected.items() if step > 5}, rel=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "last"), [("failed-2", 4), ("told-2", 5)])
def test_an_early_end_saves_its_step_without_an_interval(warm: Starter, folder: Path, expected, name: str, last: int):
    first = folder / "first"
    words = "--run.name", name, "--checkpoint.save_last=true"
    with MiniJob(warm, first, steps=STEPS, workers=2, overrides=words, module=SCRIPT, replace=False) as job:
        while job.running:
            assert job.ended(200), job.log()
    assert [path.name for path in (first / "last").glob("*step-*")] == [f"step-{last:08d}"]
    resumed = losses(run(warm, folder / "second", "stage-2", f"--checkpoint.resume={first}", workers=1))
    assert resumed == pytest.approx({step: loss for step, loss in expected.items() if step > last}, rel=1e-4)
