"""A short soak: two nodes with faults of every kind keep the bits of one healthy worker, and leave nothing behind."""

import argparse
from pathlib import Path

import pytest

from elaswave.lab.bench import soak


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_half_a_minute_of_faults(tmp_path: Path) -> None:
    parser = argparse.ArgumentParser()
    soak.add_arguments(parser)
    result = soak.run(parser.parse_args(["--minutes", "0.5", "--every", "0", "--runs", str(tmp_path)]))
    job = result.contenders["job"]
    assert job["recoveries"].median > 3
    assert job["steps_that_differ"].median == 0
    assert job["lost_without_a_fault"].median == 0
    assert job["processes_left"].median == 0
