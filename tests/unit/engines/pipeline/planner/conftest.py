"""What the planner remembers of one test must not answer for the next."""

import pytest

from elaswave.engines.pipeline.planner import scheduler


@pytest.fixture(autouse=True)
def _nothing_is_remembered() -> None:
    scheduler.cuts_of.cache_clear()
    scheduler._best_cut.cache_clear()
