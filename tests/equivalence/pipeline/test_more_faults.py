"""What else goes wrong: connections that are reset, clocks that are set, a full disk, strangers on the cores."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.models.flooding import PAUSED
from support.training import MiniJob, Starter, check_rounds, digests, fault, history_of

from elaswave.base.clock import Deadline
from elaswave.faults.external_injector import ExternalInjector
from elaswave.faults.scenario import Fault, Scenario, What, scenario_toml
from elaswave.lab.bench.harness.local_job import WAIT_TIMEOUT_S
from elaswave.reports.history import History
from elaswave.reports.runs import read_history
from elaswave.run.event_files import Follower, JsonlSink
from elaswave.run.events import Recorder


def workers(history: History) -> set[str]:
    """All that have ever been members."""
    return {worker_id for view in history.views for _, worker_id, _ in view.members}


@pytest.mark.parametrize("transport", ["tcp", pytest.param("shm", marks=pytest.mark.slow)])
def test_reset_connections_and_set_clocks_cost_nobody(
    starter: Starter, folder: Path, reference: dict[int, str], transport: str
) -> None:
    faults = [
        Fault(what=What.RESET, ranks=(1,), step=2),
        Fault(what=What.CLOCK, ranks=(2,), step=3, phase="backward", jump_s=-7200),
        Fault(what=What.RESET, random=1, peer=0, step=4, phase="reduce", seed=3),
        Fault(what=What.HOLD, holder=0, random=1, step=5, phase="vote", for_s=0.1),
    ]
    overrides = [f"--elasticity.transport={transport}"]
    history = history_of(starter, folder, faults=scenario_toml(faults), overrides=overrides)
    assert digests(history) == reference
    assert [fault.what for fault in history.faults] == ["reset", "clock", "reset", "hold"]
    assert [commit.t for commit in history.commits if commit.step == 4] > [history.faults[1].t], "times stay true"
    assert len(workers(history)) == 4, "everybody has kept its process"


def see_through(job: MiniJob, *faults: Fault) -> History:
    """Run a job with faults from outside."""
    follower = Follower(job.folder)
    recorder = Recorder((JsonlSink(job.folder, node_id="nemesis"),))
    external_injector = ExternalInjector(Scenario(fault=faults), job.folder, recorder)
    deadline = Deadline(WAIT_TIMEOUT_S)
    try:
        while job.running:
            assert not deadline.passed(), job.log()
            external_injector.observe(follower.poll())
            found = job.ended(0.02)
            assert found is None or found[2] == 0, job.log()
    finally:
        external_injector.close()
        recorder.close()
    return read_history(job.folder)


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    folder = tmp_path / "disk"
    folder.mkdir()
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=8m", "tmpfs", str(folder)], check=False)
    if mounted.returncode:
        pytest.skip("a disk that may be filled needs root")
    yield folder
    subprocess.run(["umount", "--lazy", str(folder)], check=True)


@pytest.mark.slow
def test_a_full_disk_stops_nobody_and_hides_nothing(starter: Starter, small_disk: Path) -> None:
    steps = 80  # while the disk is full nobody outside sees how far they are
    small = ["--training.train_batch_size=4", "--training.micro_batch_size=1", "--checkpoint.every_steps=5"]
    with MiniJob(starter, small_disk / "run", steps=steps, overrides=small) as job:
        history = see_through(
            job, Fault(what=What.FILL, step=3, for_s=0.3), Fault(what=What.HOG, ranks=(1,), step=8, for_s=0.2)
        )
    assert sorted(digests(history)) == list(range(1, steps + 1))
    assert [fault.what for fault in history.faults].count("heal") == 2


@pytest.mark.slow
def test_shards_far_above_what_links_keep_for_a_late_receive(starter: Starter, folder: Path) -> None:
    """Replicas that are ahead send gradients, and in a recovery whole shards, before their receives are posted."""
    model = ["--model.name=support.models.flooding:Flooding"]
    rounds = [fault([3], "backward"), fault([0], "gather")]
    check_rounds(starter, folder, rounds, "--elasticity.transport=tcp", training=model)
    assert PAUSED in (folder / "workers.log").read_text()
