"""A framework's own code runs on the process group of the ranks: with torchrun's results, which no kill changes."""

from contextlib import closing

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob, run_to_end
from test_generated_scripts import is_close, results_in

SCRIPT = str(ROOT / "tests/support/scripts/process_group_script.py")
ELASTIC = {"ELASWAVE_FORK_SERVER": "1", "ELASWAVE_SPARES": "0", "ELASWAVE_FALLBACK": "0"}


def run_unedited(folder, workers, script, variables, num_kills, **options):
    """Return the output. The folder's name `stock` asks for torchrun alone."""
    if folder.name == "stock":
        with closing(TrainJob(folder)) as job:
            agent = job.stock_torchrun(workers, [script], variables)
            assert job.ended(agent, 240) == 0, job.output(agent)
            output = job.output(agent)
    else:
        options["launcher"] = warm.TORCHRUN_FRAMEWORKS
        output = run_to_end(folder, workers, [script], ELASTIC | variables, timeout_s=240, **options)
    assert output.count("died: SIGKILL") == num_kills, output
    return output


def run(folder, *kills):
    output = run_unedited(folder, 3, SCRIPT, {"KILLS": ",".join(kills)}, len(kills))
    return results_in(output, output)


@pytest.fixture(scope="module")
def healthy(tmp_path_factory):
    return run(tmp_path_factory.mktemp("healthy"))


def test_subgroups_a_norm_a_trigger_and_a_collators_rank_give_what_torchrun_gives(healthy, tmp_path):
    stock = run(tmp_path / "stock")
    assert healthy["steps"] == stock["steps"] == 8
    assert healthy["coalesced"] == stock["coalesced"]
    assert healthy["probed"] == stock["probed"]
    assert is_close(healthy["weights"], stock["weights"])


@pytest.mark.slow
def test_kills_change_no_bit_and_lose_no_trigger(healthy, tmp_path):
    assert run(tmp_path, "0 5 first", "2 6 first", "2 7 batch") == healthy
