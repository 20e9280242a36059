"""Checkpoints of an elastic engine: written in DeepSpeed's universal format, read from that or its native format."""

import json
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch

from elaswave.base.clock import SYSTEM
from elaswave.base.device_copies import fetch
from elaswave.base.ranges import Range, count
from elaswave.base.tensor_blocks import TensorBlock
from elaswave.communicator.group import Group
from elaswave.communicator.reports import gather_json, gather_rows
from elaswave.config import Config
from elaswave.core.checkpoint_writer import describe_failure
from elaswave.core.checkpoints import Format, agree_on_origin, checked_folder, find_undamaged
from elaswave.core.member import Member
from elaswave.errors import ConfigError
from elaswave.integrations.deepspeed.state import (
    COUNTERS,
    LayoutSnapshots,
    copy_into_engine,
    layout_from,
    parameters_of,
    scalar_state,
    set_scalars,
)
from elaswave.state.checkpoint import export, folders, storage
from elaswave.state.checkpoint.export import MODEL_FILE
from elaswave.state.checkpoint.folders import Outcome, is_whole_archive
from elaswave.state.checkpoint.manifests import RESUME_SETTING, changed_code
from elaswave.state.checkpoint.tensors import pieces
from elaswave.state.checkpoint.verified_reads import load_leniently, without_unread
from elaswave.state.zero.interleaved_layout import Layout, route
from elaswave.state.zero.remap import Part, Remap
from elaswave.state.zero.schema import MASTER

Parameters = Sequence[tuple[str, tuple[int, ...], int]]  # as in `state.parameters_of`


CODE_FILE = "elaswave-code.json"  # in a checkpoint; see `Manifest.code`


def _code_of(checkpoint: Path) -> Mapping[str, str]:
    """Return the digests of the code that has written a checkpoint; none if it doesn't tell them."""
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((checkpoint / CODE_FILE).read_bytes()))
    return {}


def _prune(written: Path, keep: int) -> None:
    """Delete old checkpoints, except for milestones and those that other code has written."""
    code = _code_of(written)
    export.prune(
        written, keep, lambda old: not ((old / folders.MILESTONE_FILE).exists() or changed_code(_code_of(old), code))
    )


UNIVERSAL = Format(newest=lambda folder, _run: export.newest(folder), prune=_prune, code=_code_of)


def check_folder(config: Config, run_folder: Path | None) -> None:
    """Raise ConfigError if checkpoints need a folder and have none, or if it is remote and not a path."""
    folder = checked_folder(config, run_folder)
    if folder is not None and folders.is_remote(folder):
        why = "a DeepSpeed job writes to paths only; name a folder that all hosts share"
        raise ConfigError("checkpoint.folder", config.checkpoint.folder, why)


def find_origin(member: Member, engine: Any) -> str | None:
    """Return the checkpoint that the job starts from, if any. Collective: all workers get the same one."""
    member.folder_trial.run(member.world(), writes=True)
    wanted = member.restart.checkpoint or member.config.checkpoint.resume
    config = member.config
    run_folder = member.run_folder
    if wanted != folders.AUTO:
        if not member.restart.checkpoint:
            member.checkpoints.begin_from(export.newest(wanted) if wanted else None)
        return wanted or None
    shapes = {name: shape for name, shape, _ in parameters_of(engine.optimizer)}
    if config.checkpoint.folder:
        origin = find_undamaged(member.world(), partial(export.newest, config.checkpoint.folder))
        if origin is not None and _shapes_in(origin) != shapes:
            why = "holds checkpoints of another model; name another folder for this run"
            raise ConfigError("checkpoint.folder", config.checkpoint.folder, why)
    elif run_folder is None:
        raise ConfigError(RESUME_SETTING, wanted, "this job has no run folder; name the place in checkpoint.folder")
    else:
        origin = find_undamaged(member.world(), partial(_newest_of_earlier_runs, run_folder, shapes))
    member.checkpoints.begin_from(origin)
    origin = agree_on_origin(member, origin)
    return None if origin is None else str(origin)


def _newest_of_earlier_runs(
    run_folder: Path, shapes: Mapping[str, tuple[int, ...]], damage: folders.DamageCheck
) -> Path | None:
    """Return the checkpoint to resume from automatically: the newest of an earlier run with this name and model.

    `shapes` identifies the model by its parameters.
    """
    newest = (export.newest(run, damage) for run in folders.runs_before(run_folder, same_name=True))
    return next((folder for folder in newest if folder is not None and _shapes_in(folder) == shapes), None)


def _shapes_in(folder: Path) -> dict[str, tuple[int, ...]]:
    """Return the shape of each parameter in a universal checkpoint, by name."""
    groups = export.model_states(folder)["param_shapes"]
    return {name: tuple(shape) for group in groups for name, shape in group.items()}


