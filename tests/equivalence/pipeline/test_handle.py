"""All that a job offers works before, between and after its loops, or is refused with a reason."""

import json
from pathlib import Path

import pytest
import torch
from support.torchrun_job import ROOT, TrainJob

from elaswave.job import Job

SCRIPT = str(ROOT / "tests/support/scripts/handle_script.py")
PLACES = ["before", "between", "after", "ended"]
OF_LAYERS = "refused: job = 'ReplicatedEngine': trains either layers"
EXPECTED = {  # at each place; of a text, its beginning
    "device": ["cpu"] * 4,
    "loss": [False, True, True, True],
    "member": [0, 2, 4, 4],
    "step": [0, 2, 4, 4],
    "keep": [None] * 4,
    "mesh": ["refused: job.mesh = 'tp=1': call it before job.keep"] * 4,
    "on_main that fails": [True] * 4,
    "on_stop": [None] * 4,
    "position": ["refused: job.position = 'before job.steps'", 2, 4, 4],
    "resume_epoch": [0, *["refused: job.resume_epoch"] * 3],
    "save": PLACES,
    "save that fails": [True] * 4,
    "save without a value": ["refused: job.save", 2, 4, 4],
    "share": ["refused: job.share = 'before job.steps'", 16, 16, 'refused: job.share = "after the job\'s end"'],
    "attempts": [OF_LAYERS] * 4,
    "pipeline": [OF_LAYERS] * 4,
    "shard": [OF_LAYERS] * 4,
    "steps": [2, 4, None, "refused: job.steps = 'this job': has ended"],
}


def checked_outcomes(folder: Path) -> list[dict]:
    """Of each worker that has come to the end."""
    workers = [json.loads(path.read_text()) for path in sorted(folder.glob("outcomes-*.json"))]
    for outcomes in workers:
        assert {name for name in dir(Job) if name[0] != "_"} <= outcomes.keys()
        for name, row in EXPECTED.items():
            pairs = zip(outcomes[name], row, strict=True)
            assert [got[: len(start)] if type(got) is type(start) is str else got for got, start in pairs] == row, name
        assert [place for place, _ in outcomes["on_main"]] == PLACES
        assert outcomes["on_main"] == workers[0]["on_main"]
    assert (folder / "work.log").read_text().split() == PLACES
    return workers


def run_alone(job: TrainJob, *settings: str) -> dict:
    assert job.ended(job.start([SCRIPT, *settings])) == 0, job.outputs(3000)
    return json.loads((job.folder / "outcomes-0.json").read_text())


def test_alone(job: TrainJob):
    run_alone(job)
    (outcomes,) = checked_outcomes(job.folder)
    assert outcomes["is_main"] == [True] * 4
    assert outcomes["rank"] == [0] * 4
    assert outcomes["size"] == [0, 1, 1, 1]


@pytest.mark.slow
def test_a_run_resumes_from_what_was_saved_at_each_place(job: TrainJob):
    whole = run_alone(job)
    torch.save({"place": "of a step"}, job.folder / "value-before.pt")
    for place in reversed(PLACES[1:]):  # a resumed run writes the later checkpoints again
        resumed = run_alone(job, f"--checkpoint.resume=checkpoint-{place}")
        assert resumed["weight"] == whole["weight"], place
        assert torch.load(job.folder / "value-before.pt") == {"place": "of a step"}, place


def test_with_several_workers(job: TrainJob):
    assert job.ended(job.torchrun(2, command=[SCRIPT], environment={"ELASWAVE_SPARES": "1"})) == 0, job.outputs(3000)
    workers = checked_outcomes(job.folder)
    assert [outcomes["is_main"] for outcomes in workers] == [[True] * 4, [False] * 4]
    assert [outcomes["rank"] for outcomes in workers] == [[-1, 0, 0, 0], [-1, 1, 1, 1]]
    assert [outcomes["size"] for outcomes in workers] == [[0, 2, 2, 2]] * 2


@pytest.mark.slow
@pytest.mark.draw(2)
@pytest.mark.parametrize("place", PLACES)
def test_work_is_done_once_if_the_main_worker_dies_in_it(job: TrainJob, place: str):
    agent = job.torchrun(3, command=[SCRIPT], environment={"DIE_AT": place, "ELASWAVE_SPARES": "1"})
    assert job.ended(agent) == 0, job.outputs(3000)
    assert (job.folder / f"died-{place}").exists()
    assert len(checked_outcomes(job.folder)) >= 2
