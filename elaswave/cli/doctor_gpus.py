"""What `elaswave doctor` does on NVIDIA GPUs: it describes them, and tries NCCL and its abort in a small job.

That job uses all GPUs, or `--workers`. For the row `NCCL job`, NCCL must form and pass its probation. For `NCCL abort`,
a worker is killed while the others wait in a reduction; these must keep their processes, and NCCL must pass again with
the replacement. `report.json` is written also without a script. It adds the GPUs' models, their topology from
`nvidia-smi topo -m`, the releases of the driver, CUDA and NCCL, and NCCL's variables.

The job needs two or more GPUs, and takes at most five minutes. If it fails, `doctor` ends with status 1.
"""

import contextlib
import os
import re
import subprocess
from collections import Counter
from pathlib import Path
from typing import Any, NamedTuple

import torch
import torch.cuda.nccl

from elaswave.base.child_process import ChildProcess
from elaswave.base.log import log
from elaswave.cli.watched_job import JobRun, WatchedJob, describe_failure
from elaswave.config import Collectives
from elaswave.core.collective_backend import FALLS_BACK, PROVED_STEPS
from elaswave.reports.history import History

DRILL = ("-m", "elaswave.cli.doctor_drill")
DRILL_TIMEOUT_S = 300.0
QUERY_TIMEOUT_S = 30.0
TERMINAL_STYLE = re.compile(r"\x1b\[[\d;]*m")


class Drill(NamedTuple):
    run: JobRun
    has_carried: bool  # NCCL has passed its probation before the kill
    problem: str  # empty if it has done so again after the kill


def run_drill(folder: Path, workers: int, timeout_s: float) -> Drill:
    """Test NCCL with a small job in which a worker is killed; stop when NCCL works again, or anything goes wrong."""
    log.info(f"a job on {workers} GPUs, with a worker killed while the others wait in NCCL")
    job = WatchedJob(words=DRILL, workers=workers, folder=folder, timeout_s=min(timeout_s, DRILL_TIMEOUT_S))
    settings = f"--elasticity.collectives=nccl --elasticity.min_workers={workers}"
    # NCCL must work in two views of the job: before the kill, and with the replacement.
    run = job.until(
        "nccl", settings, lambda history: bool(_unexpected_failure(history)) or _proved_views(history, workers) > 1
    )
    problem = _unexpected_failure(run.history) or (run.problem and describe_failure(run.problem, run.output))
    return Drill(run, _proved_views(run.history, workers) > 0, problem)


def _proved_views(history: History, workers: int) -> int:
    """Count the views (sets of members) in which all workers have committed `PROVED_STEPS` steps over NCCL."""
    commits = Counter(commit.epoch for commit in history.commits if commit.collectives == Collectives.NCCL)
    return sum(count >= PROVED_STEPS * workers for count in commits.values())


def _unexpected_failure(history: History) -> str:
    """Return NCCL's first failure, or that more workers have died than the one that should; else empty."""
    errors = (note.text.partition(f". {FALLS_BACK}")[0] for note in history.notes if FALLS_BACK in note.text)
    num_dead = len({death.worker_id for death in history.deaths})
    return next(errors, f"{num_dead} workers have died or hung" if num_dead > 1 else "")


def describe_gpus() -> dict[str, Any]:
    """Return the GPUs' models, connections, software and settings, without their serial numbers."""
    has_nccl = torch.distributed.is_available() and torch.distributed.is_nccl_available()
    return {
        "devices": [
            {"name": gpu.name, "capability": f"{gpu.major}.{gpu.minor}", "memory_bytes": gpu.total_memory}
            for gpu in map(torch.cuda.get_device_properties, range(torch.cuda.device_count()))
        ],
        "topology": _ask_nvidia_smi("topo", "-m"),
        "driver": sorted({*_ask_nvidia_smi("--query-gpu=driver_version", "--format=csv,noheader")}),
        "cuda": torch.version.cuda,
        "nccl": ".".join(map(str, torch.cuda.nccl.version())) if has_nccl else None,
        "variables": {name: value for name, value in os.environ.items() if name.startswith(("NCCL_", "TORCH_NCCL_"))},
    }


def _ask_nvidia_smi(*arguments: str) -> list[str]:
    """Return the lines that nvidia-smi prints; none if it is missing, fails or hangs."""
    with contextlib.suppress(OSError, subprocess.SubprocessError):
        pipe = subprocess.PIPE  # not `subprocess.run`, which waits for good for a process in a hung driver
        query = subprocess.Popen(["nvidia-smi", *arguments], stdout=pipe, stderr=subprocess.DEVNULL, errors="replace")
        try:
            output, _ = query.communicate(timeout=QUERY_TIMEOUT_S)
        finally:
            ChildProcess(query).kill()
        return [] if query.returncode else TERMINAL_STYLE.sub("", output).expandtabs().splitlines()
    return []
