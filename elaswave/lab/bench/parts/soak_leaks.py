"""The memory, files and threads of processes, and whether they grow."""

import os
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median, median_low
from typing import Any

import numpy as np

from elaswave.base.host_memory import numbers_in

EDGE_SHARE = 0.2  # part of a process's life, at its beginning and at its end, that are compared
PARTS = 10  # of a process's life, between which its memory's rises are measured
QUANTILE = 0.9
"""The quantile of the samples at which files and threads are counted: there are fewer for a moment whenever a worker
fails."""


Sample = dict[str, Any]
"""One measurement of a process: its time, the process, its role, and the number of recoveries so far; and what the
process had: `memory_bytes` of its own, without pages of files such as libraries, `shared_bytes`, `files`, `threads`."""


def sample_process(t: float, pid: int, role: str, recoveries: int) -> Sample | None:
    """Read a process's memory, open files and threads from /proc; None if it is ending or gone.

    The time `t`, its `role` and the job's number of `recoveries` so far only label the sample.
    """
    folder = Path("/proc") / str(pid)
    status = numbers_in(folder / "status")
    try:
        memory = {"memory_bytes": status["RssAnon"], "shared_bytes": status["RssShmem"]}
        counts = {"files": len(os.listdir(folder / "fd")), "threads": status["Threads"]}
    except OSError, KeyError:  # a process that is ending has no memory any more
        return None
    identity = {"t": t, "pid": pid, "role": role, "recoveries": recoveries}
    return {**identity, **memory, **counts}


def resource_growth(samples: Sequence[Sample], warm_up_recoveries: int = 0) -> dict[str, float] | None:
    """Compare a process's memory, files and threads early and late in its life; None if there are too few samples.

    The first `warm_up_recoveries` recoveries are left out: buffers are made when they are needed for the first time.
    """
    counted = [sample for sample in samples if sample["recoveries"] >= samples[0]["recoveries"] + warm_up_recoveries]
    window = int(len(counted) * EDGE_SHARE)
    if len(counted) < PARTS:
        return None
    figures: dict[str, float] = {}
    for end, part in (("first", counted[:window]), ("last", counted[-window:])):
        values = {name: sorted(sample[name] for sample in part) for name in part[0] if name != "role"}
        figures[f"memory_{end}_mib"] = median(values["memory_bytes"]) / 2**20
        figures[f"shared_memory_{end}_mib"] = median(values["shared_bytes"]) / 2**20
        figures |= {f"{name}_{end}": values[name][int(QUANTILE * window)] for name in ("files", "threads")}
        figures[end] = median(values["recoveries"])
    num_recoveries = round(figures.pop("last") - figures.pop("first"))
    return {"recoveries_lived_through": num_recoveries, **figures, **_slope_and_step(counted)}


def _slope_and_step(samples: Sequence[Sample]) -> dict[str, float]:
    """Split the growth of a process's memory into its largest single step, and the slope of the rest.

    A table that doubles its size rises once, and then has room for as long again. A leak rises all the time.
    """
    bounds = [len(samples) * number // PARTS for number in range(PARTS + 1)]
    levels = [  # a low median is on one side of a step, so a step is within one rise
        [median_low(sample[name] for sample in samples[start:stop]) for name in ("memory_bytes", "recoveries")]
        for start, stop in pairwise(bounds)
    ]
    *rises, (step_bytes, step_recoveries) = sorted(np.diff(levels, axis=0).tolist())
    grown_bytes, num_recoveries = np.sum(rises, axis=0).tolist()
    slope = grown_bytes / max(1, num_recoveries)
    return {"memory_per_recovery_kib": slope / 2**10, "memory_step_kib": (step_bytes - slope * step_recoveries) / 2**10}
