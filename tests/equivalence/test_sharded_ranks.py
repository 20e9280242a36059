"""The ranks of an unedited Accelerate script keep their own sums, also with a sharded model."""

import signal
from contextlib import closing

import pytest
from support.torchrun_job import ROOT, TrainJob
from test_real_ranks import results_in, resuming, run, start

SCRIPT = str(ROOT / "tests/support/sharded_ranks_script.py")
WAITS = "the script's loop needs all ranks"


@pytest.fixture(scope="module")
def healthy(tmp_path_factory) -> dict[str, str]:
    results = results_in(run(tmp_path_factory.mktemp("healthy"), script=SCRIPT))
    assert results["bodies"] == "[10, 10, 10]"
    return results


@pytest.mark.parametrize(
    "kills", ["tail:0:4,batch:2:10", pytest.param("batch:1:1,tail:0:6,batch:2:8,batch:0:9", marks=pytest.mark.slow)]
)
def test_kills_change_no_bit_of_them(kills, healthy, tmp_path):
    output = run(tmp_path, script=SCRIPT, DIE=kills)
    assert len([*tmp_path.glob("died*")]) == len(kills.split(","))
    assert results_in(output) == healthy, output
    assert WAITS in output
    assert "goes on without" not in output


@pytest.mark.slow
def test_so_it_is_with_zero_and_a_single_survivor(tmp_path):
    options = {"script": SCRIPT, "workers": 2, "ZERO": "1"}
    killed = run(tmp_path / "killed", DIE="batch:0:4,tail:1:8", **options)
    assert results_in(killed) == results_in(run(tmp_path / "healthy", **options)) != {}, killed


@pytest.mark.slow
def test_a_stop_in_the_wait_saves_those_of_every_rank(healthy, tmp_path):
    with closing(TrainJob(tmp_path)) as job:
        settings = "--checkpoint.every_steps=100"
        agent = start(job, script=SCRIPT, DIE="batch:1:4", STAYS_AWAY="1", ELASWAVE_SETTINGS=settings)
        job.wait_output(agent, WAITS)
        agent.send_signal(signal.SIGTERM)
        job.ended(agent)
        output = job.output(agent)
    assert "stopped after step 1" in output
    resumed = run(tmp_path / "again", script=SCRIPT, ELASWAVE_SETTINGS=resuming(tmp_path, output))
    assert results_in(resumed) == healthy, resumed