def save(member: Member, engine: Any, snapshots: LayoutSnapshots) -> None:
    """Write the state after the committed step; every worker calls it.

    The format has whole parameters in its files, so the workers exchange their shards first, and wait for each other.
    If one is lost, the unfinished checkpoint is ignored, and the next step is saved.
    """
    started_s = SYSTEM.monotonic()
    group = member.world()
    step = member.step
    parameters = parameters_of(engine.optimizer)
    checkpoints = member.checkpoints
    num_writers = 1 if checkpoints.is_elsewhere else group.size  # the nodes may not share that place
    by_parameter = _layout_by_parameter(snapshots.layout, parameters, group.size, num_writers)
    ranges = by_parameter.ranges(group.rank)
    block = TensorBlock(snapshots.own_shard.kinds, count(ranges))
    plan = route(snapshots.layout, by_parameter, [(worker,) for worker in group.members], group.members)
    target = Part(ranges=ranges, tensors=block.tensors)
    Remap(group, plan, {snapshots.rank: snapshots.part(snapshots.rank, step)}, target).start().finish()
    parent = checkpoints.path_of(step).parent
    # Rank 0 chooses the temporary folder's name for all.
    unfinished = parent / gather_json(group, group.rank == 0 and export.unfinished_path(parent, step).name)[0]
    sizes = None
    try:
        sizes = checkpoints.watch(partial(_write_parameters, unfinished, parameters, ranges, block, step))
    except Exception as error:  # training continues, whatever torch's writer raises
        checkpoints.note_problem(step, describe_failure(error))
    written = gather_json(group, sizes)
    if group.rank == 0 and None not in written:
        common = _common_state(member, engine, snapshots.scalars[step])

        def complete(_: Path) -> Outcome:
            storage.await_files(unfinished, {name: size for rank_sizes in written for name, size in rank_sizes.items()})
            return _write_common_state(member, unfinished, common)

        checkpoints.write(step, complete, SYSTEM.monotonic() - started_s)


def save_before_failing(member: Member, engine: Any, snapshots: LayoutSnapshots) -> None:
    """Leave this worker's shard of the last step in a file before it ends with an error.

    Failing workers can't exchange their shards, so the one that finds all files makes the checkpoint of them. If
    workers have died, the others leave their snapshots, too.
    """
    checkpoints = member.checkpoints
    step = member.step
    layout = snapshots.layout
    parent = checkpoints.path_of(step).parent
    folder = parent / f".step-{step:08d}.{snapshots.digests[step]:x}-{layout.num_shards}.universal"
    common = _common_state(member, engine, snapshots.scalars[step])
    has_lost_worker = not {*member.client.newest_view.worker_ids()}.issuperset(snapshots.owners)
    for_others = [offer.shard for offer in snapshots.offers() if has_lost_worker and offer.version == step]
    files = [folder / f"shard-{rank}.pt" for rank in range(layout.num_shards)]

    def write(_: Path) -> Outcome:
        folder.mkdir(parents=True, exist_ok=True)
        for rank in dict.fromkeys([snapshots.rank, *for_others]):
            if not files[rank].exists():
                tensors = {kind: tensor.clone() for kind, tensor in snapshots.part(rank, step).tensors.items()}
                folders.write_file(files[rank], partial(torch.save, tensors))
        if not all(map(Path.exists, files)):
            return Outcome(step=step)
        try:
            (folder / "taken").mkdir()
        except FileExistsError:
            return Outcome(step=step)
        shards = [torch.load(file, mmap=True, weights_only=True) for file in files]
        unfinished = export.unfinished_path(parent, step)
        for name, shape, start in parameters_of(engine.optimizer):
            whole = _elements_of(shards, layout, start, start + math.prod(shape))
            export.write_parameter(unfinished, name, shape, whole, step)
        return _write_common_state(member, unfinished, common)

    checkpoints.write(step, write)


def _elements_of(
    shards: Sequence[Mapping[str, torch.Tensor]], layout: Layout, start: int, stop: int
) -> dict[str, torch.Tensor]:
    """Return a range of the whole state by kind, from the shards of all ranks."""
    whole = {kind: tensor.new_empty(stop - start) for kind, tensor in shards[0].items()}
    for rank, shard in enumerate(shards):
        for kind, tensor in shard.items():
            for piece in pieces([("", start, stop)], layout.ranges(rank), {kind: tensor}):
                whole[kind].narrow(0, piece.offset, piece.tensor.numel()).copy_(piece.tensor)
    return whole


