"""Warm processes and reference runs that many tests share."""

from collections.abc import Iterator
from pathlib import Path

import pytest
from support.torchrun_job import CONFIG, TrainJob
from support.training import Starter, digests, history_of

from elaswave.faults.hosts import Hosts, problem


@pytest.fixture(scope="session")
def starter() -> Iterator[Starter]:
    process = Starter("elaswave.engines.sharded.engine")
    yield process
    process.close()


@pytest.fixture(scope="session")
def reference(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """Digest of every step of the fault-free run of one worker."""
    return digests(history_of(starter, tmp_path_factory.mktemp("reference") / "one", workers=1))


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "run"


@pytest.fixture(scope="session")
def fault_free(starter: Starter, tmp_path_factory: pytest.TempPathFactory) -> dict[int, str]:
    """Digest of every step of one worker without faults."""
    return digests(history_of(starter, tmp_path_factory.mktemp("fault_free") / "one", workers=1, config=CONFIG))


@pytest.fixture
def job(tmp_path: Path) -> Iterator[TrainJob]:
    training = TrainJob(tmp_path)
    yield training
    training.close()


@pytest.fixture
def hosts() -> Iterator[Hosts]:
    """Four emulated hosts, with a network that can be cut."""
    if (reason := problem()) is not None:
        pytest.skip(reason)
    with Hosts(4) as emulated:
        yield emulated
