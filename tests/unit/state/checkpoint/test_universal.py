"""Which folders are whole universal checkpoints, whoever has written them."""

from pathlib import Path

import torch

from elaswave.state.checkpoint import export


def written(parent: Path, step: int) -> Path:
    aside = export.unfinished_path(parent, step)
    for name in ("a", "b"):
        export.write_parameter(aside, name, (2,), {"master": torch.ones(2), "sum": torch.ones(2)}, step)
    rest = export.CommonState(step=step, samples=step, shapes={"a": (2,), "b": (2,)}, module={})
    return export.finish(aside, rest)


def test_the_newest_whole_one_is_taken(tmp_path: Path) -> None:
    first, second = written(tmp_path / "checkpoints", 2), written(tmp_path / "checkpoints", 4)
    assert export.newest(tmp_path) == export.newest(second) == second  # of a run, or itself
    (second / "zero" / "a" / "sum.pt").unlink()
    assert export.newest(tmp_path) == first


def test_values_without_state_are_no_damage(tmp_path: Path) -> None:
    """DeepSpeed's converter writes buffers beside the parameters."""
    folder = written(tmp_path, 1)
    (folder / "zero" / "buffer").mkdir()
    torch.save({"param": torch.ones(())}, folder / "zero" / "buffer" / "fp32.pt")
    assert export.newest(tmp_path) == folder
    assert export.kinds_of(folder, "a") == ["sum"]


def test_only_as_many_are_kept_as_wanted(tmp_path: Path) -> None:
    folders = [written(tmp_path, step) for step in (1, 2, 3)]
    export.unfinished_path(tmp_path, 4).mkdir()
    export.prune(folders[-1], 2)
    assert sorted(path for path in tmp_path.iterdir() if path.is_dir()) == folders[1:]


def test_those_of_another_training_stay(tmp_path: Path) -> None:
    of_other, _, newest = (written(tmp_path, step) for step in (1, 2, 3))
    export.prune(newest, 1, lambda path: path != of_other)
    assert sorted(path for path in tmp_path.iterdir() if path.is_dir()) == [of_other, newest]


def test_a_training_that_is_repeated_in_a_folder_keeps_its_own(tmp_path: Path) -> None:
    for step in (8, 9, 1):
        newest = written(tmp_path, step)
        export.prune(newest, 1)
        assert [path for path in tmp_path.iterdir() if path.is_dir()] == [export.newest(tmp_path)] == [newest]
