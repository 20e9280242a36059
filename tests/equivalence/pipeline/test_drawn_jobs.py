"""Random features together, under `elaswave launch`, through real signals, the loss of a node, a stop and a resume.

`elaswave bench consistency --jobs N` does the same with many seeds.
"""

import pytest

from elaswave.lab.bench.combinations.draw import Blow, job_of
from elaswave.lab.bench.combinations.running import run_job


@pytest.mark.slow
@pytest.mark.draw(2)
@pytest.mark.parametrize("seed", range(1, 31))
def test_a_drawn_job_has_no_finding(folder, seed):
    result = run_job(job_of(seed), folder / "found")
    assert not result.findings, "\n".join([str(result.job), *result.findings])
    assert result.counts[Blow.STOP] == 1
