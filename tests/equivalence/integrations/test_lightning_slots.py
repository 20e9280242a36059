"""Lightning keeps its bits through kills between accumulated batches, and a smaller job shares out single ones."""

import json
import re
from collections import Counter

import pytest
import test_real_ranks as real_ranks
from support.torchrun_job import ROOT

SCRIPT = str(ROOT / "tests/support/scripts/lightning_slots_script.py")
CASE = {"accumulation": 3, "batches": 22, "epochs": 3, "kills": [], "is_sharded": False, "gathers": False}
CASE |= {"has_hooks": True}

pytestmark = pytest.mark.timeout(600)


def run(folder, workers, ranks, *, restarts=0, **case):
    variables = {"CASE": json.dumps(CASE | case | {"folder": str(folder)}), "ELASWAVE_WORKERS": str(ranks)}
    return real_ranks.run(folder, script=SCRIPT, workers=workers, restarts=restarts, ELASWAVE_FALLBACK="0", **variables)


def results_in(output):
    return {*re.findall(r"result (\d+) (\d+) (\S+);", output)}


@pytest.mark.slow
def test_lightning_keeps_its_bits_through_kills_between_accumulated_batches(tmp_path):
    killed = run(tmp_path / "killed", 3, 3, restarts=2, kills=[[1, 1, 1], [2, 5, 0]])
    assert len([*tmp_path.glob("killed/killed *")]) == 2
    expected = results_in(run(tmp_path / "other", 1, 3))
    assert [result[:2] for result in expected] == [("9", "23")]
    assert results_in(killed) == expected, killed


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("is_sharded", [False, True])
def test_workers_without_a_rank_call_the_hooks_of_all_rounds(is_sharded, tmp_path):
    larger, usual = (
        results_in(run(tmp_path / str(size), size, 2, is_sharded=is_sharded, batches=20)) for size in (3, 2)
    )
    assert larger == usual != set()


@pytest.mark.slow
def test_lightning_shares_out_the_single_batches_of_a_missing_rank(tmp_path):
    output = run(tmp_path, 2, 3, batches=7 * 9, epochs=1)
    by_step = [Counter(re.findall(rf"batch of step {step} on (\d+);", output)) for step in range(7)]
    without_checks = [counts for counts in by_step if counts.total() == 9]
    assert {max(counts.values()) for counts in without_checks} == {5}, by_step


@pytest.mark.slow
def test_a_collective_before_lightnings_closure_has_all_ranks(tmp_path):
    output = run(tmp_path, 3, 3, gathers=True, has_hooks=False)
    assert re.findall(r"ranks (\[.*?\]);", output) == 27 * ["[0, 1, 2]"], output
