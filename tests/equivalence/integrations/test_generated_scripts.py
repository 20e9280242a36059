"""Drawn scripts print what they print under torchrun, although a rank is killed at a random line.

A case's folder has `train.py`, and for each job a folder with `output.txt` and the run's events.
"""

import json
import re
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from support import warm
from support.frameworks import generated_trainers
from support.frameworks.generated_scripts import (
    FIRST_SHARDED,
    METRICS,
    REPEATABLE_LOOPS,
    Kill,
    Script,
    draw_script,
    text_of,
)
from support.torchrun_job import Event, TrainJob

LAUNCHER = warm.TORCHRUN_FRAMEWORKS
CI_SEEDS = (12, 19, FIRST_SHARDED + 7, FIRST_SHARDED + 8)
SEEDS = (*range(100), *range(FIRST_SHARDED, FIRST_SHARDED + 50))
PINNED_SEEDS = tuple(FIRST_SHARDED + offset for offset in (2, 36, 44))
"""They always run. The last has a kill in an evaluation within the loop, which must restart nobody."""
TIMEOUT_S = 120
TOLERANCE = 2e-5


@dataclass(frozen=True)
class Outcome:
    results: dict[str, object]
    output: str
    events: list[Event]
    story: str
    """For whoever reads a failure."""


def results_in(output: str, story: str) -> dict[str, object]:
    """After a kill, a line may appear twice, but only with the same value."""
    texts: dict[str, str] = {}
    for key, text in re.findall(r"RESULT ([\w ]+) = ([^;\n]*);", output):
        assert texts.setdefault(key, text) == text, f"{key} was printed with two values\n{story}"
    return {key: json.loads(text) for key, text in texts.items()}


def is_close(value, expected) -> bool:
    if isinstance(expected, list):
        return (
            isinstance(value, list) and len(value) == len(expected) and all(map(is_close, value, expected, strict=True))
        )
    return value == pytest.approx(expected, rel=TOLERANCE, abs=TOLERANCE)


def run(script: Script, path: Path, how: str) -> Outcome:
    """`how`: stock, killed or healthy."""
    folder = path.parent / how
    with closing(TrainJob(folder)) as job:
        if how == "stock":
            agent = job.stock_torchrun(script.workers, [str(path)], {"UNSHARDED": "1"})
        else:
            variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
            if how == "killed":
                variables |= {"KILL_MARKER": str(folder / "killed.pid"), "ELASWAVE_SPARES": str(script.spares)}
            agent = job.torchrun(script.workers, command=[str(path)], launcher=LAUNCHER, environment=variables)
        try:
            status = job.ended(agent, TIMEOUT_S)
        except AssertionError as error:
            error.add_note(f"the {how} job of {path}")
            raise
        finally:
            output = job.output(agent)
            (folder / "output.txt").write_text(output)
    story = f"the {how} job of {path}\n{script}\n{output}"
    assert status == 0, story
    assert not re.search("it as under torchrun|keeps its . processes", output), f"it fell back: {story}"
    assert not any(event["kind"] == "script_started" for event in job.events), f"it fell back: {story}"
    return Outcome(results_in(output, story), output, job.events, story)


def run_stock(script: Script, path: Path) -> Outcome:
    stock = run(script, path, "stock")
    assert "weights" in stock.results, stock.story
    assert stock.output.count("RESULT") == len(stock.results), f"a key is not unique: {stock.story}"
    return stock


def check_results(outcome: Outcome, stock: dict[str, object]) -> None:
    """The digest of the weights differs from stock's, as their last digits do."""
    printed = outcome.results
    differences = [
        f"{key}: {printed.get(key, 'missing')}, but under torchrun {stock.get(key, 'missing')}"
        for key in stock | printed
        if key not in printed or key not in stock or (key != "digest" and not is_close(printed[key], stock[key]))
    ]
    assert not differences, "\n".join([*differences, outcome.story])


def may_restart(script: Script) -> bool:
    """The ranks of a sharded model do where they can't repeat a step."""
    kill = script.kill
    is_in_step = kill.place in ("forward", "backward", "update")
    is_in_step |= kill.place.startswith("evaluation") and script.evaluation == "within the loop"
    can_repeat = is_in_step and script.loop in REPEATABLE_LOOPS and not kill.is_before_training
    return bool(script.sharding) and not can_repeat


