"""The training loop of a pipeline, for benches that look at the job between two steps."""

from collections.abc import Iterator
from typing import Any

from elaswave.core.step import offer_steps
from elaswave.engines.pipeline.handles.attempt import Attempt
from elaswave.engines.selection import pipeline_of
from elaswave.job import Job


def pipeline_steps(job: Job, model: Any, optimizer: Any) -> Iterator[None]:
    """Train with the results of `job.pipeline` and `job.shard`, and yield after each attempt at a step.

    The steps are those of a config's job: a bench's own variables are no part of the training.
    """
    engine = pipeline_of(job)
    for attempt in offer_steps(job.member, lambda: Attempt(engine)):
        with attempt:
            model.forward_backward(attempt.micro_batches)
            optimizer.step()
        yield
