"""On the pretended accelerator a snapshot travels behind the next step's batches, and a kill there leaves no trace."""

import re
from collections import Counter
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob

from elaswave.engines.sharded.recovery.decisions import LEFT_TOO_SOON
from elaswave.engines.sharded.snapshots.overlap import CHANGED_EARLY
from elaswave.faults.checker import check, violations

SCRIPT = str(ROOT / "tests/support/scripts/ahead_script.py")
RESULT = re.compile(r"^result.*", re.MULTILINE)
RECOMPUTED = re.compile(r"the snapshot of step (\d+) had not arrived")


class Outcome(NamedTuple):
    result: list[str]
    log: str


class Run(NamedTuple):
    outcome: Outcome
    output: str
    pending: set[int]

    @property
    def recomputed(self) -> list[int]:
        return [*map(int, RECOMPUTED.findall(self.output))]


@cache
def alone(form: str) -> Outcome:
    """One process on a CPU, which waits for each snapshot."""
    with TemporaryDirectory() as folder:
        log = Path(folder, "log")
        done = warm.run([SCRIPT, form], timeout_s=150, LOG=str(log))
        assert done.returncode == 0, done.stderr
        assert RESULT.findall(done.stdout)
        return Outcome(RESULT.findall(done.stdout), log.read_text())


def run(job: TrainJob, folder: Path, workers: int, form: str, mishaps: str, *settings: str, **more: str) -> Run:
    marks = folder / "marks"
    marks.mkdir()
    log = folder / "log"
    environment = {"GLOO_FOR_NCCL": "apart", "MISHAPS": mishaps, "MARKS": str(marks), "LOG": str(log)}
    environment |= {"ELASWAVE_SPARES": "0", **pretended.environment(), **more}
    command = [SCRIPT, form, "--elasticity.tries=9", *settings]
    agent = job.torchrun(workers, command=command, environment=environment)
    assert job.ended(agent, 280) == 0, job.story()
    planned = (mishap.rpartition(":") for mishap in mishaps.split())
    happened = {mark.name for mark in marks.iterdir()} - {"pending"}
    assert happened == {f"{at}:{rank}" for at, _, ranks in planned for rank in ranks}
    assert violations(check(job.run_folder)) == []
    output = job.output(agent)
    assert "has given other weights" not in output
    pending = (marks / "pending").read_text().split() if (marks / "pending").exists() else []
    return Run(Outcome(RESULT.findall(output), log.read_text()), output, {*map(int, pending)})


@pytest.mark.slow
def test_kills_in_the_window_change_no_bit_no_variable_and_no_log(job: TrainJob, tmp_path: Path):
    """Also that of the main worker, and one behind a change of the weights that has spoiled a snapshot."""
    faulty = run(job, tmp_path, 4, "early", "4:optimizer:3 7:chunk:0", NODE_SIZE="2")
    assert faulty.outcome == alone("early"), job.story()
    assert faulty.recomputed == [3, 6]
    assert CHANGED_EARLY.format(step=4) in faulty.output
    job.poll()
    logged = Counter((event["step"], event["worker_id"]) for event in job.events if "size" in event)
    assert {step for step, _ in logged} == {*range(1, 9)}
    assert {*logged.values()} == {1}


@pytest.mark.slow
@pytest.mark.draw(1, each="node_size")
@pytest.mark.parametrize("node_size", ["", "2"])
@pytest.mark.parametrize(
    ("mishaps", "recomputed"),
    [
        ("3:top:0 5:boundary:2", [2, 5]),
        ("3:before-vote:2 6:optimizer:1 6:misses-behind-vote:0", [2]),
        ("3:behind-vote:3 3:misses-behind-vote:012 6:forward:1", [2, 5]),
        ("4:forward:1 3:recomputation:2", [3]),
    ],
)
def test_a_kill_at_any_place_of_the_window(mishaps, recomputed, node_size, job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 4, "plain", mishaps, NODE_SIZE=node_size)
    assert faulty.outcome == alone("plain"), job.story()
    assert faulty.recomputed == recomputed


@pytest.mark.slow
def test_iterable_data_has_the_batches_of_the_step_before(job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 3, "stream", "3:top:2 7:chunk:0")
    assert faulty.outcome == alone("stream"), job.story()
    assert faulty.recomputed == [2, 6]


@pytest.mark.slow
def test_a_step_of_a_sharded_stream_is_repeated_unless_it_has_saved(job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 3, "lanes,saves", "3:top:2 5:forward:1")
    assert faulty.outcome == alone("lanes,saves"), job.story()
    assert faulty.recomputed == [2]


@pytest.mark.slow
def test_new_workers_and_inspections_come_between_the_kills(job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 3, "plain", "3:forward:1 6:forward:2", BY_CLOCK="1", ELASWAVE_SPARES="2")
    assert faulty.outcome == alone("plain"), job.story()


@pytest.mark.slow
def test_a_change_that_a_batch_undoes_does_not_get_into_a_snapshot(job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 3, "perturbs", "4:optimizer:1 7:optimizer:2")
    assert faulty.outcome == alone("perturbs"), job.story()
    assert "has changed sharded tensors before the batches" in faulty.output


@pytest.mark.slow
def test_a_loop_that_is_left_at_the_top_of_a_step_saves_the_step_before(job: TrainJob, tmp_path: Path):
    saving = ["--checkpoint.every_steps=100", f"--checkpoint.folder={tmp_path / 'saved'}"]
    healthy = run(job, tmp_path, 2, "leaves", "", *saving)
    assert healthy.outcome == alone("leaves"), job.story()
    assert 6 in healthy.pending
    resuming = [SCRIPT, "leaves", f"--checkpoint.resume={tmp_path}/saved/step-00000006"]
    resumed = warm.run(resuming, timeout_s=150, LOG=str(tmp_path / "later"))
    assert RESULT.findall(resumed.stdout) == alone("leaves").result, resumed.stderr


@pytest.mark.slow
def test_a_kill_while_the_loop_is_left_restarts_from_the_step_before(job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 3, "leaves", "7:leaving:1")
    assert faulty.outcome.result == alone("leaves").result, job.story()
    assert LEFT_TOO_SOON in faulty.output


@pytest.mark.slow
@pytest.mark.parametrize("form", ["counts", "draws"])
def test_a_step_that_can_not_be_repeated_waits(form, job: TrainJob, tmp_path: Path):
    faulty = run(job, tmp_path, 3, form, "5:forward:1")
    assert faulty.outcome == alone(form), job.story()
    assert faulty.recomputed == []
    assert not faulty.pending
