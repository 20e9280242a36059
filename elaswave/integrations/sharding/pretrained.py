"""Keeps the weights of transformers' models in files until they are sharded, so that no process holds a whole model.

`from_pretrained` maps safetensors files, which takes no memory. But a weight that it converts (to another dtype, by
fusing experts, by quantizing) is a new tensor. Here each of these moves to a file as soon as it is complete, one for
all processes of a node. So does a weight that the script casts later. The model remains an ordinary one on the CPU,
bitwise identical to a plain load.
"""

import hashlib
import os
import sys
from collections.abc import Callable
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any, cast

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from elaswave.base.files import write_file
from elaswave.base.formatting import size
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.errors import ConfigError
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.interface.single_gpu import SPREADING_MAPS, on_own_gpu
from elaswave.integrations.internals import PEFT_INTERNALS, PRETRAINED_INTERNALS
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.sharding.variables import read_variables
from elaswave.integrations.unedited.frameworks import MODELS
from elaswave.launch import write_sandbox
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.launch.worker.import_hooks import AfterImport
from elaswave.run.run_folder import current_run_folder
from elaswave.script.assigned import assigned
from elaswave.state.mapped_tensors import bytes_of, mapped_like, moved_to_file, regions_of, spill, write_bytes
lazy from elaswave.integrations.sharding.tensor_parallel import serve_meshes

