"""A pipeline's workers take the memory that `elaswave plan` says, also after a failure and in a join."""

import tomllib

import pytest
from support.training import HELD_S, MiniJob, fault, wait_until

from elaswave.cli.plan import forecast, view_of
from elaswave.config import from_mapping
from elaswave.engines.pipeline.footprint import footprint_of
from elaswave.engines.pipeline.planner.memory import peak_of_join
from elaswave.faults.coordination import release
from elaswave.lab.bench.harness.local_job import WAIT_TIMEOUT_S

CONFIG = """
model = {{ layers = 2, width = 512, vocabulary = 8192, sequence_length = 8, tied = true }}
training = {{ steps = 7, train_batch_size = 2, micro_batch_size = 1 }}
parallelism = {{ stages = 2 }}
elasticity = {{ hang_s = {held_s} }}
run = {{ callbacks = ["support.memory_log:MemoryLog"] }}
"""


@pytest.mark.slow
def test_workers_take_the_planned_memory_before_and_after_a_failure_and_in_a_join(starter, folder):
    text = CONFIG.format(held_s=HELD_S)
    faults = fault([0], "forward", 5, what="hold", for_s=HELD_S) + fault([1], "forward", 3)
    with MiniJob(starter, folder, config=text, faults=faults, replace=False) as job:
        assert job.ended(WAIT_TIMEOUT_S) is not None
        wait_until(lambda: len([*folder.glob("memory-4-*")]) == 3)
        newcomer = job.spawn(1)
        wait_until(lambda: job.all_have_joined)
        release(folder, 0)
        job.wait()
    config = from_mapping(tomllib.loads(text))
    footprint = footprint_of(config)
    whole, shrunk = (forecast(config, footprint, view_of(ranks, 4, 1)).memory for ranks in (range(4), [0, 2, 3]))

    def taken(name, step):
        return [int(path.read_text()) for path in folder.glob(f"{name}-{step}-*")]

    for step, planned in ((2, whole.values()), (4, shrunk.values())):
        assert len(taken("memory", step)) == len(planned)
        assert sum(taken("memory", step)) == pytest.approx(sum(map(sum, planned)), rel=0.15)
        assert sum(taken("memory", step)) < sum(map(sum, planned)), (
            "between two steps, workers need less than at the peak"
        )
    first_step = min(int(path.name.split("-")[1]) for path in folder.glob(f"peak-*-{newcomer}"))
    assert sum(taken("peak", first_step)) == pytest.approx(peak_of_join(shrunk, whole), rel=0.2)
