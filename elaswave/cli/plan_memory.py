"""The part of `elaswave plan CONFIG` that tells how much memory the job needs."""

from collections.abc import Mapping, Sequence

from rich.console import RenderableType
from rich.table import Table
from rich.text import Text

from elaswave.base.formatting import size
from elaswave.base.topology import View
from elaswave.config import Config
from elaswave.engines.pipeline.planner.memory import Footprint, WorkerMemory

# Proportional set sizes with torch's build for CPUs. A node has the agent, the fork server and the libraries' code.
WORKER_BYTES = 80 << 20
NODE_BYTES = 320 << 20
TRANSFORMERS_BYTES = 256 << 20  # what a worker takes more with a model of that library
PURPOSES = {
    "weights": "weights",
    "sums": "gradient sums",
    "shard": "optimizer shard",
    "snapshots": "snapshots",
    "passes": "activations and gradients",
    "checkpoint": "copy for a checkpoint",
}


def process_bytes(config: Config) -> int:
    """Estimate what Python and the libraries take in one worker."""
    return WORKER_BYTES + (TRANSFORMERS_BYTES if config.model.name == "transformers" else 0)


def runtime_bytes(config: Config, view: View) -> int:
    """Estimate what Python and torch take in all processes of a job."""
    num_nodes = len({member.node_id for member in view.members})
    num_workers = len(view.members) + num_nodes * config.elasticity.spares
    return num_workers * process_bytes(config) + num_nodes * NODE_BYTES


def memory_table(
    config: Config, footprint: Footprint, workers: Sequence[WorkerMemory], runtime: int
) -> list[RenderableType]:
    """Return the table of estimated memory by purpose, for the largest worker and the whole job, with its notes.

    `runtime` is the bytes that Python and torch take in all processes.
    """
    parameters = sum(footprint.profile.unit_elements)
    largest = max(workers, key=sum)
    rows = {
        purpose: (getattr(largest, name), sum(getattr(worker, name) for worker in workers))
        for name, purpose in PURPOSES.items()
    }
    rows["Python and torch"] = process_bytes(config), runtime
    rows["total"] = sum(largest) + process_bytes(config), sum(map(sum, workers)) + runtime
    title = f"estimated memory on CPUs, for {parameters:,} parameters"
    table = Table("", title=title, title_justify="left", box=None, pad_edge=False)
    for heading in ("largest worker", "whole job", "bytes a parameter"):
        table.add_column(heading, justify="right")
    for purpose, (worker_bytes, job_bytes) in rows.items():
        if job_bytes:
            table.add_row(purpose, size(worker_bytes), size(job_bytes), f"{job_bytes / max(parameters, 1):,.1f}")
    notes = []
    if not footprint.has_activations:
        notes.append("Activations are not included, as those of this model can't be counted without its data.")
    return [table, *map(Text, notes), Text()]


def memory_after_failure(
    config: Config, before: Mapping[str, WorkerMemory], after: Mapping[str, WorkerMemory], runtime: int
) -> str:
    """Describe the survivors' memory; they keep their old shards and snapshots until the next update."""
    peaks = [sum(memory) + before[worker].shard + before[worker].snapshots for worker, memory in after.items()]
    settled = sum(map(sum, after.values())) + runtime
    return (
        f"memory: {size(sum(peaks) + runtime)} during the recovery, of which one worker has up to "
        f"{size(max(peaks) + process_bytes(config))}; then {size(settled)}"
    )
