"""How long a job takes to start: from the command to the end of its first step, beside torchrun with DDP."""

import argparse
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from elaswave.cli.arguments import int_at_least
from elaswave.lab.bench.harness.jobs import Processes
from elaswave.lab.bench.harness.result import (
    PROGRESS,
    Result,
    at_most,
    complete_repetitions,
    paired_ratios,
    spread,
    summary,
)
from elaswave.launch.launch_settings import free_port

DDP = "torchrun, DDP"
GOAL = 0.7
TIMEOUT_S = 300.0
TORCHRUN = "torch.distributed.run"
COMMON = """\
import sys
import time
from pathlib import Path

import torch
from torch import nn

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 8))
x, y = torch.randn(256, 64), torch.randint(8, (256,))
"""
SCRIPTS = {
    "ddp.py": """\
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
for step in range(3):
    rows = slice(dist.get_rank(), None, dist.get_world_size())
    nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 0 and dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(str(time.time()))
dist.destroy_process_group()
""",
    "loop.py": """\
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(DataLoader(TensorDataset(x, y), batch_size=64), batches_per_step=4, epochs=3):
        for x, y in step:
            nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        if step.number == 1 and job.is_main:
            Path(sys.argv[1]).write_text(str(time.time()))
""",
}
"""Training loops that record when their first step is done; each is appended to `COMMON`. The DDP loop must know
nothing of this package."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--workers", type=int_at_least(1), default=4, help="worker processes (default 4)")
    add("--repetitions", type=int_at_least(1), default=5, help="starts of each contender, in turns (default 5)")


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds: about four for each worker in each repetition."""
    return 4 * arguments.workers * arguments.repetitions


def run(arguments: argparse.Namespace) -> Result:
    """Start a small training with each launcher in turn, and return the times until its first step is done."""
    measured: dict[str, dict[str, list[float]]] = {name: {"first_step_s": []} for name in commands(arguments.workers)}
    PROGRESS.partial_result = partial(_result, arguments, measured)
    for repetition in range(arguments.repetitions):
        for name, (module, args) in commands(arguments.workers).items():
            PROGRESS.report(f"repetition {repetition + 1} of {arguments.repetitions}: {name}")
            measured[name]["first_step_s"].append(_first_step_s(module, args))
    return _result(arguments, measured)


def _result(arguments: argparse.Namespace, measured: Mapping[str, Mapping[str, Sequence[float]]]) -> Result:
    """Build the bench's result: each launcher's time to the first step, relative to that of torchrun with DDP."""
    completed = complete_repetitions(measured)
    times_s = {name: metrics["first_step_s"] for name, metrics in completed.items()}
    ratios = {f"{name} / {DDP}": spread(paired_ratios(times_s[name], times_s[DDP])) for name in times_s if name != DDP}
    return Result(
        bench="start",
        ratio_metric="first_step_s",
        config={"workers": arguments.workers, "repetitions": arguments.repetitions},
        contenders=summary(completed),
        ratios=ratios,
        targets=[at_most(name, ratio, GOAL) for name, ratio in ratios.items()],
    )


def commands(workers: int) -> Mapping[str, tuple[str, Sequence[str]]]:
    """Return each contender's module and arguments, without the path of the file that marks the first step's end."""
    workers_option = f"--nproc-per-node={workers}"
    return {
        DDP: (TORCHRUN, ["--standalone", workers_option, "ddp.py"]),
        "torchrun, elaswave": (
            TORCHRUN,
            ["--rdzv-backend=elaswave", f"--rdzv-endpoint=127.0.0.1:{free_port()}", workers_option, "loop.py"],
        ),
        "elaswave run": ("elaswave.cli.main", ["run", "--workers", str(workers), "loop.py"]),
    }


def _first_step_s(module: str, args: Sequence[str]) -> float:
    """Run `python -m module words` in a new folder, and return the seconds until the job has ended its first step."""
    with Processes() as processes:
        time_file = processes.folder / "first-step"
        for name, text in SCRIPTS.items():
            (processes.folder / name).write_text(COMMON + text)
        began = time.time()
        processes.start("job", module, [*args, str(time_file)], {"ELASWAVE_RUNS": str(processes.folder)})
        return processes.wait(lambda: _read_time(time_file), TIMEOUT_S, "the first step") - began


def _read_time(time_file: Path) -> float | None:
    text = time_file.read_text() if time_file.exists() else ""
    return float(text) if text else None
