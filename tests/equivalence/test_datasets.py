"""Data of `datasets` and loaders of torchdata give the bits of one process when workers are lost and replaced."""

import re
from pathlib import Path

import pytest
from support.training import ROOT, MiniJob, Starter, digests, fault, warm_starter

SCRIPT = str(ROOT / "tests/support/datasets_script.py")

warm = warm_starter("elaswave.engines.sharded.engine", "datasets", "torchdata.stateful_dataloader")


@pytest.mark.slow
def test_loops_over_tables_and_streams_that_lose_workers_have_the_bits_of_one_process(warm: Starter, tmp_path: Path):
    with MiniJob(warm, tmp_path / "one", **on(1)) as job:
        reference, expected = digests(job.wait()), bits(job)
    where = [([1], "forward", 4), ([0], "reduce", 13), ([2], "forward", 26), ([1], "reduce", 38), ([0], "reduce", 42)]
    faults = "".join(fault(*one) for one in where)
    with MiniJob(warm, tmp_path / "three", faults=faults, **on(3)) as job:
        assert digests(history := job.wait()) == reference
        assert len(history.faults) == len(where)
        assert bits(job) == expected


def on(workers: int) -> dict[str, object]:
    return {"workers": workers, "script": [SCRIPT, str(workers)]}


def bits(job: MiniJob) -> set[str]:
    return set(re.findall(r"bits (\w+)", (job.folder / "workers.log").read_text()))
