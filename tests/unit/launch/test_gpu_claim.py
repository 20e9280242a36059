"""A worker takes the GPU of its local rank by UUID. `make cuda` runs the same with torch's CUDA build."""

import json
import os
import subprocess
import sys

import pytest

from elaswave.base import gpus
from elaswave.base.gpus import NODE_GPUS, VISIBLE, Gpu, GpuModel
from elaswave.errors import Faulty, Fenced
from elaswave.integrations.interface import single_gpu
from elaswave.launch.worker import gpu_claim, gpu_gate
from elaswave.launch.worker.arrival import SPARE
from elaswave.launch.worker.gpu_claim import GPUS_OF_RANKS, GpuClaim, gpus_of_ranks
from elaswave.launch.worker.status import this_worker

GPUS = [Gpu(str(index), f"GPU-{name}", GpuModel("A", 9, 0, 1, 1)) for index, name in enumerate("abc")]


class Driver:
    def __init__(self):
        self.present = [gpu.uuid for gpu in GPUS]
        self.seen = None

    def start(self, visible):
        if self.seen is None:
            self.seen = [uuid for uuid in self.present if visible in (None, uuid)]
        return self.seen


@pytest.fixture
def driver(monkeypatch):
    """Of a standby."""
    driver = Driver()
    os.environ.update({NODE_GPUS: json.dumps(GPUS), SPARE: "1"})
    del os.environ[VISIBLE]
    monkeypatch.setattr(gpus, "start_driver", driver.start)
    monkeypatch.setattr(gpus, "has_driver_started", lambda: driver.seen is not None)
    monkeypatch.setattr(gpus.GpuListing, "__init__", lambda self, uuid: setattr(self, "uuid", uuid))
    monkeypatch.setattr(gpus.GpuListing, "result", lambda self: {self.uuid} & {*driver.present})
    monkeypatch.setattr(gpu_claim, "is_worker", lambda: True)
    monkeypatch.setattr(this_worker, "lacks_gpu", False)
    return driver


def standby(local_rank, predecessor_pid=0):
    claim = GpuClaim()
    claim.make_exclusive(2, lambda: claim.on_activated(local_rank, predecessor_pid))
    return claim


@pytest.mark.parametrize(("visible", "labels"), [(None, "012"), ("2, GPU-a", "20"), ("", ""), ("1,7", "")])
def test_a_script_may_choose_among_the_gpus_of_its_agent(visible, labels):
    assert "".join(gpu.label for gpu in gpus.select(GPUS, visible)) == labels


def test_a_standby_sees_no_gpu_until_it_needs_one_and_its_predecessor_is_gone(driver):
    with subprocess.Popen([sys.executable, "-IS", "-c", "sum(range(10**6))"]) as predecessor:
        claim = standby(1, predecessor.pid)
        assert driver.seen is None
        assert gpus.select(GPUS, os.environ[VISIBLE]) == []
        claim.before_first_use()
        assert predecessor.poll() == 0
    assert driver.seen == ["GPU-b"]
    assert os.environ[VISIBLE] == "1"
    assert claim.index == 0


def test_a_standby_keeps_off_the_gpu_of_a_process_that_stays(driver, monkeypatch):
    monkeypatch.setattr(gpu_claim, "LINGER_TIMEOUT_S", 0.0)
    with pytest.raises(Faulty, match=f"process {os.getpid()} can't be killed"):
        standby(1, os.getpid()).before_first_use()


@pytest.mark.parametrize(("visible", "expected"), [(None, "0,1"), ("5, GPU-a,7", "5,GPU-a")])
def test_virtual_local_ranks_get_the_first_gpus_of_their_agent(visible, expected):
    assert gpus_of_ranks(visible, 2) == expected


def test_a_standby_with_a_virtual_local_rank_sees_only_the_gpu_of_the_rank_that_it_replaces(driver, monkeypatch):
    claim = GpuClaim()
    os.environ.update({GPUS_OF_RANKS: "2,0,1", VISIBLE: "1"})  # it is started as the last rank
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.setattr(gpu_gate, "gpu_claim", claim)
    monkeypatch.setattr(gpu_gate, "install", lambda: True)
    monkeypatch.setattr(gpu_gate, "_wait_for_rank", lambda: claim.on_activated(0, 0))
    gpu_gate.install_with_torch()
    assert driver.seen is None
    assert gpus.select(GPUS, os.environ[VISIBLE]) == []
    claim.before_first_use()
    claim.make_exclusive(0, pytest.fail)  # as a framework does that is imported later
    assert driver.seen == ["GPU-c"]
    assert os.environ[VISIBLE] == "2"
    assert claim.index_for(0) == 0


def test_a_gpu_is_found_under_a_new_number_and_a_lost_one_is_not_replaced_by_another(driver):
    driver.present.remove("GPU-b")
    assert GpuClaim().index_for(2) == 1
    with pytest.raises(Faulty, match="GPU-b"):
        GpuClaim().index_for(1)


def test_a_standby_whose_driver_has_started_without_a_gpu_makes_room_for_a_new_process(driver):
    claim = standby(1)
    driver.start(os.environ[VISIBLE])
    with pytest.raises(Fenced):
        claim.before_first_use()


@pytest.mark.parametrize(
    ("given", "used"),
    [("auto", {"": 1}), ({"": 0}, {"": 1}), ("cuda:5", {"": 1}), ({"a": 2, "b": "cpu"}, {"a": 1, "b": "cpu"})],
)
def test_a_model_stays_on_its_gpu_if_all_are_visible(given, used, driver, monkeypatch):
    driver.start(None)
    monkeypatch.setattr(single_gpu, "gpu_claim", standby(1))
    assert single_gpu.on_own_gpu(given) == used
    assert single_gpu.on_own_gpu("cpu") == "cpu"
