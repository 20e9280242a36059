"""The file with all that a training loop keeps, for `torch.load`; of sharded tensors it has only marks."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from elaswave.base.files import removing_unfinished
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders, remote, saved_values, storage, uploads
from elaswave.state.checkpoint.folders import KEPT_FILE, Outcome
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, RESUME_SETTING, Manifest, read_manifest
from elaswave.state.placeholders import ShardedTensorInfo, replace_placeholders, tensor_infos_in
lazy from elaswave.state.checkpoint.tensors import (  # this import takes a second
    pieces,
    read_into,
    read_table,  # this import takes a second
)
lazy from elaswave.state.zero.schema import MASTER

if TYPE_CHECKING:
    from elaswave.state.checkpoint.tensors import PieceTable


def write(state: Mapping[str, Any], manifest: Manifest, final: Path) -> Outcome:
    """Write a checkpoint of a state that one worker has; it appears complete or not at all.

    Raises a ConfigError if `read` would refuse the state, and an OSError if writing fails or something else has this
    name.
    """
    save_state = saved_values.saver(state)
    manifest = replace(manifest, attempt=folders.unique_name())
    if final.exists() and not ((final / MANIFEST_FILE).is_file() or _is_interrupted_upload(final)):
        raise FileExistsError(f"{final} exists, and is not a checkpoint")
    if storage.renames(final.parent):
        unfinished = folders.unfinished_path(final.parent, manifest.step, manifest.attempt)
        folders.write_new_file(unfinished / KEPT_FILE, save_state)
        folders.write_file(unfinished / MANIFEST_FILE, manifest.to_json())
        folders.publish(unfinished, final)
    else:
        data = uploads.data_folder(final, manifest.attempt)
        folders.write_new_file(data / KEPT_FILE, save_state)
        uploads.publish(data, [KEPT_FILE], manifest.to_json(), bring_up=remote.move)
    return Outcome(step=manifest.step, path=final, num_bytes=(final / KEPT_FILE).stat().st_size)


def _is_interrupted_upload(final: Path) -> bool:
    """Return whether a folder is what an interrupted upload of a checkpoint has left.

    It may be empty: in a store that has folders, a writer may be killed when it has only made the folder.
    """
    if storage.renames(final.parent):
        return False
    names = remote.names_in(final)
    is_empty = not names and final.is_dir()
    return is_empty or any(name == KEPT_FILE or name.startswith(uploads.DATA_PREFIX) for name in names)


def save(path: Path, value: Any) -> None:
    """Save a value as `torch.save` does, to a file that appears complete or not at all."""
    is_local = not folders.is_remote(path)
    if is_local:
        path.parent.mkdir(parents=True, exist_ok=True)
    with removing_unfinished(path) if is_local else nullcontext():
        folders.write_file(path, partial(torch.save, value))


def read(folder: Path, *, fills_marks: bool = True, needs_secrets: bool = True) -> dict[str, Any]:
    """Read the state of a training loop from a checkpoint.

    Raises a ConfigError if it can't be read, is of another kind of training, or names a secret that this process lacks
    and `needs_secrets`. The stored state has only a placeholder (a mark) for each sharded tensor; with `fills_marks`,
    the unsharded tensor is read in its place.
    """
    is_sharded = read_manifest(folder).num_parts > 0
    state = _load(folder, "cpu", partial(saved_values.restored, needs_secrets=needs_secrets))
    if not (is_sharded and fills_marks and tensor_infos_in(state)):
        return state
    first_part_numbers = [*accumulate((leaf.mp_size for leaf in tensor_infos_in(state)), initial=0)]
    return replace_placeholders(state, partial(_read_whole_tensor, folder, read_table(folder), first_part_numbers))


def loop_index_of(folder: Path) -> int:
    """Return which of the script's loops has written a checkpoint; its tensors aren't loaded."""
    read_manifest(folder)  # raises for another format
    return _load(folder, "meta", lambda stored: stored["loop"])


def _load(folder: Path, device: str, convert: Callable[[Any], Any]) -> Any:
    """Load a checkpoint's `KEPT_FILE` onto `device`, and return `convert` of it; any error becomes ConfigError."""
    path = folder / KEPT_FILE
    if not path.is_file():
        why = "was not written by a training loop with job.keep; resume it with the script or config that wrote it"
        raise ConfigError(RESUME_SETTING, str(folder), why)
    try:
        with path.open("rb") as file:
            return convert(torch.load(file, weights_only=True, map_location=device))
    except ConfigError:
        raise
    except Exception as error:  # torch raises whatever its unpickler meets
        raise ConfigError(RESUME_SETTING, str(folder), f"cannot be read: {error}") from error


def _read_whole_tensor(
    folder: Path, table: PieceTable, firsts: Sequence[int], number: int, leaf: ShardedTensorInfo
) -> torch.Tensor:
    """Read a sharded tensor of a checkpoint as one unsharded tensor.

    A tensor is stored in one numbered part for each tensor-parallel worker. `firsts[number]` is the number of
    this tensor's first part.
    """
    parts = []
    for tp_rank in range(leaf.mp_size if leaf.is_divided else 1):
        data = torch.empty(leaf.num_bytes, dtype=torch.uint8)
        name = str(firsts[number] + tp_rank)
        read_into(folder, [*pieces([(name, 0, leaf.num_bytes)], [(0, leaf.num_bytes)], {MASTER: data})], table)
        parts.append(data.view(leaf.dtype).view(leaf.mp_local_shape))
    return torch.cat(parts, leaf.divided_dim or 0) if len(parts) > 1 else parts[0]


def weights_in(folder: Path) -> dict[str, torch.Tensor]:
    """Return the weights and buffers of the modules in a training loop's checkpoint, named as in `state_dict()`.

    With several modules, each name begins with the module's number.
    """
    states_left = iter(read(folder, needs_secrets=False)["kept"])
    shapes = read_manifest(folder).shapes
    module_states = list[Mapping[str, Any]]()
    for number in dict.fromkeys(name.partition(".")[0] for name in shapes):
        wanted = {name.partition(".")[2]: shape for name, shape in shapes.items() if name.startswith(f"{number}.")}
        state = next((state for state in states_left if _has_shapes(state, wanted)), None)
        if state is None:
            why = f"the state of module {number} has other names than its parameters; load {KEPT_FILE} with torch.load"
            raise ConfigError(RESUME_SETTING, str(folder), why)
        module_states.append(state)
    return {
        name if len(module_states) == 1 else f"{number}.{name}": value.clone(memory_format=torch.contiguous_format)
        for number, state in enumerate(module_states)
        for name, value in state.items()
        if isinstance(value, torch.Tensor)
    }


def _has_shapes(state: Any, shapes: Mapping[str, tuple[int, ...]]) -> bool:
    return isinstance(state, Mapping) and all(
        isinstance(state.get(name), torch.Tensor) and tuple(state[name].shape) == tuple(shape)
        for name, shape in shapes.items()
    )
