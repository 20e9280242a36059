"""The manual's recipe for a model's life works as it is written."""

import sys
from pathlib import Path

import pytest
from support.job_budget import count_job
from support.lazy import needs
from support.life_recipe import STAGES, check_recipe


@pytest.mark.slow
@pytest.mark.timeout(1300)
@needs("transformers")
def test_a_life_has_the_same_weights_if_each_stage_is_killed_stopped_and_requeued(tmp_path: Path):
    for _ in 3 * STAGES:  # a shell starts them
        count_job()
    check_recipe(tmp_path, Path(sys.executable).parent)
