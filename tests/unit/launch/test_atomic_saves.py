"""`torch.save` leaves what it leaves without the patch, and never a cut file."""

import errno
import io
import itertools
import os
import pickle
import shutil
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest
import torch

from elaswave.launch.restarts.board import SharedProgress
from elaswave.launch.restarts.staged_files import StagedFile
from elaswave.launch.restarts.worker.saves import Saver
from elaswave.launch.unedited import marks

PLAIN_SAVE = torch.save


@pytest.fixture(autouse=True)
def board(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(marks, "is_plain", lambda: True)
    for module in (torch, torch.serialization):
        monkeypatch.setattr(module, "save", PLAIN_SAVE)
    board = SharedProgress.create()
    Saver(board, 0, 0, None).install()
    yield board
    board.close()


def make_files(folder: Path) -> None:
    (folder / "folder").mkdir(parents=True)
    for name, mode in {"private.pt": 0o600, "readonly.pt": 0o444, "linked.pt": 0o664, "folder/real": 0o640}.items():
        PLAIN_SAVE("old", folder / name)
        (folder / name).chmod(mode)
    with suppress(OSError):  # not for every user and file system
        os.setxattr(folder / "private.pt", "user.origin", b"test")
    with suppress(OSError):
        os.chown(folder / "private.pt", 1234, 1234)
    (folder / "hard.pt").hardlink_to(folder / "linked.pt")
    for name, target in {"soft.pt": "folder/real", "dangling.pt": "folder/new", "loop.pt": "loop.pt"}.items():
        (folder / name).symlink_to(target)


def describe(path: Path) -> tuple:
    status = path.lstat()
    content = (path.read_bytes(), os.listxattr(path)) if path.is_file() else None
    return path.name, status.st_mode, status.st_uid, status.st_gid, status.st_nlink, content


@pytest.mark.parametrize(
    "name",
    [
        *("new.pt", "new", "a.b.c", "größe.pt", pytest.param("n" * 255, id="long"), "private.pt", "readonly.pt"),
        *("hard.pt", "soft.pt", "dangling.pt", "loop.pt", "folder", "missing/new.pt", "missing/"),
    ],
)
def test_files_links_modes_and_errors_are_those_of_plain_torch(name, tmp_path, monkeypatch):
    results = []
    for save, folder in ((PLAIN_SAVE, tmp_path / "plain"), (torch.save, tmp_path / "patched")):
        make_files(folder)
        monkeypatch.chdir(folder)
        problem = ""
        try:
            save(torch.arange(5), f=name, pickle_protocol=2)
        except RuntimeError as error:
            problem = str(error)
        results.append([problem, *map(describe, sorted(folder.rglob("*")))])
    assert results[0] == results[1]


def test_pipes_and_open_files_get_the_content():
    os.mkfifo("pipe")
    with open(os.open("pipe", os.O_RDONLY | os.O_NONBLOCK), "rb") as pipe:
        torch.save("new", "pipe")
        assert torch.load(io.BytesIO(pipe.read())) == "new"
    assert Path("pipe").is_fifo()
    with open("open.pt", "w+b", buffering=0) as file:
        for number, destination in enumerate((file, Path("open.pt"), f"/proc/self/fd/{file.fileno()}")):
            torch.save(number, destination)
            file.seek(0)
            assert torch.load(file) == number


def test_it_can_still_be_sent_to_another_process():
    assert pickle.loads(pickle.dumps(torch.save)) is torch.save


def test_an_error_leaves_the_old_file():
    class FillsDisk:
        def __reduce__(self):
            raise OSError(errno.ENOSPC, "full")

    torch.save("old", "last.pt")
    with pytest.raises(OSError, match="room for a second copy"):
        torch.save(FillsDisk(), "last.pt")
    assert os.listdir() == ["last.pt"]
    assert torch.load("last.pt") == "old"


def test_a_file_system_that_cannot_rename_gets_a_copy(monkeypatch):
    def refuse(*_):
        raise OSError(errno.ENOSYS, "no rename")

    monkeypatch.setattr(os, "replace", refuse)
    for content in ("old", "new"):
        torch.save(content, "last.pt")
        assert os.listdir() == ["last.pt"]
        assert torch.load("last.pt") == content


def save_and_die_at(operation: int, board: SharedProgress) -> None:
    counter = itertools.count()

    def count(event, _=None):
        if event.startswith(("open", "os.")) and event != "os.kill" and next(counter) == operation:
            os.kill(os.getpid(), signal.SIGKILL)

    def write(path, content):
        with open(path, "wb") as file:
            count("open")
            file.write(content)

    shutil.copyfile = lambda source, destination: write(destination, Path(source).read_bytes())
    sys.addaudithook(count)
    Saver(board, 0, 0, None).save(None, "last.pt", lambda path: write(path, b"new"))


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize(
    "names", [["last.pt", "link.pt"], *(pytest.param(names, marks=pytest.mark.slow) for names in ([], ["last.pt"]))]
)
@pytest.mark.parametrize("has_agent", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_a_kill_at_any_operation_leaves_a_complete_file(names, has_agent, board, tmp_path):
    last = Path("last.pt")
    for operation in itertools.count():
        for path in tmp_path.iterdir():
            path.unlink()
        for name in names:
            Path(name).hardlink_to(last) if last.exists() else last.write_bytes(b"old")
        if not (pid := os.fork()):
            try:
                save_and_die_at(operation, board)
            finally:
                os._exit(0)
        if not os.waitpid(pid, 0)[1]:
            break
        assert (last.read_bytes() if last.exists() else None) in (b"new", b"old" if names else None)
        if has_agent:
            for path, folder in board.saves(0):
                StagedFile(Path(path), Path(folder)).clean_up()
        else:
            torch.save("next", last)
        assert all(path.samefile(last) and path.read_bytes() for path in tmp_path.iterdir())
    assert operation > 5
    assert last.read_bytes() == b"new"
