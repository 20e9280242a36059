"""A pipeline's workers take the memory that `elaswave plan` says, also after a failure."""

import tomllib

import pytest
from support.training import MiniJob, fault

from elaswave.cli.plan import forecast, view_of
from elaswave.config import from_mapping
from elaswave.engines.layers.footprint import footprint_of

CONFIG = """
model = {{ layers = 2, width = 512, vocabulary = 8192, sequence_length = 8, tied = true }}
training = {{ steps = 4, train_batch_size = 2, micro_batch_size = 1 }}
parallelism = {{ stages = 2 }}
snapshot = {{ mode = "{mode}" }}
run = {{ callbacks = ["support.memory_log:MemoryLog"] }}
"""


@pytest.mark.parametrize("mode", ["gradient", pytest.param("state", marks=pytest.mark.slow)])
def test_workers_take_the_planned_memory_before_and_after_a_failure(starter, folder, mode):
    text = CONFIG.format(mode=mode)
    with MiniJob(starter, folder, config=text, faults=fault([1], "forward", 3), replace=False) as job:
        job.wait()
    config = from_mapping(tomllib.loads(text))
    for step, ranks in ((2, [0, 1, 2, 3]), (4, [0, 2, 3])):
        planned = forecast(config, footprint_of(config), view_of(ranks, 4, 1)).memory.values()
        taken = [int(path.read_text()) for path in folder.glob(f"memory-{step}-*")]
        assert len(taken) == len(ranks)
        assert sum(taken) == pytest.approx(sum(map(sum, planned)), rel=0.15)
        assert sum(taken) < sum(map(sum, planned)), "between two steps, workers need less than at the peak"
