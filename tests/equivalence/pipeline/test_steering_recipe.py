"""The manual's recipe for steering works as it is written."""

import sys
from pathlib import Path

import pytest
from support.job_budget import count_job
from support.steering_recipe import RUNS, check_recipe


@pytest.mark.slow
def test_the_recipe_has_the_same_digests_with_random_kills(tmp_path: Path):
    for _ in 2 * RUNS:  # a shell starts them
        count_job()
    check_recipe(tmp_path, Path(sys.executable).parent, seed=1)
