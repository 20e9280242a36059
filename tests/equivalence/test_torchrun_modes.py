"""On a torch without what we build on, a job survives a kill under torchrun, too."""

import pytest
from support.torchrun_job import ROOT, TrainJob


@pytest.mark.slow
def test_another_torch_gets_supervisors_and_is_told_what_it_lacks(job: TrainJob, fault_free: dict[int, str]):
    agent = job.start(
        [
            str(ROOT / "tests/support/torchrun_without.py"),
            *("--rdzv-backend=elaswave", f"--rdzv-endpoint=127.0.0.1:{job.port}", f"--rdzv-id={job.run_id}"),
            *("--nnodes=1", "--nproc-per-node=2", "--max-restarts=100"),
            *job.command(),
        ]
    )
    job.replace_one(2)
    assert "tail_log.TailLog is gone" in job.output(agent)
    assert "each worker gets a supervisor instead" in job.output(agent)
    job.finish(fault_free, [0])
