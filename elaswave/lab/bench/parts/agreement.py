"""Measures what `simulator.agreement` assumes: the processor time of a member that merges its children's reports.

The connections are real, over TCP. Each member sends what a whole subtree of a larger job would.
"""

import time
from statistics import median

from elaswave.communicator import mesh as meshes
from elaswave.communicator.group import Group
from elaswave.communicator.reports import concatenation, exchange, maxima
from elaswave.communicator.tree import CHILDREN_MAX
from elaswave.config import Transport
from elaswave.lab.bench.harness.forked import ForkedRank, run_ranks
from elaswave.lab.bench.parts.communicator_rebuild import world

MEMBERS = CHILDREN_MAX + 1
SUBTREES = (1, 455)  # workers that each member stands for: 9 and 4,095 in all
TENSORS = 291  # of Llama 8B
ROUNDS = 200
TIMEOUT_S = 120.0
ROW = {f"finding {number}": None for number in range(12)}


def measure() -> dict[str, float]:
    """Measure the CPU time of the workers' exchange of reports in a step: per level of its tree, and per worker."""
    # Rank 0, the tree's root, is timed with small and with large reports; the difference gives the cost per worker.
    (few_s, many_s), *_ = run_ranks(MEMBERS, _time_on_rank, TIMEOUT_S)
    few, many = SUBTREES
    return {"level_ms": 1e3 * few_s, "per_worker_us": 1e6 * (many_s - few_s) / (MEMBERS * (many - few))}


def _time_on_rank(process: ForkedRank) -> list[float]:
    """Connect one forked rank to the others over TCP, and return the median CPU seconds of their report exchange.

    There is one figure for each size in `SUBTREES`, the number of workers that a rank reports for.
    """
    meshes.BUSY_S = 0.0  # polling would count as work
    mesh = world(process, Transport.TCP)
    return [median(_round_s(mesh.group("world"), workers) for _ in range(ROUNDS)) for workers in SUBTREES]


def _round_s(group: Group, workers: int) -> float:
    """Return the processor seconds of an exchange like a step's largest one, for a subtree of `workers` workers.

    It has the maximum of each gradient, and a loss for each worker's batch.
    """
    losses = [[batch, 1 / (batch + 3), 8192.0] for batch in range(workers)]  # made-up rows: batch, loss, tokens
    began = time.process_time()
    exchange(
        group,
        ROW,
        batches=concatenation(losses, lambda batches: sum(loss for _, loss, _ in batches)),
        largest=maxima([1.0] * TENSORS),
        touched=maxima([True] * TENSORS, bool),
    )
    return time.process_time() - began