def _common_state(member: Member, engine: Any, scalars: Mapping[str, Any]) -> export.CommonState:
    """Return the state that is not kept per parameter, on the host."""
    parameters = parameters_of(engine.optimizer)
    return export.CommonState(
        step=member.step,
        samples=scalars["counters"][COUNTERS.index("global_samples")],
        shapes={name: shape for name, shape, _ in parameters},
        module=fetch(engine.module.state_dict()),
        groups=[group["settings"] for group in scalars["groups"]],
        scheduler=scalars["scheduler"],
        clip_norm=engine.optimizer.clip_grad,
    )


def _write_common_state(member: Member, unfinished: Path, common: export.CommonState) -> Outcome:
    """Write state that is not kept per parameter; this completes the checkpoint."""
    step = common.step
    folders.write_file(unfinished / CODE_FILE, json.dumps(member.checkpoints.code))
    if member.checkpoints.is_milestone(step):
        folders.write_file(unfinished / folders.MILESTONE_FILE, "")
    folder = export.finish(unfinished, common)
    return Outcome(step=step, path=folder, num_bytes=sum(file.stat().st_size for file in folder.rglob("*.pt")))


def _write_parameters(
    folder: Path, parameters: Parameters, ranges: Sequence[Range], source: TensorBlock, step: int
) -> dict[str, int]:
    """Write this worker's parameters into a universal checkpoint, and return the size of each file by its name.

    They are the parameters that begin in one of the `ranges`; `source` has all their elements, one after another.
    """
    first = 0
    sizes = {}
    for name, shape, start in parameters:
        if any(low <= start < high for low, high in ranges):
            stop = first + math.prod(shape)
            tensors = {kind: tensor[first:stop] for kind, tensor in source.tensors.items()}
            sizes |= export.write_parameter(folder, name, shape, tensors, step)
            first = stop
    return sizes


def resume(path: str, engine: Any, layout: Layout, group: Group) -> tuple[Path, int]:
    """Load this worker's part of the newest complete checkpoint, and return that and its step; every worker calls it.

    The path is that of a checkpoint, universal or native; of a folder of checkpoints; or of a run.
    """
    by_step = {}
    native = find_undamaged(group, partial(folders.newest_by_pointer, path, LATEST_FILE, _is_complete))
    universal = find_undamaged(group, partial(export.newest, path))
    for is_native, folder in ((True, native), (False, universal)):
        if folder is not None:
            model_states = export.model_states(folder)
            by_step[int(model_states["global_steps"])] = is_native, folder, model_states
    if not by_step:
        raise ConfigError(RESUME_SETTING, path, "holds no whole checkpoint of DeepSpeed, universal or its own")
    step = max(by_step)
    if len({row[0] for row in gather_rows(group, [step])}) > 1:
        raise ConfigError(RESUME_SETTING, path, "is not the same on all hosts; use storage that they share")
    is_native, folder, model_states = by_step[step]
    zero_optimizer = engine.optimizer
    read = _read_native if is_native else _read_universal
    block, scalars = read(folder, zero_optimizer, layout, group.rank, step)
    copy_into_engine(zero_optimizer, layout, group.rank, block)
    set_scalars(zero_optimizer, scalars)
    zero_optimizer.update_lp_params()
    with torch.no_grad():
        for name, buffer in engine.module.named_buffers():
            if name in model_states["module"]:
                buffer.copy_(model_states["module"][name])
    engine.global_steps = step
    engine.global_samples = int(model_states["global_samples"])
    if engine.lr_scheduler is not None and model_states["lr_scheduler"] is not None:
        engine.lr_scheduler.load_state_dict(without_unread(model_states["lr_scheduler"]))
    return folder, step


def _read_universal(
    folder: Path, zero_optimizer: Any, layout: Layout, rank: int, step: int
) -> tuple[TensorBlock, list[dict[str, Any]]]:
    """Read a rank's part of the state, and the scalars of each parameter group, from a universal checkpoint."""
    parameters = parameters_of(zero_optimizer)
    kinds = {MASTER: torch.float32} | dict.fromkeys(export.kinds_of(folder, parameters[0][0]), torch.float32)
    target = TensorBlock(kinds, count(layout.ranges(rank)))
    spans = [(name, start, start + math.prod(shape)) for name, shape, start in parameters]
    export.read_universal_into(folder, list(pieces(spans, layout.ranges(rank), target.tensors)))
    state = {"step": ["float32", step]}  # a tensor as [dtype, value]; see `scalar_state`
    return target, [{"settings": settings, "state": state} for settings in export.settings_of(folder)]


