"""Saves and loads a sharded model and its optimizers in a framework's checkpoint, each worker its own shard."""

from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from elaswave.core.checkpoints import writers_of
from elaswave.engines.sharded.checkpoints import ShardSaver, checkpoint_part, read_flat_shard
from elaswave.engines.sharded.fsdp.meshes import grid_of
from elaswave.engines.sharded.fsdp.units import units_of
from elaswave.engines.sharded.gathered_parameters import as_shards
from elaswave.engines.sharded.master_weights import showing_masters
from elaswave.engines.sharded.snapshots.flat_shards import packed
from elaswave.engines.sharded.snapshots.frozen_weights import full_digest
from elaswave.engines.sharded.snapshots.resharding import layout
from elaswave.engines.sharded.snapshots.split_state import split_state, with_shard
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import kept_file
from elaswave.state.checkpoint.archives import check_file, reading
from elaswave.state.checkpoint.damage import refuse_damaged
from elaswave.state.checkpoint.folders import KEPT_FILE, Outcome
from elaswave.state.checkpoint.manifests import read_manifest
from elaswave.state.checkpoint.tensors import write
from elaswave.state.placeholders import tensor_infos_in
from elaswave.state.zero.schema import MASTER

if TYPE_CHECKING:
    from elaswave.engines.sharded.engine import ShardedEngine

FrozenDigests = dict[nn.Parameter, tuple[str, int]]  # names and digests of the parameters that a checkpoint lacks
NO_MODELS: Mapping[str, nn.Module] = {}


def save_shards(
    engine: ShardedEngine,
    folder: Path,
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    other_models: Mapping[str, nn.Module] = NO_MODELS,
    *,
    in_background: bool = True,
    on_complete: Callable[[], None] = lambda: None,
) -> None:
    """Write a checkpoint of a model and its optimizers, without the frozen weights that are in their own files.

    Collective; it does nothing in a replay, or in a step that will be repeated. The worker that completes the
    checkpoint calls `on_complete`. If a worker fails while it writes in the background, the checkpoint is never
    complete, and `Checkpoints.of_script` names the step to save in its place.

    Args:
        other_models: further registered models by name, such as a reference that follows the trained one.
    """
    saver = cast(ShardSaver, engine.loop.saver)
    checkpoints = engine.member.checkpoints

    def finish(_: Outcome, writing_s: float) -> None:
        checkpoints.stop_estimate.note_checkpoint(writing_s)
        on_complete()

    def save() -> None:
        step = engine.member.step + engine.loop.status.is_in_step  # within a step, that step's number
        checkpoints.of_script.note_saving(step)
        checkpoints.of_script.due_step = None
        if saver.has_part:
            engine.unsharded_weights.adopt_changes()
            with as_shards(), showing_masters(engine.registered.modules):
                write_part = _copy_shard_to_host(engine, folder, step, model, optimizers, other_models)
            saver.start_script_checkpoint(step, write_part, finish)
        if not in_background:
            finish_saves(engine)

    saver.wait()
    engine.unsharded_tensors.write_checkpoint(save)


def finish_saves(engine: ShardedEngine) -> None:
    """Wait until the checkpoints that `save_shards` has begun are complete or have failed. Collective."""
    saver = cast(ShardSaver, engine.loop.saver)
    saver.wait()
    engine.collectives.check_all_do("waits for the shards of a checkpoint")
    engine.collectives.communicate(saver.wait_for_script_checkpoints)