CONVERTED_WEIGHTS = Patch(
    name="converted-weights",
    replaces=(
        "transformers.core_model_loading:WeightRenaming.convert",
        "transformers.core_model_loading:WeightConverter.convert",
        "transformers.modeling_utils:PreTrainedModel.from_pretrained",
        "torch.nn:Parameter.data",
    ),
    reason=(
        "Every process would hold all weights that `from_pretrained` casts, fuses, quantizes or puts on a GPU, or "
        "that the script casts before they are sharded; and the main worker all that `save_pretrained` splits."
    ),
    tested="transformers",
    switch="Only in a script that asks for FSDP or ZeRO; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)

CONVERSIONS = "transformers.core_model_loading"
TENSOR_DATA = vars(torch._C.TensorBase)["data"]


@dataclass(slots=True)
class _Phase:
    """What the script is doing with its models, which decides where their weights go."""

    awaited: Sharding | None = None  # the sharding that the script has asked for, until a model is sharded
    is_saving: bool = False


_phase = _Phase()


def keep_weights_in_files(sharding: Sharding) -> None:
    """Keep the weights of models that are loaded from here on in files, until a model is sharded.

    Call this as soon as a script asks for sharding.
    """
    watch_loading()
    if sharding.is_tensor_parallel:  # each worker reads only its part
        return
    if MODELS in sys.modules:  # before every process loads a whole model
        CONVERTED_WEIGHTS.check()
    _phase.awaited = sharding
    os.environ.setdefault("HF_DEACTIVATE_ASYNC_LOAD", "1")  # its threads would convert all weights in advance
    _watch_conversions()


def end_loading() -> None:
    """Stop moving cast weights to files, as a model is being sharded: they go where the script puts them."""
    _phase.awaited = None
    if "data" in vars(nn.Parameter):
        del cast(Any, nn.Parameter).data


@cache
def watch_loading() -> None:
    """Wrap `from_pretrained` as soon as transformers' models are imported.

    A script may load its model before it makes a framework's objects, when only variables ask for sharding.
    """
    AfterImport([MODELS], _replace_loading).begin()


@cache
def _watch_conversions() -> None:
    AfterImport([CONVERSIONS], _replace_conversions).begin()


def spilling_conversions() -> AbstractContextManager[None]:
    """In this context, move the weights that `save_pretrained` converts to their stored form into temporary files."""
    return assigned(_phase, is_saving=True)


def _replace_loading(name: str) -> None:
    """Wrap `from_pretrained`, so that it prepares the sharding or tensor parallelism that is asked for.

    Most scripts that import a model never shard it, so a release that doesn't fit raises no error here.
    """
    if CONVERTED_WEIGHTS.problem():
        return
    CONVERTED_WEIGHTS.check()
    kind = sys.modules[name].PreTrainedModel
    load = kind.from_pretrained.__func__

    @wraps(load)
    def from_pretrained(*arguments: Any, **options: Any) -> Any:
        with suppress(ConfigError):  # the framework's integration reports it
            if (sharding := read_variables(os.environ)) is not None:
                keep_weights_in_files(sharding)
        if any(options.get(name) is not None for name in ("distributed_config", "tp_plan", "tp_size")):
            _serve_tensor_parallelism()
        elif _phase.awaited is not None:
            cast(Any, nn.Parameter).data = property(TENSOR_DATA.__get__, _set_data)
            is_on_cpu = {*map(str, tree_leaves(options.get("device_map")))} == {"cpu"}  # else bitsandbytes takes a GPU
            if (_phase.awaited.efficient_loading and not is_on_cpu) or options.get("device_map") in SPREADING_MAPS:
                options.pop("device_map", None)  # frameworks name a GPU, as they see neither FSDP nor ZeRO-3
        if options.get("device_map") is not None:
            options["device_map"] = on_own_gpu(options["device_map"])
        return load(*arguments, **options)

    kind.from_pretrained = classmethod(from_pretrained)


def _serve_tensor_parallelism() -> None:
    """Make transformers take its tensor-parallel mesh from the job, if the script has used an elastic framework.

    Only such a script has imported what that needs.
    """
    if hidden_variables:
        serve_meshes()


def _set_data(parameter: nn.Parameter, value: torch.Tensor) -> None:
    """Set a parameter's `data`; the cast of a weight that is mapped from a file goes to a file, too.

    `Module.to` also casts by this assignment.
    """
    is_cast = isinstance(value, torch.Tensor) and value.dtype != parameter.dtype
    stays_in_file = is_cast and regions_of([parameter]) != [None]
    TENSOR_DATA.__set__(parameter, moved_to_file(value, _store_for_node) if stays_in_file else value)


def _replace_conversions(name: str) -> None:
    """Patch the weight converters in transformers' module `name`, once it is imported, to move results to files."""
    if CONVERTED_WEIGHTS.problem():
        return
    for kind in (sys.modules[name].WeightRenaming, sys.modules[name].WeightConverter):
        kind.convert = _storing_results(kind.convert)


def _storing_results(convert: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap transformers' `convert`, so that each weight that it makes while loading or saving is moved to a file.

    A process then doesn't hold all converted weights in its memory.
    """

    @wraps(convert)
    def convert_and_store(*arguments: Any, **options: Any) -> Any:
        results = convert(*arguments, **options)
        is_loading = options.get("loading_info") is not None
        for result in tree_leaves(results) if is_loading or _phase.is_saving else ():
            if isinstance(result, torch.Tensor):  # a quantized parameter keeps its class and attributes
                result.data = moved_to_file(result.data, _store_for_node) if is_loading else spill(result.data)
        return results

    return convert_and_store


def _store_for_node(weight: torch.Tensor) -> torch.Tensor:
    """Write a weight to a file, and return a tensor that is mapped from that file.

    The file is named by its content, so that the processes of a node share it.
    """
    with write_sandbox.outside_of_sandbox():
        path = _folder_of_node() / hashlib.sha256(bytes_of(weight).numpy().data).hexdigest()
        if not path.exists():
            write_file(path, partial(write_bytes, weight), overwrites=False)
        return mapped_like(weight, path)


@cache
def _folder_of_node() -> Path:
    """Return the folder for converted weights that this job's processes on a node share."""
    job = hashlib.sha256(os.fsencode(current_run_folder() or "")).hexdigest()[:12]
    return write_sandbox.shared_folder(f"weights-{job}")


def check_model_releases(model: nn.Module) -> None:
    """Check the libraries that a model is made with, before it is sharded."""
    kinds = {type(module) for module in model.modules()}
    packages = {base.__module__.partition(".")[0] for kind in kinds for base in kind.__mro__}
    for internals in (PRETRAINED_INTERNALS, CONVERTED_WEIGHTS, PEFT_INTERNALS):
        if internals.package in packages:
            check_releases(internals)


def warn_if_held_whole(model: nn.Module) -> None:
    """Warn if most of a model's weights are in this process's memory, and not mapped from files.

    Call this before a model is sharded whose script has asked that no process holds it.
    """
    parameters = [parameter for parameter in model.parameters() if not parameter.is_meta]
    regions = zip(parameters, regions_of(parameters), strict=True)
    held_bytes = sum(parameter.nbytes for parameter, region in regions if region is None)
    if 2 * held_bytes > sum(parameter.nbytes for parameter in parameters):
        log.warning(
            f"each process holds {size(held_bytes)} of {type(model).__name__} until it is sharded, as these weights "
            "are not mapped from files: load it by from_pretrained after sharding is configured, and don't copy or "
            "move it"
        )
