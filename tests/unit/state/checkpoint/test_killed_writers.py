"""Whenever its writers are killed, a checkpoint is whole and of one save, and the one before it is not lost."""

import os
import random
import shutil
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import count, pairwise
from pathlib import Path

import pytest
import torch
from support.checkpoint_parts import SPANS, part_of
from support.lazy import Lazy, needs

from elaswave.integrations.interface import updates
from elaswave.state.checkpoint import export, folders, kept_file, pruning, tensors
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import read_manifest

accelerate_checkpoints = Lazy("elaswave.integrations.accelerate.checkpoints")
checkpoint_shards = Lazy("elaswave.integrations.trainer.checkpoint_shards")
CHANGES = {"os.rename", "os.remove", "os.mkdir", "os.rmdir", "os.link", "os.truncate"}
SIZE = SPANS[-1][2]


@pytest.fixture(autouse=True)
def _without_waits_for_the_disk(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def is_killed(write: Callable[[], object], folder: Path, operation: int) -> bool:
    """Write in a process that gets SIGKILL in place of its n-th change in a folder; false if it has fewer."""
    if (pid := os.fork()) == 0:
        operations = count()

        def watch(event: str, arguments: tuple) -> None:
            if event in CHANGES or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR)):
                is_needless = event == "os.mkdir" and os.path.isdir(arguments[0])
                if str(folder) in str(arguments[0]) and not is_needless and next(operations) == operation:
                    os.kill(os.getpid(), signal.SIGKILL)

        sys.addaudithook(watch)
        try:
            write()
            os._exit(0)
        finally:
            os._exit(1)
    status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    assert status in (0, -signal.SIGKILL)
    return status != 0


def after_each_kill(folder: Path, write: Callable[[], object]):
    """Yields once for each operation of `write`, which always begins with the folder as it is now."""
    before = shutil.copytree(folder, folder.with_name("before"))
    for operation in count():
        if not is_killed(write, folder, operation):
            assert operation > 3
            return
        yield
        shutil.rmtree(folder)
        shutil.copytree(before, folder)


def random_ranges(rng: random.Random) -> list[tuple[int, int]]:
    """Of one to three workers."""
    return [*pairwise([0, *sorted(rng.sample(range(1, SIZE), rng.randrange(3))), SIZE])]


def state_of(run: int) -> torch.Tensor:
    return torch.arange(SIZE) + 1000.0 * run


def writers(kind: str, parent: Path, run: int, step: int, rng: random.Random) -> list[Callable[[], None]]:
    """In a random order; they keep a single checkpoint."""
    manifest = replace(part_of(0, step).manifest, run=f"2026010{run}-000000-job", num_parts=0)
    final = folders.path_of_step(parent, step)
    ranges = random_ranges(rng)

    def write_shard(index: int) -> None:
        part = replace(
            part_of(0, step),
            index=index,
            writers=f"job {run}",
            ranges=[ranges[index]],
            manifest=replace(manifest, num_parts=len(ranges)),
            files={folders.KEPT_FILE: partial(torch.save, {"run": run})},
        )
        if tensors.write(part, {"master": state_of(run)[slice(*ranges[index])]}, final).path:
            pruning.prune(final, keep=1)

    def write_whole() -> None:
        pruning.prune(kept_file.write({"run": run}, manifest, final).path, keep=1)

    def write_universal() -> None:
        unfinished = export.unfinished_path(parent, step)
        for name, start, stop in SPANS:
            export.write_parameter(unfinished, name, (stop - start,), {"master": state_of(run)[start:stop]}, step)
        shapes = {name: (stop - start,) for name, start, stop in SPANS}
        export.prune(export.finish(unfinished, export.CommonState(step=step, samples=run, shapes=shapes, module={})), 1)

    if kind != "sharded":
        return [write_whole if kind == "whole" else write_universal]
    return [partial(write_shard, index) for index in rng.sample(range(len(ranges)), len(ranges))]


def resumed_run(kind: str, parent: Path, rng: random.Random) -> int:
    """Any number of workers read the newest checkpoint, all of which must be of the run that is returned."""
    if kind == "universal":
        folder, read = export.newest(parent), export.read_universal_into
        run = export.model_states(folder)["global_samples"]
    else:
        assert not any(map(report_damage, folders.list_checkpoints(parent)))
        folder, read = folders.resolve(str(parent)), tensors.read_into
        run = kept_file.read(folder, fills_marks=False)["run"]
        assert folders.run_of(folder).startswith(f"2026010{run}")
    for start, stop in random_ranges(rng) if kind != "whole" else ():
        shard = torch.zeros(stop - start)
        read(folder, [*tensors.pieces(SPANS, [(start, stop)], {"master": shard})])
        assert torch.equal(shard, state_of(run)[start:stop])
    return run


