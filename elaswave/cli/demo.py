"""`elaswave demo`: trains, kills a worker with SIGKILL, replaces it, and compares with a run without faults."""

import os
from collections.abc import Sequence
from pathlib import Path

from elaswave.base.formatting import duration
from elaswave.cli import launch, report
from elaswave.cli.arguments import Parser
from elaswave.errors import ConfigError
from elaswave.reports.history import History
from elaswave.reports.mttr import MeasuredRecovery
from elaswave.reports.runs import write_report

CONFIG = "configs/train/gpt_tiny.toml"
FAULTS = "configs/faults/demo.toml"
MIN_WORKERS = 3  # the scenario kills rank 2


def run(argv: Sequence[str]) -> int:
    about = "Train, kill a worker, and compare with a run without faults."
    parser = Parser("demo", about, "It takes a minute, and creates two run folders in runs/, or $ELASWAVE_RUNS.")
    parser.add_integer("--workers", "N", "worker processes (default 4)", 4)
    workers = parser.parse_args(argv).workers
    if workers < MIN_WORKERS:
        raise ConfigError("--workers", workers, f"give at least {MIN_WORKERS}, as the demo kills rank 2")
    job = [CONFIG, "--workers", str(workers)]
    print(f"1. Train a small GPT on Python's source with {workers} workers under torchrun, and kill -9 rank 2.\n")
    with_kill = launch.launch([*job, "--faults", FAULTS, "--run.name=demo"], brief=True)
    if with_kill.status:
        return with_kill.status
    print("\n2. The same run without a fault, for comparison.\n")
    without_faults = launch.launch([*job, "--run.name=reference", "--elasticity.spares=0"], brief=True)
    if without_faults.status:
        return without_faults.status
    print("\n3. What the failure has cost, and whether it changed the result.\n")
    return show_result(with_kill.folder, without_faults.folder)


def show_result(wounded: Path, unharmed: Path) -> int:
    """Print the report of the run with the kill, compared with the run without faults, and return the exit status."""
    result = write_report(wounded, unharmed)
    report.show(result, Path(os.path.relpath(wounded)))
    print()
    for recovery in result.recoveries:
        _show_replacement(result.history, recovery)
    if failures := result.failures or (() if result.recoveries else ("the run ended before the kill took effect",)):
        print(f"The demo has failed: {'; '.join(failures)}.")
    else:
        print("Both runs are bitwise identical: the failure has changed no parameter.")
    return 1 if failures else 0


def _show_replacement(history: History, recovery: MeasuredRecovery) -> None:
    """Print in which step, and how long after the kill, a new process first committed for the killed rank."""
    rank = recovery.lost_ranks[0]
    later_commits = [commit for commit in history.commits if commit.rank == rank and commit.epoch >= recovery.epoch]
    commit = next((commit for commit in later_commits if commit.worker_id not in recovery.lost_workers), None)
    if commit is not None and recovery.fault_t is not None:
        delay = duration(commit.t - recovery.fault_t)
        print(f"A new process has taken over rank {rank} in step {commit.step}, committed {delay} after the kill.")
