"""Broadcasts rank 0's weights before the first training: for an early evaluation, or a model that is to be sharded.

The workers aren't connected yet, and the main worker may evaluate alone. So it writes the tensors that differ between
ranks to the run folder, and waits for nobody longer than it would take to write all. Later workers find the same file.
"""

import json
import time
from collections.abc import Mapping, Sequence
from pathlib import Path

import torch

from elaswave.base.clock import Deadline
from elaswave.base.files import write_file
from elaswave.integrations.interface import exchange
from elaswave.launch.worker import arrival
from elaswave.run.run_folder import has_begun
from elaswave.state.checkpoint import kept_file
from elaswave.state.numerics.digests import digest_of_all

WRITTEN_BYTES_PER_S = 1e8
WEIGHTS_FILE = "weights.pt"


def adopt_weights_of_main(module: torch.nn.Module, number: int | str, rank: int | None, ranks: int) -> None:
    """Give a module rank 0's parameters and buffers, through a file in the run folder.

    `number` is the module's index among those that the script has prepared, or another name that all workers give it.
    `rank` is None in a standby, which only reads.
    """
    run_folder = arrival.first_folder()
    assert run_folder is not None
    folder = run_folder / exchange.FOLDER / f"model-{number}"
    path = folder / WEIGHTS_FILE
    tensors = _tensors_of(module)
    if rank is not None and not has_begun(run_folder):
        folder.mkdir(parents=True, exist_ok=True)
        write_file(folder / str(rank), json.dumps({name: _digest_of(tensor) for name, tensor in tensors.items()}))
        if rank == 0 and not path.exists():
            save_weights(module, path, _differing(tensors, [folder / str(other) for other in range(ranks)]))
    exchange.await_files(run_folder, [path], "the broadcast of rank 0's weights")
    if path.exists():
        load_weights(module, path)


def save_weights(module: torch.nn.Module, path: Path, names: Sequence[str] | None = None) -> None:
    """Write a module's parameters and buffers for `load_weights`: all, or those with these names."""
    tensors = _tensors_of(module)
    kept_file.save(path, {name: tensors[name].to("cpu", copy=True) for name in (tensors if names is None else names)})


def load_weights(module: torch.nn.Module, path: Path) -> None:
    """Give a module the tensors that `save_weights` has written."""
    tensors = _tensors_of(module)
    for name, weight in torch.load(path, mmap=True, weights_only=True).items():
        local_tensor = tensors.get(name)
        if local_tensor is not None and _digest_of(local_tensor) != _digest_of(
            weight
        ):  # a write would copy the pages of a mapped file
            local_tensor.copy_(weight)


def digest_of(module: torch.nn.Module) -> int:
    """Return a checksum of a module's parameters and buffers, by which workers compare their weights."""
    return sum(map(_digest_of, _tensors_of(module).values()))


def _tensors_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    """Return a module's parameters and buffers by name, without lazy, sparse and meta tensors."""
    named = (*module.named_parameters(), *module.named_buffers())
    made = {name: tensor.detach() for name, tensor in named if not torch.nn.parameter.is_lazy(tensor)}
    return {name: tensor for name, tensor in made.items() if tensor.layout is torch.strided and not tensor.is_meta}


def _digest_of(tensor: torch.Tensor) -> int:
    return digest_of_all({"": torch.view_as_real(tensor) if tensor.is_complex() else tensor})


def _differing(tensors: Mapping[str, torch.Tensor], digest_files: Sequence[Path]) -> list[str]:
    """Return the names of the tensors whose digests differ between the ranks; all names if a rank is late."""
    deadline = Deadline(sum(tensor.nbytes for tensor in tensors.values()) / WRITTEN_BYTES_PER_S)
    while not all(path.exists() for path in digest_files):
        if deadline.passed():
            return [*tensors]
        time.sleep(arrival.POLL_S)
    digests_by_rank = [json.loads(path.read_text()) for path in digest_files]
    return [name for name in tensors if len({digests.get(name) for digests in digests_by_rank}) > 1]
