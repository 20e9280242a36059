"""Starts a sharded model from rank 0's weights, where its framework would broadcast them.

A script may seed each rank differently, or load its weights only on rank 0.

Each worker reads its whole model once to compare it, and the tensors that differ go through a file that stays in the
run folder. On several nodes, workers that share a run folder only compare their models, and refuse different ones.
When a script starts again, each worker keeps its shard of its own model, as with plain FSDP2, and a message says so.
"""

import itertools
from pathlib import Path

from torch import nn

from elaswave.base.files import write_file
from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange, launched
from elaswave.integrations.interface.evaluation.early_weights import (
    adopt_weights_of_main,
    digest_of,
    load_weights,
    save_weights,
)
from elaswave.launch.worker import arrival, successor
from elaswave.launch.worker.exit_report import is_worker
from elaswave.run.run_folder import has_begun

NOT_BROADCAST = (
    "rank 0's weights aren't broadcast when the script starts again: each worker keeps its shard of its own model. "
    "Build the same model on all ranks; see docs/fsdp.md#initial-weights"
)
DIFFERS = (
    "has other weights on another rank, and those of rank 0 aren't broadcast on several nodes",
    "set one seed before the model is built, and load its weights on all ranks",
)
BROADCAST = "broadcast of the initial weights"

_numbers = itertools.count()


def start_from_rank_0(model: nn.Module) -> None:
    """Give a model that is about to be sharded the weights of rank 0, or warn if that can't be done."""
    folder = arrival.first_folder()
    workers = arrival.launched_workers()
    if folder is None or not is_worker() or (workers < 2 and arrival.has_one_node()):
        return
    # A script that starts again later may have loaded a checkpoint, which the first start's weights must not replace.
    if has_begun(folder):
        # A successor gets the job's weights.
        if not (_broadcast_later(model, folder / exchange.FOLDER) or successor.is_successor()):
            launched.role.tell(NOT_BROADCAST)
        return
    name = f"sharded-{next(_numbers)}"
    if arrival.has_one_node():
        adopt_weights_of_main(model, name, None if arrival.is_spare() else exchange.launched_rank(), workers)
    elif not arrival.is_spare():
        check_same_weights(model, folder / exchange.FOLDER / name)


def _broadcast_later(model: nn.Module, folder: Path) -> bool:
    """Let the first of the present ranks pass on its weights, if any other has different ones. Collective.

    Returns False if this process only follows the others, or has not met them yet.
    """
    world = launched.world
    rank = world.rank

    def gather(value: str) -> exchange.Values:
        if (loop := world.loop) is not None:
            return dict(exchange.gather_unrecorded(loop, BROADCAST, lambda: [rank, value]))
        return (world.interim_membership and world.collectives.exchange_outside(BROADCAST, rank, value, None)) or {}

    digests = gather(str(digest_of(model))) if world.is_with_others else {}
    if len({*digests.values()}) > 1:
        if not arrival.has_one_node():
            raise NotElastic("model", type(model).__name__, *DIFFERS)
        source = min(digests)
        path = folder / f"weights-{int(digests[source])}.pt"
        if rank == source and not path.exists():
            folder.mkdir(exist_ok=True)
            save_weights(model, path)
        gather("")  # the file is complete
        load_weights(model, path)
    return bool(digests)


def check_same_weights(model: nn.Module, digest_file: Path) -> None:
    """Raise NotElastic if the worker that has come here first has left the digest of other weights."""
    digest = str(digest_of(model))
    digest_file.parent.mkdir(parents=True, exist_ok=True)
    write_file(digest_file, digest, overwrites=False)
    if digest_file.read_text() != digest:
        raise NotElastic("model", type(model).__name__, *DIFFERS)
