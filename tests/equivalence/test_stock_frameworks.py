"""An unedited script whose main worker is killed trains what the stock framework trains under torchrun."""

import json
import random
from contextlib import closing
from pathlib import Path

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

SCRIPT = str(ROOT / "tests/support/parity_script.py")
CASES = 6


def cases_of(seed: int, workers: int) -> list[dict]:
    """Each option is on in half of them. No sample is left over that stock would repeat to fill a round."""
    draw = random.Random(seed)
    options = ("drop_last", "own_sampler", "overrides", "own_tokens", "ignore_data_skip", "validates_each_step")
    options += ("scales_rate", "own_loss")
    chosen = {option: draw.sample(range(CASES), CASES // 2) for option in options}
    cases = []
    for number in range(CASES):
        case = {option: number in chosen[option] for option in options}
        case["accumulate"] = 1 + number % 3
        case["own_tokens"] &= case["accumulate"] == 1 or not case["overrides"]
        case["batch"] = draw.randint(2, 4)
        left_over = draw.randint(case["batch"], workers * (case["batch"] - 1)) if case["drop_last"] else 0
        case["rows"] = draw.randint(5, 8) * workers * case["batch"] + left_over
        case["limit"] = draw.choice([None, 0.8, draw.randint(3, 5)])
        cases.append(case)
    return cases


def train(folder: Path, framework: str, workers: int, cases: list[dict], *, is_stock: bool) -> list[dict]:
    command = [SCRIPT, framework, str(workers)]
    with closing(TrainJob(folder)) as job:
        (folder / "cases.json").write_text(json.dumps(cases))
        if is_stock:
            options = [f"--nproc-per-node={workers}", "--master-addr=127.0.0.1", f"--master-port={job.port}"]
            agent = job.start([warm.TORCHRUN, *options, *command], {"GLOO_SOCKET_IFNAME": "lo"})
        else:
            (folder / "faults.toml").write_text(fault([0], "forward", 4))
            variables = {"ELASWAVE_FAULTS": str(folder / "faults.toml"), "ELASWAVE_FORK_SERVER": "1"}
            agent = job.torchrun(workers, command=command, environment=variables)
        assert job.ended(agent, timeout_s=250) == 0, job.output(agent)
        if not is_stock:
            assert "died: SIGKILL" in job.output(agent)
            assert "as under torchrun" not in job.output(agent), job.output(agent)
    return [json.loads((folder / f"result-{number}.json").read_text()) for number in range(len(cases))]


@pytest.mark.parametrize(
    ("framework", "workers"),
    [
        ("trainer", 2),
        ("accelerate", 3),
        ("lightning", 2),
        pytest.param("fabric", 2, marks=pytest.mark.slow),
        pytest.param("trainer", 3, marks=pytest.mark.slow),
        pytest.param("lightning", 3, marks=pytest.mark.slow),
    ],
)
def test_weights_and_counts_are_those_of_stock(framework, workers, tmp_path: Path):
    cases = cases_of(seed=workers, workers=workers)
    stock = train(tmp_path / "stock", framework, workers, cases, is_stock=True)
    ours = train(tmp_path / "ours", framework, workers, cases, is_stock=False)
    for case, expected, result in zip(cases, stock, ours, strict=True):
        assert result["counts"] == pytest.approx(expected["counts"], rel=1e-5), case
        assert result["weights"] == pytest.approx(expected["weights"], abs=1e-5), case
