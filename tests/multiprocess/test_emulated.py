"""Every policy's plan on the real pipeline, in processes: as long as simulated, with the losses of all others."""

import pytest

from elaswave.config import Schedule
from elaswave.lab.bench import throughput
from elaswave.lab.bench.parts.throughput_emulated import emulate
from elaswave.lab.simulator.pipeline import Grid, Overheads

GRID = Grid(replicas=2, stages=2, layers=6, micro_batches=8)


@pytest.mark.slow
@pytest.mark.parametrize("schedule", list(Schedule))
def test_as_long_as_simulated_and_with_the_same_losses(schedule: Schedule) -> None:
    rows = emulate(GRID, [1], schedule, Overheads(message=0.25, update=1.0))
    assert set(rows) == {"elaswave", "torchft", "recycle", "oobleck", "restart"}
    losses = rows["elaswave"].losses
    assert sorted(losses) == list(range(8))
    for name, row in rows.items():
        assert row.measured == pytest.approx(row.simulated, rel=1e-9), name
        assert row.losses == losses, name
        assert row.measured >= 3 * 6 * 8 / 3, "three workers cannot be faster"


def test_a_deviation_is_told() -> None:
    case = throughput.LossCase(name="2x2", grid=GRID, lost=1)
    good = emulate(GRID, throughput.lost_ranks(case, 0), Schedule.SPLIT, throughput.MACHINE)
    assert all(target.met for target in throughput.emulation_targets(case, good))
    bad = {
        name: type(row)(measured=1.04 * row.simulated, simulated=row.simulated, losses={}) for name, row in good.items()
    }
    assert [target.met for target in throughput.emulation_targets(case, bad)] == [False, True]