def _copy_shard_to_host(
    engine: ShardedEngine,
    folder: Path,
    step: int,
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    other_models: Mapping[str, nn.Module],
) -> Callable[[], Outcome]:
    """Copy this worker's shard of a model and its optimizers to the host; return a function that writes it to disk."""
    member = engine.member
    engine.registered.reshard()
    digests = engine.shards.frozen_digests()
    parameters = dict(model.named_parameters(remove_duplicate=False))
    frozen = {name: digests[parameter] for name, parameter in parameters.items() if parameter in digests}
    weights = _state_without(model, digests)
    other_states = {name: _state_without(other, digests) for name, other in other_models.items()}
    state_dicts = [weights, *(optimizer.state_dict() for optimizer in optimizers)]
    state = split_state({"kept": state_dicts, "frozen": frozen, "others": other_states}, engine.grid.degrees)
    # A manifest's names begin with the index of the registered object, and the model is the first.
    shapes = {f"0.{name}": tuple(parameter.shape) for name, parameter in parameters.items() if name in weights}
    manifest = member.checkpoints.manifest(member, step, 0, shapes)
    own_shard_id = engine.grid.shard_id_of(engine.registered.rank)
    writers = writers_of(member, engine.shards.committed().layout_epoch)
    part = checkpoint_part(state.common_state, state.tensor_infos, engine.grid, own_shard_id, writers, manifest)
    return partial(write, part, {MASTER: packed(state.tensors)}, folder)


def _state_without(model: nn.Module, excluded: Container[nn.Parameter]) -> dict[str, Any]:
    """Return a model's state dict without the `excluded` parameters."""
    weights = model.state_dict()
    for name, parameter in model.named_parameters(remove_duplicate=False):
        if parameter in excluded:
            weights.pop(name, None)
    return weights


def load_shards(
    engine: ShardedEngine,
    folder: Path,
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    other_models: Mapping[str, nn.Module] = NO_MODELS,
) -> Callable[[], None]:
    """Load what any number of workers wrote by `save_shards`; each reads its own shard, and sends nothing.

    Call the result when the loop has begun: it checks that the frozen weights are those of the checkpoint's training.
    """
    units = units_of([model])
    with reading(folder / KEPT_FILE):
        check_file(folder / KEPT_FILE)
    stored = kept_file.read(folder, fills_marks=False)
    grid = grid_of(units)
    tensor_infos = tensor_infos_in(stored)
    shard = read_flat_shard(folder, layout(tensor_infos, grid), grid.shard_id_of(dist.get_rank()), verifies=True)
    state = with_shard(stored, tensor_infos, shard, units, grid, dist.get_rank())
    with showing_masters([model, *other_models.values()], are_written=True):
        frozen = _load(folder, state, model, optimizers, other_models)
    step = read_manifest(folder).step

    def check_frozen() -> None:
        if engine.loop.workers.has_state and engine.member.step == step:  # a later worker is checked when it joins
            _check_frozen(folder, frozen, engine.shards.frozen_digests().get)

    return check_frozen


def load_unsharded(
    folder: Path, model: nn.Module, optimizers: Sequence[Optimizer], other_models: Mapping[str, nn.Module] = NO_MODELS
) -> None:
    """Load what `save_shards` wrote into a model that isn't sharded."""
    refuse_damaged(folder)
    _check_frozen(folder, _load(folder, kept_file.read(folder), model, optimizers, other_models), full_digest)


def _check_frozen(folder: Path, frozen: FrozenDigests, digest_of: Callable[[nn.Parameter], int | None]) -> None:
    """Raise ConfigError if a frozen weight, which a checkpoint lacks, is not the one that it was trained with."""
    for parameter, (name, digest) in frozen.items():
        if digest_of(parameter) != digest:
            why = f"was trained with another frozen {name}; load the model from the same files, with the same dtype"
            raise ConfigError("checkpoint", str(folder), why)


def _load(
    folder: Path,
    state: Mapping[str, Any],
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    other_models: Mapping[str, nn.Module],
) -> FrozenDigests:
    """Load a state into the models and optimizers, and return the digests of the frozen parameters that it lacks."""
    weights, *optimizer_states = state["kept"]
    frozen = state["frozen"]
    if differing := sorted({*weights, *frozen} ^ model.state_dict().keys()):
        raise ConfigError("checkpoint", str(folder), f"is of another model: only one of them has {differing[0]}")
    model.load_state_dict(weights, strict=False)
    for name in other_models.keys() & state.get("others", {}).keys():
        other_models[name].load_state_dict(state["others"][name], strict=False)
    for optimizer, optimizer_state in zip(optimizers, optimizer_states, strict=False):
        optimizer.load_state_dict(optimizer_state)
    parameters = model.named_parameters(remove_duplicate=False)
    return {parameter: (name, frozen[name]) for name, parameter in parameters if name in frozen}
