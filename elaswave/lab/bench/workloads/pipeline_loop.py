"""The training loop of a pipeline, for benches that look at the job between two steps."""

from collections.abc import Iterator
from typing import Any

from elaswave.job import Job


def pipeline_steps(job: Job, model: Any, optimizer: Any) -> Iterator[None]:
    """Train with the results of `job.pipeline` and `job.shard`, and yield after each attempt at a step."""
    for attempt in job.attempts():
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
        yield
