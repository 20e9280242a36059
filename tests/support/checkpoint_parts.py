"""Two parts of a small checkpoint, whose values tell their step and their place."""

import json
from dataclasses import replace
from functools import partial
from pathlib import Path

import torch

from elaswave.base.tensor_blocks import ShardSlot
from elaswave.config import from_mapping
from elaswave.core.checkpoints import Checkpoints
from elaswave.run.events import Recorder
from elaswave.state.checkpoint import folders, tensors
from elaswave.state.checkpoint.manifests import MANIFEST_FILE, Manifest, read_manifest
from elaswave.state.checkpoint.tensors import CheckpointPart

SPANS = [("w", 0, 60), ("b", 60, 100)]
RANGES = [[(0, 30), (60, 70)], [(30, 60), (70, 100)]]


def slot(part: int, step: int) -> ShardSlot:
    """Values that tell their step and their place."""
    ranges = RANGES[part]
    own = ShardSlot({"master": torch.float32}, tensors_size(ranges))
    own.tensors["master"].copy_(torch.cat([torch.arange(*span) for span in ranges]) + 1000.0 * step)
    own.version = step
    return own


def tensors_size(ranges: list[tuple[int, int]]) -> int:
    return sum(stop - start for start, stop in ranges)


def part_of(index: int, step: int) -> CheckpointPart:
    whole = Manifest(
        step=step, digest="0", num_parts=2, scalars={}, shapes={"w": (60,)}, config={}, corpus="", versions={}
    )
    return CheckpointPart(index=index, writers="job 1", spans=SPANS, ranges=RANGES[index], manifest=whole)


def checkpoints_in(parent: Path, keep: int = 1) -> Checkpoints:
    return Checkpoints(from_mapping({"checkpoint": {"folder": str(parent), "keep": keep}}), None, Recorder())


def write(parent: Path, index: int, step: int, keep: int = 1, shard: ShardSlot | None = None, **changes) -> Path | None:
    """Write a part as a worker does; returns the checkpoint if this has completed it."""
    part = replace(part_of(index, step), **changes)
    checkpoints = checkpoints_in(parent, keep)
    checkpoints.start_writing(step, partial(tensors.write, part, (shard or slot(index, step)).tensors))
    checkpoints.wait(30)
    checkpoints.tell_own_problems()
    assert not checkpoints.last_failure
    return checkpoints.path_of(step) if checkpoints.saved_step == step else None


def write_metadata(folder: Path, num_parts: int) -> None:
    rows = [row for number in range(num_parts) for row in tensors.read_part(folder, number)]
    tensors.write_metadata(folder, tensors.metadata_of(rows))


def check_whole(parent: Path) -> list[int]:
    """Every checkpoint there can be read and is of the step that it says; returns the steps."""
    steps = []
    for folder in folders.list_checkpoints(parent):
        step = read_manifest(folder).step
        target = torch.zeros(100)
        tensors.read_into(folder, list(tensors.pieces(SPANS, [(0, 100)], {"master": target})))
        assert torch.equal(target, torch.arange(100) + 1000.0 * step)
        steps.append(step)
    return steps


def forget_denormals(folder: Path) -> set[str]:
    """Make a checkpoint one of a release that had no such setting, and return the values that it has had."""
    told = json.loads((folder / MANIFEST_FILE).read_text())
    values = {told["config"]["training"].pop("denormals")}
    (folder / MANIFEST_FILE).write_text(json.dumps(told))
    if (folder / "kept.pt").exists():
        state = torch.load(folder / "kept.pt")
        values.add(state.pop("denormals"))
        torch.save(state, folder / "kept.pt")
    return values
