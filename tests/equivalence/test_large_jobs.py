"""A job too large for a full mesh survives a kill with the bits of one process, and its workers send no more."""

import pytest
from support.training import warm_starter

from elaswave.lab.bench.scaling import worker_costs

SMALL, LARGE = 8, 20
LAYERS = 2

starter = warm_starter(*worker_costs.IMPORTS)


@pytest.mark.slow
@pytest.mark.draw(1, always=["loop"])
@pytest.mark.parametrize("kind", worker_costs.KINDS)
def test_the_costs_of_a_worker_do_not_grow_with_the_job(kind, starter, tmp_path):
    small, large = (worker_costs.measure(starter, tmp_path / str(size), kind, size, LAYERS) for size in (SMALL, LARGE))
    for metric in worker_costs.COSTS:
        assert large[metric] < 1.7 * small[metric], metric
    assert large["links"] < 0.75 * LARGE
    assert large["most_links"] < LARGE - 1 or kind == "pipeline"  # whose layers come from all that have shards of them
    workers = worker_costs.read_meters(tmp_path / str(LARGE) / "all")
    assert any(rows[-1]["step"] < worker_costs.KILLED_IN for rows in workers)
    assert {row["collectives"] for rows in workers for row in rows if row["step"] == worker_costs.KILLED_IN} == {"gloo"}
