"""Each worker of an unedited Accelerate script is one rank, and the others wait for its replacement."""

import random
import re
import signal
from collections import Counter
from contextlib import closing
from pathlib import Path

import pytest
from support import pretended, warm
from support.torchrun_job import ROOT, TrainJob, run_to_end

SCRIPT = str(ROOT / "tests/support/scripts/ranks_script.py")
GATHERS = str(ROOT / "tests/support/scripts/gathers_script.py")
REDUCES = str(ROOT / "tests/support/scripts/reducing_script.py")
FORKED = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
STAND_INS = "--elasticity.rank_stand_ins=true"
WAITS = "the script needs rank"


def run(folder: Path, *, fails=False, workers=3, restarts=100, script=SCRIPT, **variables: str) -> str:
    options = {"launcher": warm.TORCHRUN_FRAMEWORKS, "restarts": restarts, "status": None if fails else 0}
    output = run_to_end(folder, workers, [script], FORKED | variables, timeout_s=120, **options)
    assert "as under torchrun" not in output, output
    return output


def stop_in_wait(folder: Path, wait: str, workers=3, script=SCRIPT, **variables: str) -> str:
    """No replacement comes, and the agent gets SIGTERM once it has shown `wait`."""
    variables = FORKED | variables | {"STAYS_AWAY": "1", "ELASWAVE_SETTINGS": "--checkpoint.every_steps=100"}
    with closing(TrainJob(folder)) as job:
        agent = job.torchrun(workers, command=[script], launcher=warm.TORCHRUN_FRAMEWORKS, environment=variables)
        job.wait_output(agent, wait)
        agent.send_signal(signal.SIGTERM)
        job.ended(agent)
        return job.output(agent)


def results_in(output: str) -> dict[str, str]:
    return dict(re.findall(r"RESULT ([\w ]+) = ([^;\n]*);", output))


def resuming(folder: Path, output: str) -> str:
    (checkpoint,) = {*re.findall(r"--checkpoint.resume=([^\s']+)", output)}
    return f"--checkpoint.resume={folder / checkpoint}"


@pytest.fixture(scope="module")
def healthy(tmp_path_factory) -> dict[str, str]:
    """The last round of an epoch lacks a batch, and that of an evaluation some samples."""
    results = results_in(run(tmp_path_factory.mktemp("healthy"), NEGATIVES="1"))
    assert results["bodies"] == "[8, 8, 8]"
    assert results["parts"] == "[0, 2, 4]"
    assert results["evaluation 1"].startswith("[29, ")
    return results


@pytest.mark.slow
@pytest.mark.parametrize(
    "kills", ["between:1:2,between:2:2,evaluation:0:4,tail:2:6", "batch:0:1,tail:1:4,batch:2:4,between:0:8"]
)
def test_kills_change_no_bit_of_the_weights_or_of_a_ranks_own_sums(kills, healthy, tmp_path):
    output = run(tmp_path, NEGATIVES="1", DIE=kills, ELASWAVE_SETTINGS="--snapshot.copies=2")
    assert len([*tmp_path.glob("died*")]) == len(kills.split(","))
    assert results_in(output) == healthy, output
    assert WAITS in output


def test_a_replacement_reduces_its_own_values_and_gets_the_true_norm(tmp_path):
    options = {"script": REDUCES, "workers": 2, "COPIES": "none"}
    options["ELASWAVE_SETTINGS"] = """--elasticity.may_lose='["largest", "alarm", "clipped"]'"""
    killed = run(tmp_path / "killed", DIE="norm:2,count:4,alarm:6,late:9", fails=True, **options)
    assert len([*tmp_path.glob("killed/died*")]) == 4
    assert results_in(killed) == results_in(run(tmp_path / "healthy", **options)) != {}, killed
    assert {*re.findall(r"takes the survivor's (.*) in step", killed)} == {"largest"}
    named = {int(step): paths for paths, step in re.findall(r"has computed another (.*) in step (\d+)", killed)}
    assert named == {2: "largest", 4: "largest", 6: "alarm, largest", 9: "clipped"}, killed
    assert {*re.findall(r"in step (\d+) without the failed worker's gradients", killed)} == {"2", "4", "6", "9"}
    assert "the training has finished, but the new rank 0 has computed a value at" in killed


@pytest.mark.slow
@pytest.mark.draw(1, always=["accelerate-2-large-norm:4,late:9"])
@pytest.mark.parametrize(
    ("framework", "workers", "copies", "kills"),
    [
        ("accelerate", 2, "large", "norm:4,late:9"),
        ("accelerate", 3, "", "late:1,count:4,alarm:6"),
        ("fabric", 2, "", "norm:1,late:10"),
    ],
)
def test_a_replacement_finds_the_gradients_and_weights_that_the_failed_worker_had(
    framework, workers, copies, kills, tmp_path
):
    options = {"script": REDUCES, "workers": workers, "FRAMEWORK": framework, "COPIES": copies}
    killed = run(tmp_path / "killed", DIE=kills, **options)
    assert len([*tmp_path.glob("killed/died*")]) == len(kills.split(","))
    assert "scores" in results_in(killed)
    assert results_in(killed) == results_in(run(tmp_path / "healthy", **options)), killed


@pytest.mark.slow
def test_on_a_device_a_replacement_also_repeats_the_end_of_the_step_before(tmp_path):
    """A sum has changed there since the backward pass, and no step waits to read it."""
    variables = {"NEGATIVES": "1", "GLOO_FOR_NCCL": "apart", "ROWS": "92", **pretended.environment()}
    killed = run(tmp_path / "killed", DIE="between:1:5,tail:2:10,batch:0:13", **variables)
    assert results_in(killed) == results_in(run(tmp_path / "healthy", **variables)) != {}, killed


