"""What differs in the evaluation of TRL's trainers that generate."""

from collections.abc import Sequence
from functools import partial
from typing import Any

from elaswave.integrations.trainer.evaluation import Generation
from elaswave.integrations.trl import rollouts
from elaswave.integrations.trl.metrics import BatchMetrics, Metrics, combine, portable


def generation_of(trainer: Any) -> Generation | None:
    """Return what the evaluation of a trainer that generates needs; None for other trainers.

    vLLM's answers can't be repeated, so with vLLM a batch has whole groups of completions, as in the training.
    """
    if not rollouts.generates(trainer):
        return None
    uses_vllm = getattr(trainer.args, "use_vllm", False)
    return Generation(
        as_sent=portable, combine=partial(_combine_ranks, trainer.args.eval_batch_size) if uses_vllm else None
    )


def _combine_ranks(batch_size: int, by_rank: Sequence[Metrics]) -> Metrics:
    """Combine the metrics of the ranks' batches in one round of an evaluation, as TRL would over its processes."""

    def batch_of(metrics: Metrics) -> BatchMetrics:
        tokens = round(batch_size * sum(metrics.get("completions/mean_length", [1])))
        return BatchMetrics(metrics=metrics, completions=batch_size, tokens=tokens, table={})

    return combine([*map(batch_of, by_rank)])
