"""A job goes on from the newest checkpoint that is whole, and says which ones it has passed over."""

import json
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from support.checkpoint_parts import part_of, slot, write

from elaswave.config import from_mapping
from elaswave.errors import ConfigError
from elaswave.state.checkpoint import export, folders, kept_file
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import FORMAT, MANIFEST_FILE

VALUES = torch.arange(100) + 0.5
RUN, NEXT_RUN = "20260101-000000-job", "20260101-000001-job"


def write_sharded(parent: Path, step: int) -> None:
    for index in range(2):
        own = slot(index, step)
        own.tensors["master"].copy_(VALUES[: own.num_elements])
        write(parent, index, step, keep=2, shard=own)


def write_kept(parent: Path, step: int) -> None:
    manifest = replace(part_of(0, step).manifest, num_parts=0)
    kept_file.write({"kept": [VALUES]}, manifest, folders.path_of_step(parent, step))


def write_universal(parent: Path, step: int) -> None:
    aside = export.unfinished_path(parent, step)
    export.write_parameter(aside, "w", (100,), {"master": VALUES, "exp_avg": VALUES}, step)
    export.finish(aside, export.CommonState(step=step, samples=0, shapes={"w": (100,)}, module={}))


def flip_a_value(file: Path) -> None:
    content = bytearray(file.read_bytes())
    content[content.index(VALUES[:4].numpy().tobytes())] ^= 1
    file.write_bytes(content)


def cut_short(file: Path) -> None:
    file.write_bytes(file.read_bytes()[:-30])


CASES = [
    *((write_sharded, "__1_0.distcp", harm) for harm in (flip_a_value, cut_short, Path.unlink)),
    *((write_kept, folders.KEPT_FILE, harm) for harm in (flip_a_value, cut_short, Path.unlink)),
    *((write_universal, "zero/w/exp_avg.pt", harm) for harm in (flip_a_value, cut_short)),
    (write_sharded, folders.METADATA, cut_short),
    (write_kept, MANIFEST_FILE, cut_short),
]


@pytest.mark.parametrize(("write", "file", "harm"), CASES)
def test_the_older_whole_one_is_taken_and_nothing_starts_over(write, file, harm, tmp_path: Path, capsys):
    parent = tmp_path / RUN / folders.SUBFOLDER
    parent.mkdir(parents=True)
    for step in (2, 4):
        write(parent, step)
    older, newest = (folders.path_of_step(parent, step) for step in (2, 4))
    in_folder = from_mapping({"checkpoint": {"folder": str(parent)}})
    ways = [
        lambda: folders.resolve(str(tmp_path / RUN), None, report_damage),
        lambda: folders.find_resumable(in_folder, None, lambda _: "", 0, report_damage),
        lambda: folders.find_resumable(from_mapping({}), tmp_path / NEXT_RUN, lambda _: "", 0, report_damage),
    ]
    if write is write_universal:
        ways = [lambda: export.newest(parent, report_damage)]
    assert {find() for find in ways} == {newest}
    assert not capsys.readouterr().err

    harm(newest / file)
    for find in ways:
        assert find() == older
        (told,) = capsys.readouterr().err.splitlines()
        assert f"skipping {newest}, which is damaged: {file}" in told

    folders.remove(older)
    for find in ways:
        with pytest.raises(ConfigError, match="is damaged, and there is no older whole checkpoint"):
            find()


@pytest.mark.parametrize(("write", "file"), [(write, file) for write, file, harm in CASES if harm is flip_a_value])
def test_a_damaged_one_that_is_named_is_refused(write, file, tmp_path: Path):
    write(tmp_path, 2)
    named = folders.path_of_step(tmp_path, 2)
    flip_a_value(named / file)
    with pytest.raises(ConfigError, match=f"is damaged: {file}"):
        export.newest(named, report_damage) or folders.resolve(str(named), None, report_damage)


def test_one_of_a_newer_release_is_not_damaged(tmp_path: Path):
    (tmp_path / MANIFEST_FILE).write_text(json.dumps({"format": FORMAT + 1}))
    assert not report_damage(tmp_path)