@pytest.mark.draw(1, each="kind")
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(2, 8))])
@pytest.mark.parametrize(
    ("kind", "store"),
    [("sharded", ""), ("sharded", "local://"), ("whole", ""), ("whole", "local://"), ("universal", "")],
)
def test_three_runs_save_in_one_folder_and_the_second_is_killed(kind, store, seed, tmp_path: Path, monkeypatch):
    """With an even seed, it replaces the only checkpoint by one of the same name."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    rng = random.Random(seed)
    parent = folders.parse_path(f"{store}{tmp_path}/saved")
    step = 10 + seed % 2
    for write in writers(kind, parent, 1, 10, rng):
        write()
    second = writers(kind, parent, 2, step, rng)
    for _ in after_each_kill(tmp_path / "saved", lambda: [write() for write in second]):
        for write in writers(kind, parent, 3, step, rng):
            assert resumed_run(kind, parent, rng) in (1, 2)
            write()
        assert resumed_run(kind, parent, rng) == 3
        if kind != "universal":
            for write in writers(kind, parent, 3, 12, rng):
                write()
            assert [path.name for path in parent.iterdir()] == ["step-00000012"], "a later one clears up"
    assert resumed_run(kind, parent, rng) == 2


@pytest.mark.parametrize("store", ["", "local://"])
def test_a_checkpoint_that_the_script_names_outlives_a_killed_save_under_its_name(store: str, tmp_path: Path):
    last = folders.parse_path(f"{store}{tmp_path}/saved/last")
    manifest = replace(part_of(0, 1).manifest, num_parts=0)
    kept_file.write({"step": 1}, manifest, last)
    for _ in after_each_kill(tmp_path / "saved", lambda: kept_file.write({"step": 2}, replace(manifest, step=2), last)):
        folder = folders.resolve(str(last))
        assert kept_file.read(folder)["step"] == read_manifest(folder).step


FRAMEWORK_FILES = ("model", "shards/0", "trainer_state.json")


def write_files(folder: Path, save: int) -> None:
    (folder / "shards").mkdir(parents=True, exist_ok=True)
    for name in FRAMEWORK_FILES:
        (folder / name).write_text(str(save))


def save_in(folder: Path) -> int:
    (content,) = {(folder / name).read_text() for name in FRAMEWORK_FILES}
    return int(content)


@needs("dev", "accelerate")
@pytest.mark.parametrize("is_numbered", [False, True])
def test_accelerate_keeps_its_only_checkpoint_until_the_next_is_whole(is_numbered: bool, tmp_path: Path):
    first = tmp_path / "saved/checkpoints/checkpoint_0"
    write_files(first, 1)
    (first / "notes").touch()
    project = accelerate_checkpoints.ProjectConfiguration(
        str(tmp_path / "saved"), automatic_checkpoint_naming=is_numbered, total_limit=1, iteration=1
    )

    def write() -> None:
        with accelerate_checkpoints.writing(project, accelerate_checkpoints.final_folder(project, first)) as folder:
            write_files(folder, 2)

    for _ in after_each_kill(tmp_path / "saved", write):
        assert not [*first.parent.glob(".*")]
        updates.finish(newest := max(first.parent.iterdir()))
        assert save_in(newest) in (1, 2)
    assert [*map(save_in, first.parent.iterdir())] == [2]
    assert is_numbered or (first / "notes").exists()


@needs("dev", "transformers")
@pytest.mark.parametrize("name", ["checkpoint-2", "checkpoint-3"])
def test_a_trainer_passes_over_what_a_killed_save_has_left(name: str, tmp_path: Path):
    saved = tmp_path / "saved"
    for step in (1, 2):
        write_files(saved / f"checkpoint-{step}", step)
    writing = partial(checkpoint_shards.writing_own_files, saved / name, has_shards=False)

    def write() -> None:
        with writing():
            write_files(saved / name, 3)

    for _ in after_each_kill(saved, write):
        assert save_in(Path(checkpoint_shards.finished_checkpoint(max(saved.iterdir()), str(saved)))) in (1, 2, 3)
    assert checkpoint_shards.finished_checkpoint(True, str(saved)) is True