@pytest.mark.slow
def test_a_gather_of_a_device_travels_by_nccl_and_an_aborted_one_changes_no_bit(tmp_path):
    """It leaves the survivors arbitrary bytes, and seems to have worked."""
    variables = {"script": GATHERS, "GLOO_FOR_NCCL": "apart", **pretended.environment()}
    order = tmp_path / "die"
    order.touch()
    killed = run(tmp_path / "killed", DIES_IN_GATHER=str(order), FAILS_AFTER="5", **variables)
    assert not order.exists()
    copied = re.findall(r"COPIED (-?\d+);", killed.partition("died: SIGKILL")[0])
    assert copied[-3:] == ["0"] * 3, killed  # NCCL's first two steps copy samples
    by_links = run(tmp_path / "links", ELASWAVE_SETTINGS="--elasticity.collectives=links", **variables)
    assert "COPIED" not in by_links
    assert results_in(killed) == results_in(by_links) != {}, killed


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("seed", range(5))
def test_kills_at_any_line_change_no_bit(seed, tmp_path):
    """They also hit the code of the job, and sometimes a recovery."""
    draw = random.Random(seed)
    kills = ",".join(f"tail:{draw.randrange(3)}:{body}" for body in draw.sample(range(1, 50), 10))
    variables = {"NEGATIVES": "1", "EPOCHS": "16", "ELASWAVE_SETTINGS": "--snapshot.copies=2"}
    killed = run(tmp_path / "killed", DIE=kills, DELAY_S="0.1", ELASWAVE_SPARES="1", **variables)
    assert results_in(killed) == results_in(run(tmp_path / "healthy", **variables)), killed


@pytest.mark.slow
def test_a_checkpoint_has_the_sums_of_every_rank_also_of_one_that_failed_in_its_step(healthy, tmp_path):
    settings = "--checkpoint.every_steps=3 --checkpoint.keep=9"
    output = run(tmp_path, NEGATIVES="1", DIE="tail:1:6", ELASWAVE_SETTINGS=settings)
    (checkpoint,) = tmp_path.glob("runs/latest/checkpoints/step-*3")
    resumed = run(tmp_path / "again", NEGATIVES="1", ELASWAVE_SETTINGS=f"--checkpoint.resume={checkpoint}")
    assert results_in(output) == results_in(output) | results_in(resumed) == healthy, resumed
    assert "sums" in results_in(resumed)


@pytest.mark.slow
@pytest.mark.parametrize(("kill", "why"), [("between:1:6", "next()"), ("evaluation:0:4", "its part of an evaluation")])
def test_without_a_replacement_a_script_that_needs_it_saves_and_resumes_with_all_sums(kill, why, healthy, tmp_path):
    variables = {"NEGATIVES": "1", "FORM": "next" if why == "next()" else "for"}
    output = run(tmp_path, fails=True, restarts=0, DIE=kill, **variables)
    assert "no replacement is coming" in output
    assert why in output
    resumed = run(tmp_path / "again", ELASWAVE_SETTINGS=resuming(tmp_path, output), **variables)
    assert results_in(output) | results_in(resumed) == healthy, resumed


@pytest.mark.slow
def test_a_wait_obeys_sigterm_and_saves_the_step_before(healthy, tmp_path):
    output = stop_in_wait(tmp_path, WAITS, NEGATIVES="1", DIE="between:1:6")
    assert "stopped after step 2" in output
    resumed = run(tmp_path / "again", NEGATIVES="1", ELASWAVE_SETTINGS=resuming(tmp_path, output))
    assert results_in(output) | results_in(resumed) == healthy, resumed


def test_without_a_replacement_a_plain_loop_shrinks_with_the_same_bits(tmp_path):
    alone = run(tmp_path / "alone", workers=1, ELASWAVE_WORKERS="3", ELASWAVE_SETTINGS=STAND_INS)
    shrunk = run(tmp_path / "shrunk", restarts=0, DIE="batch:1:2", ELASWAVE_SETTINGS=STAND_INS)
    assert "the job goes on without rank 1" in shrunk
    assert results_in(shrunk)["digest"] == results_in(alone)["digest"]


def run_with_further_node(folder: Path, **variables: str) -> tuple[str, list[int]]:
    """Returns the output, and the number of workers in each step."""
    variables = {**FORKED, "AWAITS_NODE": "1", **variables}
    with closing(TrainJob(folder)) as job:
        variables["ELASWAVE_WORKERS"] = "3"  # the further node is smaller
        options = {"command": [SCRIPT], "launcher": warm.TORCHRUN_FRAMEWORKS, "environment": variables}
        agents = [job.torchrun(3, "1:2", **options)]
        job.wait("ballot")
        agents.append(job.torchrun(1, "1:2", **options))
        assert [job.ended(agent, 120) for agent in reversed(agents)] == [0, 0], job.story()
        job.poll()
        ballots = Counter(event["step"] for event in job.events if event["kind"] == "ballot")
        return "".join(map(job.output, agents)), [*ballots.values()]


@pytest.mark.slow
def test_a_worker_beyond_the_world_size_stays_out_of_a_script_that_needs_real_ranks(healthy, tmp_path):
    output, _ = run_with_further_node(tmp_path, NEGATIVES="1", FORM="next", DIE="between:1:6")
    assert results_in(output) == healthy, output
    assert WAITS in output


@pytest.mark.slow
def test_it_joins_a_plain_loop_which_keeps_its_bits(tmp_path):
    output, workers = run_with_further_node(tmp_path / "grown", ELASWAVE_SETTINGS=STAND_INS)
    assert workers[-1] == 4, output
    assert results_in(output)["digest"] == results_in(run(tmp_path / "plain"))["digest"]
