"""Starts a sharded model from rank 0's weights, where its framework would broadcast them.

A script may seed each rank differently, or load its weights only on rank 0.

Each worker reads its whole model once to compare it, and the tensors that differ go through a file that stays in the
run folder. On several nodes, workers that share a run folder only compare their models, and refuse different ones.
A process that starts later reads the same file. After a restart without a checkpoint, the script may have loaded one of
its own instead; the workers then compare their models, too.
"""

import itertools
import json
from contextlib import suppress
from pathlib import Path

from torch import nn

from elaswave.base.files import write_file
from elaswave.core.identity import digest_of as digest_of_value
from elaswave.errors import NotElastic
from elaswave.integrations.interface import exchange, launched
from elaswave.integrations.interface.evaluation.early_weights import (
    WEIGHTS_FILE,
    adopt_weights_of_main,
    digest_of,
    load_weights,
    save_weights,
)
from elaswave.launch.worker import arrival
from elaswave.launch.worker.exit_report import is_worker
from elaswave.run.run_folder import GOING_BACK_FILE, has_begun

DIFFERS = (
    "has other weights on another rank, and those of rank 0 aren't broadcast on several nodes, or in a restart",
    "set one seed before the model is built, and load its weights on all ranks",
)
BROADCAST = "broadcast of the initial weights"

_numbers = itertools.count()


def start_from_rank_0(model: nn.Module) -> None:
    """Give a model that is about to be sharded the weights of rank 0; raise NotElastic if that can't be done."""
    folder = arrival.first_folder()
    workers = arrival.launched_workers()
    if folder is None or not is_worker() or (workers < 2 and arrival.has_one_node()):
        return
    name = f"sharded-{next(_numbers)}"
    if has_begun(folder):
        of_model = folder / exchange.FOLDER / f"model-{name}"
        if not _broadcast_later(model, of_model / WEIGHTS_FILE):
            repeat_broadcast(model, of_model, "" if arrival.is_spare() else _restart_from_scratch(folder))
    elif arrival.has_one_node():
        adopt_weights_of_main(model, name, None if arrival.is_spare() else exchange.launched_rank(), workers)
    elif not arrival.is_spare():
        check_same_weights(model, folder / exchange.FOLDER / name)


def _restart_from_scratch(run_folder: Path) -> str:
    """Return a name for the present restart of all workers, if that has no checkpoint; otherwise an empty string."""
    with suppress(FileNotFoundError):
        request = json.loads((run_folder / GOING_BACK_FILE).read_text())
        return "" if request["checkpoint"] else f"restart-{digest_of_value(request['old_workers'])}"
    return ""


def repeat_broadcast(model: nn.Module, folder: Path, restart: str) -> None:
    """Give a late process's model the weights that rank 0 has passed on through `folder`.

    In a `restart` without a checkpoint, they replace only a model that a rank had at the first start. Raises NotElastic
    if the workers' models then differ.
    """
    first_digests = (sum(json.loads(path.read_text()).values()) for path in folder.glob("*") if path.name.isdigit())
    if (folder / WEIGHTS_FILE).exists() and (not restart or digest_of(model) in first_digests):
        load_weights(model, folder / WEIGHTS_FILE)
    if restart:
        check_same_weights(model, folder / restart)


def _broadcast_later(model: nn.Module, path: Path) -> bool:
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
        if rank == min(digests):
            path.parent.mkdir(parents=True, exist_ok=True)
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
