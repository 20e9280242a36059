"""On torch's CUDA build, memory is pinned in pieces and reused at once, and NCCL gets large blocks."""

import os
import subprocess
import sys

import pytest
from support.cuda.course import KILL_AT
from support.cuda.jobs import MARKS, TIMEOUT_S, run_job
from support.cuda.machine import HERE, Machine

pytestmark = MARKS
SCRIPT = HERE / "costs_script.py"


def numbers(machine, *events):
    return [entry.number for entry in machine.log(*events)]


@pytest.fixture(scope="module")
def alone(tmp_path_factory):
    machine = Machine(tmp_path_factory.mktemp("alone"))
    subprocess.run(
        [sys.executable, SCRIPT, "alone"], env=os.environ | machine.variables(), timeout=TIMEOUT_S, check=True
    )
    return machine


def test_no_copy_spans_two_pinned_pieces_of_a_snapshot(tmp_path):
    whole = run_job(tmp_path / "whole", [SCRIPT, "pieces"], PIECE_PAGES="65536")
    variables = {"PIECE_PAGES": "1", "ELASWAVE_SETTINGS": "--elasticity.recheck=1"}  # rechecks read snapshots, too
    run = run_job(tmp_path / "cut", [SCRIPT, "pieces"], kill_at=KILL_AT, spares=1, **variables)
    run.check_same_bits(whole)
    assert run.workers_at_end == 2
    assert {*numbers(run.machine, "to-host")} == {*numbers(run.machine, "to-device")} == {1}


def test_a_pipeline_gives_nccl_larger_blocks_than_the_host(tmp_path):
    run = run_job(tmp_path / "job", [SCRIPT, "blocks", "1"])
    assert {*numbers(run.machine, "blocks")} == {1}


def test_exchanged_gradients_are_freed_however_far_the_host_is_ahead(alone):
    assert numbers(alone, "ours", "held") == [0, 2 << 20]
