"""Split batches, a rank's accumulated gradients, save hooks and divided work are those of torchrun."""

import json
import re
from contextlib import closing
from functools import cache

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob

SCRIPT = str(ROOT / "tests/support/scripts/loaders_script.py")
LOST = "under is_last_process at loaders_script.py"


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    """A function that returns a job's printed and saved results, and its output."""

    @cache
    def run_job(*, is_stock=False, restarts=9, status=0, **variables):
        folder = tmp_path_factory.mktemp("job")
        variables = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0", "ELASWAVE_FALLBACK": "0", **variables}
        with closing(TrainJob(folder, variables)) as job:
            options = {"command": [SCRIPT], "launcher": warm.TORCHRUN_FRAMEWORKS, "restarts": restarts}
            agent = job.stock_torchrun(2, [SCRIPT]) if is_stock else job.torchrun(2, **options)
            assert job.ended(agent, 120) == status, job.output(agent)
            output = job.output(agent)
        assert len([*folder.glob("died*")]) == variables.get("DIE", "").count(":") // 2, output
        assert len([*folder.glob("saved/**/model.safetensors")]) == 3, output
        texts = dict(re.findall(r"RESULT ([\w ]+) = ([^;\n]*);", output))
        texts |= {str(path.relative_to(folder)): path.read_text() for path in folder.glob("saved/**/sum-*")}
        return {key: json.loads(text) for key, text in texts.items()}, output

    return run_job


@pytest.mark.parametrize(
    "variables",
    [{"SAVES": "gathers"}, pytest.param({"SAVES": "main", "STREAM": "1"}, marks=pytest.mark.slow)],
    ids=["all", "stream"],
)
def test_a_healthy_job_has_the_results_of_torchrun(variables, run):
    ours, output = run(**variables)
    stock, _ = run(is_stock=True, **variables)
    assert ours == {key: pytest.approx(value, abs=1e-5) for key, value in stock.items()}, output
    assert LOST not in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("saves", "kills", "spares"),
    [("gathers", "split:1:0,batch:1:7,hook:0:13,hook:1:21", "0"), ("all", "hook:0:5,batch:0:8,hook:1:13", "1")],
)
def test_kills_change_no_bit_and_lose_no_file(saves, kills, spares, run):
    killed, output = run(SAVES=saves, DIE=kills, ELASWAVE_SPARES=spares)
    assert killed == run(SAVES=saves)[0], output


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("kill", ["batch:1:7", "hook:0:13"])
def test_a_smaller_job_has_the_same_weights_and_does_the_work_of_the_last_rank(kill, run):
    shrunk, output = run(restarts=0, SAVES="all", DIE=kill, ELASWAVE_SETTINGS="--elasticity.rank_stand_ins=true")
    healthy, _ = run(SAVES="all")
    for key in ("weights", "evaluation 2 0", "evaluation 2 1", "saved/sum-last"):
        assert shrunk[key] == healthy[key], output


@pytest.mark.slow
def test_work_of_a_last_rank_that_fails_after_the_training_is_named(run):
    _, output = run(DIE="last:1:21", status=1)
    assert re.search(f"error: the training has finished, but .*{LOST}", output), output
