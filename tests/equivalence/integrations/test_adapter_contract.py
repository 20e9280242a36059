"""The contract of every adapter: an unedited script trains what it trains under torchrun, whatever befalls it."""

import json
import random
import re
import signal
from contextlib import closing
from pathlib import Path

import pytest
from support import warm
from support.agents import COLD
from support.frameworks.titan_data import write_data
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

SCRIPT = str(ROOT / "tests/support/scripts/parity_script.py")
LAUNCHER = warm.TORCHRUN_FRAMEWORKS
COLD_IMPORTS = {
    "trl": "from trl import DPOTrainer, RewardTrainer, SFTTrainer",
    "fabric": "import lightning",
    "torchtitan": "",
}
"""Frameworks whose job with the kill is their cold one, and what its script imports at its top, for the fork server."""
CASES = 6
FEWER_CASES = {"trl": 3, "torchtitan": 1}
ADAPTERS = {"trainer": 2, "trl": 2, "accelerate": 3, "lightning": 2, "fabric": 2, "torchtitan": 2}  # with CI's workers


def cases_of(seed: int, workers: int) -> list[dict]:
    """Each option is on in half of them. No sample is left over that stock would repeat in a training."""
    draw = random.Random(seed)
    options = ("drop_last", "own_sampler", "overrides", "own_tokens", "ignore_data_skip", "validates_each_step")
    options += ("scales_rate", "own_loss")
    chosen = {option: draw.sample(range(CASES), CASES // 2) for option in options}
    cases = []
    for number in range(CASES):
        case = {option: number in chosen[option] for option in options}
        case |= {"number": number, "stops": False, "resumes": False}
        case["ignore_data_skip"] &= number > 0
        case["accumulate"] = 1 + number % 3
        case["own_tokens"] &= case["accumulate"] == 1 or not case["overrides"]
        case["batch"] = draw.randint(2, 4)
        left_over = draw.randint(case["batch"], workers * (case["batch"] - 1)) if case["drop_last"] else 0
        case["rows"] = draw.randint(5, 8) * workers * case["batch"] + left_over
        case["limit"] = draw.choice([None, 0.8, draw.randint(3, 5)])
        cases.append(case)
    return cases


def train(folder: Path, framework: str, workers: int, cases: dict[str, dict], how: str) -> dict[str, dict]:
    """`how`: stock, faulty, dying (by itself) or alone. Returns the results in the folder, by case."""
    command = [SCRIPT, framework, str(workers)]
    variables = {"TITAN_DATA": str(folder.parent), "HF_HOME": str(folder.parent / "cache"), "HF_HUB_OFFLINE": "1"}
    with closing(TrainJob(folder, variables)) as job:
        (folder / "cases.json").write_text(json.dumps(cases))
        variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0"}
        if how == "stock":
            agent = job.stock_torchrun(workers, command)
        elif how == "faulty":
            (folder / "faults.toml").write_text(fault([0], "forward", 2 if framework == "torchtitan" else 4))
            variables["ELASWAVE_FAULTS"] = str(folder / "faults.toml")
            launcher = LAUNCHER
            if framework in COLD_IMPORTS:
                launcher, command[0] = COLD, str(folder / "train.py")
                (folder / "train.py").write_text(f"{COLD_IMPORTS[framework]}\n{Path(SCRIPT).read_text()}")
            agent = job.torchrun(workers, command=command, launcher=launcher, environment=variables)
        elif how == "dying":
            agent = job.torchrun(workers, command=command, launcher=LAUNCHER, environment=variables)
        else:
            if framework != "torchtitan":  # its config has the global batch
                variables["ELASWAVE_WORKERS"] = str(workers)
            agent = job.torchrun(1, command=command, launcher=LAUNCHER, environment=variables)
        status = job.ended(agent, timeout_s=250)
        output = job.output(agent)
    assert status == (128 + signal.SIGTERM if how == "faulty" else 0), output
    assert how not in ("faulty", "dying") or "died: SIGKILL" in output, output
    assert not re.search("under torchrun|keeps its . processes", output), output
    return {path.stem: json.loads(path.read_text()) for path in folder.glob("*.result")}


@pytest.mark.draw(1)
@pytest.mark.parametrize(
    ("framework", "workers"),
    [*ADAPTERS.items(), *(pytest.param(name, 5 - count, marks=pytest.mark.slow) for name, count in ADAPTERS.items())],
)
def test_it_trains_what_stock_trains_through_a_kill_a_stop_and_a_resume(framework, workers, tmp_path: Path):
    """The main worker is killed in the first case. That case comes again last, is stopped, and resumes alone."""
    if framework == "torchtitan":
        write_data(tmp_path)
    drawn = cases_of(seed=workers, workers=workers)[: FEWER_CASES.get(framework)]
    cases = {str(number): case for number, case in enumerate(drawn)}
    stock = train(tmp_path / "stock", framework, workers, cases, "stock")
    stopped = {"again": drawn[0] | {"stops": True}}
    if framework == "torchtitan":  # a process has one training, so that is both killed and stopped
        ours = train(tmp_path / "alone", framework, workers, cases, "alone")
        assert not train(tmp_path / "ours", framework, workers, stopped, "faulty")
    else:
        ours = train(tmp_path / "ours", framework, workers, cases | stopped, "faulty")
    assert ours.keys() == stock.keys() == cases.keys()
    for name, case in cases.items():
        assert ours[name]["counts"] == pytest.approx(stock[name]["counts"], rel=1e-5, abs=1e-5), case
        assert ours[name]["weights"] == pytest.approx(stock[name]["weights"], abs=1e-5), case
    resumed = train(tmp_path / "ours", framework, workers, {"again": drawn[0] | {"resumes": True}}, "alone")
    assert resumed["again"]["weights"] == ours["0"]["weights"]


@pytest.mark.slow
def test_a_kill_between_two_collectives_of_an_evaluation_changes_no_bit(tmp_path: Path):
    case = cases_of(seed=3, workers=3)[0] | {"own_loss": True}
    faulty = train(tmp_path / "dying", "trainer", 3, {"0": case | {"dies": True}}, "dying")
    assert faulty["0"] == train(tmp_path / "alone", "trainer", 3, {"0": case}, "alone")["0"]
