"""Layers whose sums travel by a process group of torch have the bits of one process."""

import pytest
from support.collectives import hurt_one
from support.torchrun_job import TrainJob


@pytest.mark.slow  # so do those of `test_devices.py`, where gloo stands in for NCCL
def test_layers_that_lose_a_worker_while_they_add_up(job: TrainJob, unharmed: dict[int, str]):
    job.torchrun(3, command=job.command("--elasticity.collectives=gloo"))
    hurt_one(job)
    job.finish(unharmed, [0])