def _layout_by_parameter(layout: Layout, parameters: Parameters, size: int, num_writers: int) -> Layout:
    """Return a layout of `size` shards that splits no parameter; the first `num_writers` have about equal shares."""
    ranges: list[list[Range]] = [[] for _ in range(size)]
    total = sum(math.prod(shape) for _, shape, _ in parameters)
    before = 0
    for _, shape, start in parameters:
        length = math.prod(shape)
        middle = before + length // 2
        rank = min(num_writers - 1, middle * num_writers // max(1, total))
        ranges[rank].append((start, start + length))
        before += length
    return layout_from(layout.unit_sizes, ranges)


# DeepSpeed's native checkpoints, one flat file per rank. `engine.save_checkpoint` marks one as the latest before all
# ranks have written their files. If a rank dies meanwhile, DeepSpeed fails to load the incomplete checkpoint at every
# start. So the newest complete one is taken here.

LATEST_FILE = "latest"  # contains the name of the newest checkpoint
RANK_FILES = ("zero_pp_rank_{}_mp_rank_00_optim_states.pt", "bf16_zero_pp_rank_{}_mp_rank_00_optim_states.pt")
"""Files of a rank, in fp32 and in bf16."""


def _read_native(
    folder: Path, zero_optimizer: Any, layout: Layout, rank: int, step: int
) -> tuple[TensorBlock, list[dict[str, Any]]]:
    """Read a rank's part of the state, and the scalars of each parameter group, from a native checkpoint."""
    rank_states = _load_rank_states(folder)
    sizes = [
        sum(len(rank_state["single_partition_of_fp32_groups"][group]) for rank_state in rank_states)
        for group in _group_numbers(rank_states[0])
    ]
    if sizes != list(layout.unit_sizes):
        why = f"has parameter groups of {sizes} elements, this model has {list(layout.unit_sizes)}"
        raise ConfigError(RESUME_SETTING, str(folder), why)
    kinds = {MASTER: torch.float32}
    first_state = _native_state(rank_states[0], 0)
    kinds |= {name: value.dtype for name, value in first_state.items() if getattr(value, "shape", ())}
    target = TensorBlock(kinds, count(layout.ranges(rank)))
    shard_offset = 0
    for first, last in layout.ranges(rank):
        start = 0  # where this rank's partition of this group begins in the flat state
        for group in _group_numbers(rank_states[0]):
            for rank_state in rank_states:
                weights = rank_state["single_partition_of_fp32_groups"][group]
                low = max(first, start)
                high = min(last, start + len(weights))
                if low < high:
                    offset = shard_offset + low - first
                    for name, target_tensor in target.tensors.items():
                        values = weights if name == MASTER else _native_state(rank_state, group)[name]
                        target_tensor[offset : offset + high - low].copy_(values[low - start : high - start])
                start += len(weights)
        shard_offset += last - first
    return target, without_unread(_native_scalars(rank_states[0]))


def _native_scalars(rank_state: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return each parameter group's settings and step counters from a rank's file, as `set_scalars` takes them."""
    base = rank_state["base_optimizer_state"]
    groups = base["param_groups"] if isinstance(base, Mapping) else [{} for _ in base]
    return [
        {
            "settings": {name: value for name, value in group.items() if name != "params"},
            "state": scalar_state(_native_state(rank_state, number)),
        }
        for number, group in enumerate(groups)
    ]


def _is_complete(folder: Path) -> bool:
    """Return whether all ranks have completed their files, all after the same step: folder names may be reused."""
    if not is_whole_archive(folder / MODEL_FILE) or not all(map(is_whole_archive, _rank_files(folder))):
        return False
    return len({str(_native_state(rank_state, 0).get("step")) for rank_state in _load_rank_states(folder)}) == 1


def _rank_files(folder: Path) -> list[Path]:
    """Return the paths of all ranks' files in a native checkpoint, whether they exist or not."""
    num_ranks = export.model_states(folder)["dp_world_size"]
    names = [[name.format(rank) for name in RANK_FILES] for rank in range(num_ranks)]
    return [folder / (bf16 if (folder / bf16).is_file() else plain) for plain, bf16 in names]


def _load_rank_states(folder: Path) -> list[Mapping[str, Any]]:
    return [load_leniently(file)["optimizer_state_dict"] for file in _rank_files(folder)]


def _group_numbers(rank_state: Mapping[str, Any]) -> range:
    return range(len(rank_state["single_partition_of_fp32_groups"]))


def _native_state(rank_state: Mapping[str, Any], group: int) -> Mapping[str, Any]:
    """Return the optimizer state of one parameter group from a rank's file.

    With `elastic_checkpoint` DeepSpeed stores a list, without padding.
    """
    base = rank_state["base_optimizer_state"]
    return base["state"].get(group, {}) if isinstance(base, Mapping) else base[group]
