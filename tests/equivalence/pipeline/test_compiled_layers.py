"""Layers that Inductor has compiled keep their bits when they move to other workers, which have compiled ahead."""

from contextlib import closing, contextmanager
from pathlib import Path

import pytest
from support import compilations
from support.compilations import noted_in
from support.huggingface import save_config
from support.training import HELD_S, PATIENT, MiniJob, Starter, digests, fault, history_of, wait_until

from elaswave.faults.coordination import ranks_hit, release
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

STEPS = 7


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.draw(1)
@pytest.mark.parametrize("kind", ["gpt", "llama"])
def test_a_standby_a_new_cut_and_a_replacement_change_no_bit_and_wait_for_no_compiler(tmp_path: Path, kind: str):
    """The two jobs share no compiled code. The GPT has dropout, and the Llama packed documents.

    Only the job with the kills recomputes. A standby replaces its first victim, and a new process its second one, after
    a step in which the survivor has had all layers.
    """
    words = [*PATIENT, "--training.compile=true"]
    if kind == "llama":
        save_config(tmp_path / "model", kind)
        words += ["--model.name=transformers", f"--model.path={tmp_path / 'model'}", "--data.document_masking=true"]

    @contextmanager
    def job_of(name, *more, **options):
        with (
            closing(
                Starter("support.compilations", TORCHINDUCTOR_CACHE_DIR=str(tmp_path / f"cache-{name}"))
            ) as starter,
            MiniJob(starter, tmp_path / name, steps=STEPS, overrides=[*words, *more], **options) as job,
        ):
            yield job

    def events_of(kind):
        return [event for event in Follower(tmp_path / "two").drain() if event["kind"] == kind]

    with job_of("one", workers=1) as job:
        expected = digests(job.wait(400))
    faults = fault([0], "forward", 2, what="hold", for_s=HELD_S) + fault([1], "backward", 3)
    faults += fault([0], "backward", 4) + fault([1], "step", 5, what="hold", for_s=HELD_S)
    grid = "--parallelism.stages=2", "--parallelism.schedule=1f1b-split"
    recomputing = "--training.activation_checkpointing=true", "--training.keep_attention=true"
    with job_of("two", *grid, *recomputing, workers=2, faults=faults, replace=False) as job:
        wait_until(lambda: bool(ranks_hit(job.folder, 0)), 400)
        job.add_standby()
        wait_until(lambda: bool(events_of(Kind.SPARE)), 400)
        release(job.folder, 0)
        assert job.ended(400) is not None
        wait_until(lambda: job.standby_for(1) is not None)
        job.replace_the_dead(hold=3)
        history = job.wait(400)
    assert digests(history) == expected
    assert all(any(tmp_path.glob(f"cache-{name}/*/*.so")) for name in ("one", "two"))
    assert len(history.deaths) == 2
    assert history.slow == ()
    recoveries = events_of(Kind.RECOVERY)
    assert "swap" in {event["choice"] for event in recoveries}
    assert len({str(event["layers"]) for event in recoveries if event["rank"] == 1}) > 1, "its layers have changed"
    joined_t = {event["pid"]: event["t"] for event in events_of(Kind.JOINED)}
    noted = noted_in(job.folder)
    assert len(joined_t) == 4
    assert {each["pid"] for each in noted if each["of"] == "DYNAMO"} == joined_t.keys()
    assert "LAZY_BACKWARD" in {each["of"] for each in noted}
    assert [each for each in noted if each["t"] > joined_t[each["pid"]]] == [], "no member has compiled"


@pytest.mark.slow
def test_a_shape_that_comes_later_reaches_the_other_stages_and_a_waiting_standby(starter, folder: Path, tmp_path: Path):
    """A script's job meets its second shape in step 1. A standby replaces a victim, and then nobody replaces it."""
    script = [str(Path(compilations.__file__).with_name("scripts") / "compiled_script.py"), "--training.steps=6"]
    faults = "".join(fault([0], "forward", step, what="hold", for_s=HELD_S) for step in (1, 3))
    faults += fault([1], "backward", 4) + fault([1], "backward", 5)
    grid = [*PATIENT, "--parallelism.stages=2"]

    def backward_graphs_of(pid):
        return sum(each["pid"] == pid and each["of"] == "LAZY_BACKWARD" for each in noted_in(folder))

    with MiniJob(starter, folder, script=[*script, *grid], workers=2, faults=faults, replace=False) as job:
        standby = job.spawn(2, ELASWAVE_SPARE="1")
        wait_until(lambda: any(event["kind"] == Kind.SPARE for event in Follower(folder).drain()))
        assert backward_graphs_of(standby) == 3, "one for each kind"
        release(folder, 0)
        wait_until(lambda: bool(ranks_hit(folder, 1)) and backward_graphs_of(standby) == 6)
        release(folder, 1)
        history = job.wait()
    assert len(history.deaths) == 2
    events = Follower(folder).drain()
    before_kills_t = min(event["t"] for event in events if event["kind"] == Kind.STEP_COMMITTED and event["step"] == 3)
    assert max(each["t"] for each in noted_in(folder)) < before_kills_t
    assert digests(history) == digests(history_of(starter, tmp_path / "one", script=script, workers=1))
