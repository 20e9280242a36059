"""The memory, files and threads of processes, and whether they grow."""

import os
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from elaswave.base.host_memory import numbers_in

EDGE_SHARE = 0.2  # part of a process's life, at its beginning and at its end, that are compared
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
    except (OSError, KeyError):  # a process that is ending has no memory any more
        return None
    identity = {"t": t, "pid": pid, "role": role, "recoveries": recoveries}
    return {**identity, **memory, **counts}


def resource_growth(samples: Sequence[Sample], warm_up_recoveries: int = 0) -> dict[str, float] | None:
    """Compare a process's memory, files and threads early and late in its life; None if there are too few samples.

    The first `warm_up_recoveries` recoveries are left out: buffers are made when they are needed for the first time.
    """
    counted = [sample for sample in samples if sample["recoveries"] >= samples[0]["recoveries"] + warm_up_recoveries]
    window = int(len(counted) * EDGE_SHARE)
    if not window:
        return None
    figures: dict[str, float] = {}
    for end, part in (("first", counted[:window]), ("last", counted[-window:])):
        values = {name: sorted(sample[name] for sample in part) for name in part[0] if name != "role"}
        figures[f"memory_{end}_mib"] = median(values["memory_bytes"]) / 2**20
        figures[f"shared_memory_{end}_mib"] = median(values["shared_bytes"]) / 2**20
        figures |= {f"{name}_{end}": values[name][int(QUANTILE * window)] for name in ("files", "threads")}
        figures[end] = median(values["recoveries"])
    num_recoveries = round(figures.pop("last") - figures.pop("first"))
    grown_kib = 2**10 * (figures["memory_last_mib"] - figures["memory_first_mib"])
    return {
        "recoveries_lived_through": num_recoveries,
        **figures,
        "memory_per_recovery_kib": grown_kib / max(1, num_recoveries),
    }
