"""Every policy's plan at real pace: nobody is faster than sleep allows, and figures of a late machine do not count."""

import pytest

from elaswave.config import Schedule
from elaswave.lab.bench import throughput
from elaswave.lab.bench.parts.throughput_emulated import OVERSHOOT_MOST, Emulated, emulate
from elaswave.lab.simulator.pipeline import Grid, Overheads

GRID = Grid(replicas=2, stages=2, layers=6, micro_batches=8)
CASE = throughput.LossCase(name="2x2", grid=GRID, lost=1)


def test_all_policies_take_their_time() -> None:
    rows = emulate(GRID, [1], Schedule.SPLIT, Overheads(message=0.25, update=1.0), unit_s=0.001)
    assert set(rows) == {"elaswave", "torchft", "recycle", "oobleck", "restart"}
    for name, row in rows.items():
        assert row.overshoot >= 1, name
        assert row.measured >= 3 * 6 * 8 / 3, "three workers cannot be faster"
        assert row.simulated >= 3 * 6 * 8 / 3


def test_what_is_late_is_in_no_target() -> None:
    good = Emulated(losses={}, measured=102.0, simulated=100.0, overshoot=OVERSHOOT_MOST)
    late = Emulated(losses={}, measured=150.0, simulated=100.0, overshoot=OVERSHOOT_MOST + 0.01)
    off = Emulated(losses={}, measured=104.0, simulated=100.0, overshoot=1.0)
    (target,) = throughput.pacing_targets(CASE, {"elaswave": good, "torchft": late})
    assert target.met
    assert target.value == pytest.approx(0.02)
    assert "1 of 2 policies accepted" in target.name
    (target,) = throughput.pacing_targets(CASE, {"elaswave": good, "torchft": off})
    assert not target.met
    assert list(throughput.pacing_targets(CASE, {"torchft": late})) == []
