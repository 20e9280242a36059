"""Layers that Inductor has compiled keep their bits when they move to other workers, which compile them anew."""

from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from support.huggingface import save_config
from support.training import HELD_S, PATIENT, MiniJob, Starter, digests, fault

from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

STEPS = 7


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["gpt", "llama"])
def test_a_kill_that_moves_layers_and_a_replacement_change_no_bit(tmp_path: Path, kind: str):
    """The two jobs share no compiled code. The GPT has dropout, and the Llama packed documents."""
    words = [*PATIENT, "--training.compile=true"]
    if kind == "llama":
        save_config(tmp_path / "model", kind)
        words += ["--model.name=transformers", f"--model.path={tmp_path / 'model'}", "--data.document_masking=true"]

    @contextmanager
    def job_of(name, *more, **options):
        with (
            closing(Starter(TORCHINDUCTOR_CACHE_DIR=str(tmp_path / f"cache-{name}"))) as starter,
            MiniJob(starter, tmp_path / name, steps=STEPS, overrides=[*words, *more], **options) as job,
        ):
            yield job

    with job_of("one", workers=1) as job:
        expected = digests(job.wait(400))
    faults = fault([1], "backward", 3) + fault([0], "step", 5, what="hold", for_s=HELD_S)
    grid = "--parallelism.stages=2", "--parallelism.schedule=1f1b-split"
    with job_of("two", *grid, workers=2, faults=faults) as job:
        job.replace_the_dead(hold=1)
        history = job.wait(400)
    assert digests(history) == expected
    assert all(any(tmp_path.glob(f"cache-{name}/*/*.so")) for name in ("one", "two"))
    assert len(history.deaths) == 1
    assert history.slow == ()
    recoveries = [event for event in Follower(tmp_path / "two").drain() if event["kind"] == Kind.RECOVERY]
    assert len({str(event["layers"]) for event in recoveries if event["rank"] == 0}) > 1, "its layers have changed"
