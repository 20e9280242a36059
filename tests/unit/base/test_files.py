"""A file appears whole or not at all."""

from pathlib import Path

import pytest

from elaswave.base.files import removing_unfinished, write_file
from elaswave.state.checkpoint.kept_file import save


def test_a_writer_that_fails_leaves_the_old_file_and_nothing_else(tmp_path: Path):
    path = tmp_path / "config.json"
    write_file(path, "old", is_durable=True)

    def write_half(hidden: Path) -> None:
        hidden.write_text("ne")
        assert path.read_text() == "old"
        raise OSError("the disk is full")

    with pytest.raises(OSError, match="full"):
        write_file(path, write_half)
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"config.json": "old"}


@pytest.mark.parametrize(("overwrites", "winner"), [(True, "slow"), (False, "fast")])
def test_writers_with_the_same_pid_do_not_mix_their_texts(tmp_path: Path, overwrites: bool, winner: str):
    path = tmp_path / "victims"

    def write_slowly(hidden: Path) -> None:
        hidden.write_text("slow")
        write_file(path, "fast", overwrites=overwrites)

    write_file(path, write_slowly, overwrites=overwrites)
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"victims": winner}


def test_a_save_removes_the_files_of_other_writers_and_none_of_them_fails(tmp_path: Path):
    (tmp_path / ".a[1].backup").touch()
    with removing_unfinished(path := tmp_path / "a[1]"):
        write_file(path, lambda hidden: (hidden.touch(), save(path, 7)), is_durable=True)
    assert sorted(path.stat().st_size > 0 for path in tmp_path.iterdir()) == [False, True]
