"""Starts a sharded model from rank 0's weights, where its framework would broadcast them.

A script may seed each rank differently, or load its weights only on rank 0.

Each worker reads its whole model once to compare it, and the tensors that differ go through a file that stays in the
run folder. On several nodes, or after the job's first step, each worker keeps its shard of its own model, as with plain
FSDP2, and a message says so.
"""

import itertools

from torch import nn

from elaswave.integrations.interface import exchange, launched
from elaswave.integrations.interface.evaluation.early_weights import adopt_weights_of_main
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.exit_report import is_worker
from elaswave.run.run_folder import has_begun

NOT_BROADCAST = (
    "rank 0's weights aren't broadcast on several nodes, or after the job's first step: each worker keeps its shard of "
    "its own model. Build the same model on all ranks; see docs/fsdp.md#initial-weights"
)

_numbers = itertools.count()


def start_from_rank_0(model: nn.Module) -> None:
    """Give a model that is about to be sharded the weights of rank 0, or warn if that can't be done."""
    folder = arrival.first_folder()
    workers = arrival.launched_workers()
    if folder is None or not is_worker() or (workers < 2 and arrival.has_one_node()):
        return
    # A script that starts again later may have loaded a checkpoint, which the first start's weights must not replace.
    if has_begun(folder) or not arrival.has_one_node():
        if not successor.is_successor():  # that one gets the job's weights
            launched.role.tell(NOT_BROADCAST)
        return
    rank = None if arrival.is_spare() else exchange.launched_rank()
    adopt_weights_of_main(model, f"sharded-{next(_numbers)}", rank, workers)
