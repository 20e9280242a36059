"""A model-parallel group loses a worker: the others keep their processes, and the weights keep their bits."""

import signal
from contextlib import closing

import pytest
from support import pretended
from support.model_parallel import bits, num_processes, resume_option, start
from support.torchrun_job import TrainJob

from elaswave.faults.checker import check, violations

slow = pytest.mark.slow
WAITS = "a model-parallel group lacks rank 1, so the job waits up to"


@pytest.fixture(scope="module")
def healthy(tmp_path_factory: pytest.TempPathFactory) -> str:
    with closing(TrainJob(tmp_path_factory.mktemp("healthy"))) as job:
        return bits(job, start(job, 2, TP=2))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("workers", "kills"),
    [(2, "2:backward:1 3:optimizer:0 5:optimizer:1"), (4, "1:counted:0 3:backward:1 3:backward:3 4:optimizer:2")],
)
def test_only_the_failed_worker_is_replaced(workers: int, kills: str, healthy: str, job: TrainJob):
    agent = start(job, workers, TP=2, KILLS=kills)
    assert bits(job, agent) == healthy
    assert WAITS in job.output(agent) or workers > 2
    assert num_processes(job) == workers + len(kills.split()), job.story()
    assert violations(check(job.run_folder)) == []


@slow
def test_a_step_whose_snapshot_was_on_its_way_is_computed_again_with_the_replacement(job: TrainJob, tmp_path):
    on_devices = {"TP": 2, "GLOO_FOR_NCCL": "apart", **pretended.environment()}
    with closing(TrainJob(tmp_path / "healthy")) as fault_free:
        expected = bits(fault_free, start(fault_free, 2, **on_devices))
    agent = start(job, 2, KILLS="4:counted:1", **on_devices)
    assert bits(job, agent) == expected
    assert "the snapshot of step 3 had not arrived" in job.output(agent)
    assert num_processes(job) == 3, job.story()


@slow
def test_without_a_replacement_the_whole_groups_go_on(healthy: str, job: TrainJob):
    agent = start(job, 4, restarts=0, TP=2, KILLS="3:backward:1")
    assert bits(job, agent) == healthy
    assert "lacks rank 1, and no replacement is coming. The job goes on with its whole groups" in job.output(agent)


@pytest.fixture(scope="module")
def scheduled(tmp_path_factory) -> str:
    with closing(TrainJob(tmp_path_factory.mktemp("scheduled"))) as job:
        return bits(job, start(job, 2, TP=2, SCHEDULED="kept"))


@pytest.mark.parametrize("how", ["kept with shards", pytest.param("kept", marks=slow)])
def test_a_resumed_run_has_the_missing_shard_and_nothing_of_the_interrupted_step(
    how: str, scheduled: str, job: TrainJob, tmp_path
):
    agent = start(job, 2, restarts=0, TP=2, SCHEDULED=how, KILLS="3:optimizer:0")
    assert job.ended(agent) != 0
    assert "lacks rank 0, and no replacement is coming. The job ends after step 2" in job.output(agent), job.story()
    with closing(TrainJob(tmp_path / "resumed")) as resumed:
        assert bits(resumed, start(resumed, 2, resume_option(job, agent, 2), TP=2, SCHEDULED=how)) == scheduled


@pytest.mark.slow
def test_a_repeated_step_advances_a_scheduler_once_although_it_is_not_registered(scheduled: str, job: TrainJob):
    assert bits(job, start(job, 2, TP=2, SCHEDULED="unkept", KILLS="3:optimizer:0")) == scheduled


@slow
def test_a_job_that_is_stopped_while_it_waits_saves_its_last_step(healthy: str, job: TrainJob, tmp_path):
    agent = start(job, 2, TP=2, KILLS="3:backward:1", STALLS=1)
    job.wait_output(agent, WAITS)
    agent.send_signal(signal.SIGTERM)
    job.ended(agent)
    assert "stopped after step 2" in job.output(agent), job.story()
    with closing(TrainJob(tmp_path / "resumed")) as resumed:
        assert bits(resumed, start(resumed, 2, resume_option(job, agent, 2), TP=2)) == healthy


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("workers", [2, 4])
def test_a_failure_after_the_loop_costs_no_step(workers: int, healthy: str, job: TrainJob):
    agent = start(job, workers, TP=2, KILLS="5:end:1")
    assert bits(job, agent) == healthy
    assert ("goes back to the checkpoint of step 5" in job.output(agent)) == (workers == 2)
