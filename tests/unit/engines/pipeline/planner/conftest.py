"""What the planner remembers of one test must not answer for the next."""

import pytest

from elaswave.engines.pipeline.planner import pipeline_resharding


@pytest.fixture(autouse=True)
def _nothing_is_remembered() -> None:
    pipeline_resharding.cuts_of.cache_clear()
    pipeline_resharding.fastest_cut_kind.cache_clear()
