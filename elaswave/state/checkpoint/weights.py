"""Reads the weights and buffers of a checkpoint, or the mean of several, one tensor at a time."""

import math
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import load, save_file

from elaswave.errors import ConfigError
from elaswave.state.checkpoint import folders, kept_file
from elaswave.state.checkpoint.manifests import BUFFERS_FILE, RESUME_SETTING, Manifest, read_manifest
from elaswave.state.checkpoint.recutting import by_parameter, read_whole
from elaswave.state.checkpoint.tensors import PieceTable, buffer_pieces, read_into, read_table
from elaswave.state.zero.schema import MASTER

AVERAGE_OPTION = "--average"
ADAPTER_FACTORS = (".lora_A.", ".lora_embedding_A.")

type Shapes = Mapping[str, tuple[int, ...]]


class Stored(NamedTuple):
    """The tensors of one checkpoint, by their names in a `state_dict()`.

    Attributes:
        parameters: the names of those that are no buffers.
        read: returns a tensor, given its name.
    """

    folder: Path
    manifest: Manifest
    shapes: Shapes
    parameters: frozenset[str]
    read: Callable[[str], torch.Tensor]


class Weights:
    """The mean of the tensors of some checkpoints, or the tensors of one.

    Attributes:
        folder, manifest: of the last checkpoint, which also gives the tensors that have no mean, such as counters.
        checkpoints: all of them, with their manifests.
    """

    def __init__(self, stored: Sequence[Stored]) -> None:
        """Raise ConfigError unless the checkpoints have a mean."""
        self._stored = stored
        self.folder, self.manifest, self.shapes, self.parameters, _ = stored[-1]
        self.checkpoints = {one.folder: one.manifest for one in stored}
        for other in stored[:-1]:
            _check_averageable(other, stored[-1])

    @property
    def title(self) -> str:
        steps = [str(one.manifest.step) for one in self._stored]
        return f"the mean of steps {', '.join(steps)}" if steps[1:] else f"step {steps[0]}"

    @property
    def metadata(self) -> dict[str, str]:
        """The steps and digests of the checkpoints, for the header of a file."""
        manifests = [one.manifest for one in self._stored]
        return {"step": ",".join(str(x.step) for x in manifests), "digest": ",".join(x.digest for x in manifests)}

    def read(self, name: str, dtype: torch.dtype | None = None) -> torch.Tensor:
        """Return a tensor, in `dtype` unless it is a vector among the buffers: a rounded bias chooses other experts."""
        *others, last = self._stored
        tensor = last.read(name)
        if others and (tensor.is_floating_point() or tensor.is_complex()):
            stored_dtype = tensor.dtype
            tensor = tensor.to(torch.promote_types(stored_dtype, torch.float64), copy=True)
            for other in others:
                tensor += other.read(name)
            tensor = tensor.div_(len(self._stored)).to(stored_dtype)
        keeps_dtype = name not in self.parameters and tensor.dim() <= 1
        return tensor if dtype is None or keeps_dtype else converted(name, tensor, dtype)


def converted(name: str, tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    """Return a tensor in a dtype, if it has floating-point values; raise ConfigError if float16 can't hold them."""
    if not tensor.is_floating_point():
        return tensor
    result = tensor.to(dtype)
    if dtype is torch.float16 and result.isinf().count_nonzero() > tensor.isinf().count_nonzero():
        raise ConfigError("--dtype", "float16", f"{name} has values beyond its range; use bfloat16")
    return result


@contextmanager
def open_weights(checkpoints: Sequence[Path]) -> Generator[Weights]:
    """Yield the weights of one checkpoint, or the mean of several; raise ConfigError if they have none."""
    with folders.temporary_folder() as scratch:
        yield Weights(
            [
                _of_loop(folder, scratch / str(number) if checkpoints[1:] else None)
                if (folder / folders.KEPT_FILE).exists()
                else _of_pipeline(folder)
                for number, folder in enumerate(checkpoints)
            ]
        )


def _check_averageable(one: Stored, other: Stored) -> None:
    """Raise ConfigError unless two checkpoints have the same tensors, and these are not the factors of LoRA."""
    for name in sorted(one.shapes.keys() | other.shapes.keys()):
        if any(factor in name for factor in ADAPTER_FACTORS):
            why = "the mean of LoRA's factors is not that of the models; export each for PEFT's add_weighted_adapter"
            raise ConfigError(AVERAGE_OPTION, True, why)
        if one.shapes.get(name) != other.shapes.get(name):
            told = [f"{x.shapes.get(name, 'missing')} in {x.folder}" for x in (one, other)]
            raise ConfigError(AVERAGE_OPTION, True, f"{name} is {' and '.join(told)}; name checkpoints of one model")


def _of_pipeline(folder: Path) -> Stored:
    """Index a pipeline's checkpoint. A script's buffers are among its pieces, and a config's in a file of their own."""
    manifest = read_manifest(folder)
    table = read_table(folder)
    parts = by_parameter(manifest.shapes)
    in_file = _buffers_in_file(folder)

    def read(name: str) -> torch.Tensor:
        if name in parts:
            return read_whole(partial(read_into, folder, table=table), parts[name], MASTER)[name]
        return in_file[name] if name in in_file else read_buffer(folder, table, name, manifest.buffers[name])

    shapes = {**manifest.buffers, **_shapes_of(in_file), **manifest.whole_shapes}
    return Stored(folder, manifest, shapes, frozenset(parts), read)


def read_buffer(folder: Path, table: PieceTable, name: str, shape: Sequence[int]) -> torch.Tensor:
    """Return a buffer from among a checkpoint's pieces, which are flat, in its stored dtype."""
    dtype, *_ = table["tensors"].get(f"buffer.{name}", ("torch.float32",))
    buffer = torch.empty(tuple(shape), dtype=getattr(torch, dtype.removeprefix("torch.")))
    read_into(folder, buffer_pieces({name: buffer}) if math.prod(shape) else [], table)
    return buffer


def _buffers_in_file(folder: Path) -> dict[str, torch.Tensor]:
    file = folder / BUFFERS_FILE
    try:
        return load(file.read_bytes()) if file.is_file() else {}
    except SafetensorError as error:
        why = f"is damaged: {file.name} cannot be read ({error}); name an older checkpoint"
        raise ConfigError(RESUME_SETTING, str(folder), why) from error


def _of_loop(folder: Path, spill: Path | None) -> Stored:
    """Read the weights of a training loop, which are one pickle; with `spill`, they wait in that file."""
    manifest = read_manifest(folder)
    tensors = kept_file.weights_in(folder)
    shapes = _shapes_of(tensors)
    is_one_module = len({name.partition(".")[0] for name in manifest.shapes}) == 1
    parameters = frozenset(name.partition(".")[2] if is_one_module else name for name in manifest.shapes)
    if spill is None:
        return Stored(folder, manifest, shapes, parameters, tensors.__getitem__)
    save_file(tensors, spill)
    return Stored(folder, manifest, shapes, parameters, partial(_read_spilled, spill))


def _read_spilled(file: Path, name: str) -> torch.Tensor:
    with safe_open(file, "pt") as opened:
        return opened.get_tensor(name).clone()  # a view would keep the whole file mapped


def _shapes_of(tensors: Mapping[str, torch.Tensor]) -> Shapes:
    return {name: tuple(tensor.shape) for name, tensor in tensors.items()}
