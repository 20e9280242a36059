"""Benches that start jobs run to their end in their smallest size. Only figures that are no times are judged."""

import json
import os
import shlex
from pathlib import Path

import pytest
from support.training import ROOT

from elaswave.lab.bench.harness.jobs import run_python
from elaswave.launch import bootstrap

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
SMALL = "[model]\nlayers = 2\nwidth = 32\nheads = 2\nsequence_length = 32\n[training]\ntrain_batch_size = 8\n"


def package_of(assignment: str) -> str:
    (path,) = (ROOT / "elaswave/lab/bench").rglob(f"{assignment.partition('.')[0]}.py")
    return ".".join(path.parent.relative_to(ROOT).parts)


@pytest.fixture
def bench(tmp_path: Path):
    """Runs a bench in a new process, as some fork. `constants` are assignments such as `growth.TIMES = 2`."""
    (tmp_path / "small.toml").write_text(SMALL)

    def call(words: str, *constants: str) -> tuple[dict[str, dict[str, float]], dict[str, float]]:
        lines = [f"from {package_of(line)} import {line.partition('.')[0]}\n{line}" for line in constants]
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


def test_snapshot_counts_what_each_copy_costs(bench):
    rows, _ = bench("snapshot --workers 3 --repetitions 1 --steps 1 --config small.toml")
    sent = sorted(row["sent_per_worker_mib"] for row in rows.values())
    assert sent == pytest.approx([times * sent[1] for times in (0, 1, 2)])
    assert sent[1] > 0


def test_consistency_finds_equal_bits_and_the_faulty_processor(bench):
    words = "consistency --runs 1 --seed 336 --faults 0 --jobs 0 --wrong 1 --healthy-steps 30 --cost-steps 16"
    rows, targets = bench(words, "consistency.FAULTS_PER_RUN = 3", "silent_corruption.USUAL = 32, 8")
    assert rows["elaswave"]["mismatches"] == 0
    assert rows["elaswave"]["failed_runs"] == 0
    assert targets["false alarms"] == 0
    assert min(rows["elaswave"]["faults"], rows["healthy"]["compared"]) > 0
    assert rows["products, 1 value in 100"]["found"] == 1
    assert sum("cost_percent" in row for row in rows.values()) == 4


def test_throughput_takes_a_job_through_all_phases(bench):
    grid = "throughput.JOB_GRIDS['4x1'] = throughput.Grid(replicas=4, stages=1, layers=2, micro_batches=8)"
    rows, targets = bench("throughput --jobs 4x1", grid, "throughput_jobs.JOINERS = 1")
    phases = ["healthy", "one at half speed", "after a failure", "after scale-out"]
    assert [*rows][:4] == [f"elaswave, 4x1, {phase}" for phase in phases]
    assert [*targets] == [f"share of the bound, 4x1, {phase}" for phase in phases[1:]]


def test_growth_compares_each_size_with_the_usual_one(bench):
    small = "growth.STEPS = growth.MANY_STEPS = growth.BASE['training']['steps'] = 12", "growth.TEXT_BYTES = 1 << 16"
    few = (
        "growth.TIMES = 2",
        "growth.SCALED_SETTINGS = dict.fromkeys(['a step', 'a recovery'], {'model': {'layers': 4}})",
    )
    words = "growth --repetitions 1 --parts size steps workers --workers 8"
    rows, targets = bench(words, *small, *few, "worker_costs.KINDS = ['loop']")
    assert rows.pop("real workers: loop on 8")["messages"] > 0
    assert [*targets] == [f"{name}, {key}" for name in rows if f"2 times {name}" in rows for key in rows[name]]
    assert len(rows) == 2 * 7
    assert len(targets) == 9


def test_overhead_trains_the_same_in_loops_in_groups_and_in_deepspeed(bench):
    loops = [f"{name}, loop, {model}" for model in ("ResNet", "transformer") for name in ("elaswave fast", "torch DDP")]
    names = [*loops, "elaswave exact, loop, sharded transformer", "torch FSDP2, sharded transformer"]
    names += ["torch DDP", "deepspeed ZeRO-1", "deepspeed pipeline"]
    names += ["elaswave exact, tensor", "torch TP", "torch TP with loss parallelism"]
    words = f"overhead --repetitions 1 --steps 1 --config small.toml --contenders {shlex.join(names)}"
    batches = "trainers.DataLoader = lambda data, _, make=trainers.DataLoader: make(data, 2)"
    assert [*bench(words, batches)[0]] == names  # it refuses losses that differ


@pytest.mark.draw(3)
@pytest.mark.parametrize(
    ("contender", "words"),
    [
        ("elaswave sharded, as on GPUs", "--growth 4"),
        ("elaswave unedited", "--sizes 0.1"),
        ("fsdp restart", ""),
        ("deepspeed universal", ""),
        ("deepspeed kept", ""),
        ("deepspeed pipeline restart", "--sizes 0.1"),
    ],
)
def test_mttr_sees_a_contender_recover_from_a_kill(bench, contender, words):
    words = f"mttr --workers 2 --repetitions 1 --contenders '{contender}' {words}"
    row, *grown = bench(words, "mttr.FAULTS = 1")[0].values()
    assert row["mttr_s"] > 0
    assert ("back_s" in row) == ("universal" not in contender), "only that one goes on with fewer workers"
    assert ("limit_s" in row) == ("--sizes" in words)
    assert ["redo_s" in phases for phases in grown] == [True] * ("--growth" in words)


def test_growth_resumes_a_run_and_replaces_a_worker(bench):
    rows, targets = bench("growth --repetitions 1 --parts length --front-ends loop --steps 4")
    names = ["resume_s", "replacement_s", "the library's resume_s", "step_ms", "the library's step_ms"]
    assert [*rows["loop at step 4"]] == names
    assert len(targets) == 4


def test_start_reaches_the_first_step_by_every_launcher(bench):
    rows, _ = bench("start --workers 1 --repetitions 1")
    assert [*rows] == ["torchrun, DDP", "torchrun, elaswave", "elaswave run"]
