"""The manual's table of goodput, by formula; `python -m support.goodput` in tests/ prints it.

Failures are a Poisson process (Daly, https://doi.org/10.1016/j.future.2004.11.016), and both launchers have a spare
machine at hand. The price of a healthy step is read from the played-back figures in docs/benchmarks.md.

Reserved machines fail as in Llama 3's training. Jobs beyond 64 GPUs may have more overhead than assumed.
"""

import math
import sys
from pathlib import Path

from elaswave.engines import estimate, job_size

BENCHMARKS = Path(__file__).parents[2] / "docs" / "benchmarks.md"
STALL_S = 2.0  # for which an asynchronous checkpoint stops the training
WRITE_S = 30.0
RESTART_S = 300.0
GPUS_PER_NODE = 8
RESERVED_HOURS = 16_384 * 54 * 24 / 419  # that a GPU lasts, at the rate of Llama 3's training
SPOT_HOURS = GPUS_PER_NODE * 24.0  # a node lasts a day
ROWS = (("reserved", (8, 512, 4096), RESERVED_HOURS), ("spot", (8, 64, 512, 4096), SPOT_HOURS))
PRICES = (("`exact`", "whole price"), ("`exact`", "FlashAttention-3"), ("`fast`", "whole price"))
HEAD = "| machines | GPUs | torchrun | ElasWave | with FlashAttention-3 | with `fast` |\n|---|---|---|---|---|---|"


def restarting(between_s: float) -> float:
    """The goodput with checkpoints at the best interval, given the mean time between failures."""

    def goodput(interval_s: float) -> float:
        attempts = math.expm1((interval_s + STALL_S) / between_s)
        return interval_s / (between_s * math.exp((RESTART_S + WRITE_S) / between_s) * attempts)

    intervals_s = (WRITE_S * 1.02**power for power in range(500))
    return max(goodput(interval_s) for interval_s in intervals_s if interval_s < between_s)


def recovering(between_s: float, gpus: int) -> float:
    """The same for a sharded job whose failures cost what `elaswave plan` says."""
    size = job_size.JobSize(model_parameters=8e9, workers=gpus)
    return math.exp(-estimate.sharded(size, nccl=True).loss_s / between_s)


def step_price(gpus: int, numerics: str, column: str) -> float:
    """A healthy step as a multiple of FSDP2's. Jobs of several nodes take that of the largest played-back one."""
    job = "7B on 8" if gpus == GPUS_PER_NODE else "8B on 64"
    rows = [line.strip("| ").split(" | ") for line in BENCHMARKS.read_text().splitlines()]
    head = next(row for row in rows if "whole price" in row)
    row = next(row for row in rows if row[0] == job and numerics in row)
    return float(row[head.index(column)])


def table() -> str:
    lines = [HEAD]
    for machines, sizes, hours in ROWS:
        for gpus in sizes:
            between_s = 3600 * hours / gpus
            loses_all_snapshots = machines == "spot" and gpus == GPUS_PER_NODE
            unpriced = restarting(between_s) if loses_all_snapshots else recovering(between_s, gpus)
            shares = [restarting(between_s), *(unpriced / step_price(gpus, *price) for price in PRICES)]
            cells = [f"**{100 * share:.1f}**" if share > shares[0] else f"{100 * share:.1f}" for share in shares]
            lines.append(f"| {machines} | {gpus:,} | {' | '.join(cells)} |")
    return "\n".join(lines)


if __name__ == "__main__":
    sys.stdout.write(table() + "\n")
