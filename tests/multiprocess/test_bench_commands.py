"""Benches that start jobs run to their end in their smallest size. Only figures that are no times are judged."""

import json
import os
import shlex
from pathlib import Path

import pytest

from elaswave.lab.bench.jobs import run_python
from elaswave.launch import bootstrap

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
SMALL = "[model]\nlayers = 2\nwidth = 32\nheads = 2\nsequence_length = 32\n[training]\ntrain_batch_size = 8\n"


@pytest.fixture
def bench(tmp_path: Path):
    """Runs a bench in a new process, as some fork. `constants` are assignments such as `growth.TIMES = 2`."""
    (tmp_path / "small.toml").write_text(SMALL)

    def call(words: str, *constants: str) -> tuple[dict[str, dict[str, float]], dict[str, float]]:
        lines = [f"from elaswave.lab.bench import {line.partition('.')[0]}\n{line}" for line in constants]
        lines += ["from elaswave.lab.cli.bench import run", f"run({[*shlex.split(words), '--json']})"]
        variables = bootstrap.worker_variables(os.environ)
        result = json.loads(run_python(words, ["-c", "\n".join(lines)], 550, tmp_path, **variables).splitlines()[-1])
        rows = {name: {key: of["median"] for key, of in row.items()} for name, row in result["contenders"].items()}
        return rows, {target["name"]: target["value"] for target in result["targets"]}

    return call


def test_the_paper_has_the_claims_of_the_parts_that_it_has_run(bench, tmp_path):
    repairs = "paper.PARTS['communicator'] = 'communicator --parts recovery --ranks 4 --repetitions 1'"
    moves = "paper.PARTS['migration'] = 'migration --workers 4 --layers 4 --widths 64 --layer-ms 0 --repetitions 1'"
    bench("paper --folder . --parts communicator migration", repairs, moves)
    assert {path.stem for path in tmp_path.glob("*.json")} == {"communicator", "migration"}
    assert "`elaswave bench communicator --parts recovery" in (tmp_path / "paper.md").read_text()


def test_communicator_times_every_collective(bench):
    rows, targets = bench("communicator --repetitions 1 --parts collectives", "communicator.SIZES = {'4 KiB': 4096}")
    assert [len(rows[name]) for name in ("gloo", "in place", "shared memory", "TCP")] == [2 * 4] * 4
    assert len(targets) == 3 * 4


def test_snapshot_counts_what_each_mode_sends(bench):
    rows, _ = bench("snapshot --workers 3 --repetitions 1 --steps 1 --config small.toml")
    sent = sorted(row["sent_per_worker_mib"] for row in rows.values())
    assert sent == pytest.approx([times * sent[1] for times in (0, 1, 2, 4, 8)])  # 4 bytes a weight, or 16
    assert sent[1] > 0


def test_consistency_finds_equal_bits_and_the_faulty_processor(bench):
    words = "consistency --runs 1 --seed 336 --faults 0 --wrong 1 --healthy-steps 30 --cost-steps 16"
    rows, targets = bench(words, "consistency.FAULTS_PER_RUN = 3", "wrong_results.USUAL = 32, 8")
    assert (rows["elaswave"]["mismatches"], rows["elaswave"]["failed_runs"], targets["false alarms"]) == (0, 0, 0)
    assert min(rows["elaswave"]["faults"], rows["healthy"]["compared"]) > 0
    assert rows["products, 1 value in 100"]["found"] == 1
    assert sum("cost_percent" in row for row in rows.values()) == 4
