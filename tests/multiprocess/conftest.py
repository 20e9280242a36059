"""What tests of several processes share."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.launch_job import ToyJob

from elaswave.launch.worker.late_compiler import import_compiler


@pytest.fixture(scope="session", autouse=True)
def compiler() -> None:
    """Have torch import its compiler here, once: otherwise every forked rank with an optimizer does, for seconds."""
    import_compiler()


@pytest.fixture
def job(tmp_path: Path) -> Iterator[ToyJob]:
    """A job of toy workers, which ends with the test."""
    toy = ToyJob(tmp_path)
    yield toy
    toy.close()