def check_survivors(script: Script, outcome: Outcome, marker: Path) -> None:
    assert marker.exists(), f"the kill never came: {outcome.story}"
    if may_restart(script):
        return
    views = [event["members"] for event in outcome.events if event["kind"] == "view"]
    first_pids = next({rank: pid for rank, _, pid in members} for members in views if len(members) == script.workers)
    survivors = set(first_pids.values()) - {int(marker.read_text())}
    is_member = not script.kill.is_before_training  # its replacement is one of the first workers otherwise
    assert len(survivors) == script.workers - is_member, f"the kill hit no worker: {outcome.story}"
    finished = {int(pid) for pid in re.findall(r"FINISHED (\d+);", outcome.output)}
    assert survivors <= finished, f"a survivor lost its process: {outcome.story}"


def case(seed: int, *, compares_bits: bool):
    script = draw_script(seed)
    name = f"{script.framework}-{'seed' if compares_bits else 'quick'}{seed:03}"
    marks = [pytest.mark.slow] * compares_bits + [pytest.mark.draw(1, each="kind")] * (seed not in PINNED_SEEDS)
    return pytest.param(script, (script.framework, bool(script.sharding)), compares_bits, id=name, marks=marks)


@pytest.mark.timeout(3 * TIMEOUT_S + 60)
@pytest.mark.parametrize(
    ("script", "kind", "compares_bits"),
    [*(case(seed, compares_bits=False) for seed in CI_SEEDS), *(case(seed, compares_bits=True) for seed in SEEDS)],
)
def test_a_drawn_script_prints_what_it_prints_under_torchrun(script, kind, compares_bits, tmp_path: Path):
    path = tmp_path / "train.py"
    path.write_text(text_of(script))
    stock_outcome = run_stock(script, path)
    stock = stock_outcome.results
    if compares_bits:  # first, so that a failure of the killed job is known to be the kill's
        healthy = run(script, path, "healthy")
        check_results(healthy, stock)
        assert healthy.output.count("BODY;") == stock_outcome.output.count("BODY;"), healthy.story
    killed = run(script, path, "killed")
    check_survivors(script, killed, tmp_path / "killed" / "killed.pid")
    check_results(killed, stock)
    if compares_bits:
        assert killed.results["digest"] == healthy.results["digest"], killed.story
        assert killed.results == healthy.results, killed.story


@pytest.mark.slow
@pytest.mark.timeout(2 * TIMEOUT_S + 60)
def test_after_a_kill_in_an_evaluation_between_sharded_loops_all_repeat_it_and_lose_no_step(tmp_path: Path):
    kill = Kill(1, "evaluation batch", 0.9, "moment == 0 and number == 0")
    script = replace(draw_script(FIRST_SHARDED), sharding="fsdp", kill=kill, loop="for", habits=())
    script = replace(script, workers=3, batch_size=4, batches=3, accumulation=1, evaluates_stream=False)
    script = replace(script, evaluation="after an epoch", evaluation_rows=17, metrics=METRICS)
    path = tmp_path / "train.py"
    path.write_text(text_of(script))
    killed = run(script, path, "killed")
    told = "has failed with its share of an evaluation, outside of the steps of a sharded model"
    assert f"{told}; the job goes back to the checkpoint of step 3" in killed.output, killed.story
    check_results(killed, run_stock(script, path).results)


def case_with_hooks(seed: int):
    script = generated_trainers.draw_script(seed)
    return pytest.param(script, (script.framework, script.is_sharded), id=f"{script.framework}-{seed}")


@pytest.mark.slow
@pytest.mark.draw(1, each="kind")
@pytest.mark.timeout(3 * TIMEOUT_S + 60)
@pytest.mark.parametrize(("script", "kind"), [case_with_hooks(seed) for seed in range(24)])
def test_a_drawn_script_with_hooks_trains_what_it_trains_under_torchrun(script, kind, tmp_path: Path):
    path = tmp_path / "train.py"
    path.write_text(generated_trainers.text_of(script))
    stock = run_stock(script, path)
    healthy = run(script, path, "healthy")
    check_results(healthy, stock.results)
    killed = run(script, path, "killed")
    assert (tmp_path / "killed" / "killed.pid").exists(), f"the kill never came: {killed.story}"
    assert killed.results == healthy.results, killed.story
    assert healthy.output.count("BODY;") == stock.output.count("BODY;"), healthy.story
