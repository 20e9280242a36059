"""Compares the training state in two checkpoints bit for bit. torch alone reads them, so no migration is involved."""

import json
import warnings

import torch
from torch.distributed.checkpoint import FileSystemReader, load
from torch.utils._pytree import keystr, tree_flatten_with_path

OF_LOOP = ("step", "seed", "exponents", "kept")
OF_PIPELINE = ("step", "scalars", "place")
MOVED = "['denormals']"  # once an option of each group of parameters, now an entry of the state


def unequal_entries(stored, loaded):
    """Return the names of the stored weights, buffers, optimizer's states and counters that `loaded` has otherwise."""
    old, new = entries_of(next(stored.rglob("elaswave.json")).parent), entries_of(loaded)
    assert any(isinstance(value, tuple) for value in old.values()), f"{stored} has no tensors"
    return [name for name, value in old.items() if (name, value) not in new.items() and not name.endswith(MOVED)]


def entries_of(checkpoint):
    """Return each value of a checkpoint's state by its path; a tensor as its type, shape and bytes."""
    if (checkpoint / "kept.pt").exists():
        values, keys = torch.load(checkpoint / "kept.pt", weights_only=True), OF_LOOP
    else:
        values, keys = json.loads((checkpoint / "elaswave.json").read_text()), OF_PIPELINE
    state = {key: values[key] for key in keys if key in values} | whole_tensors(checkpoint)
    return {keystr(path): bits_of(value) for path, value in tree_flatten_with_path(state)[0]}


def whole_tensors(checkpoint):
    """Return the tensors of which the workers have written parts, however many workers they were."""
    if not (checkpoint / ".metadata").exists():
        return {}
    reader = FileSystemReader(checkpoint)
    described = reader.read_metadata().state_dict_metadata
    tensors = {name: torch.zeros(about.size, dtype=about.properties.dtype) for name, about in described.items()}
    with warnings.catch_warnings(action="ignore"):  # of a missing process group
        load(tensors, storage_reader=reader, no_dist=True)
    return tensors


def bits_of(value):
    if isinstance(value, torch.Tensor):
        return value.dtype, value.shape, value.contiguous().view(-1).view(torch.uint8).numpy().tobytes()
    return repr(value)
