"""A sealed process changes no file that exists, however it tries; when it takes part, its open files go on."""

import csv
import ctypes
import gzip
import logging
import os
import pickle
import posix
import shutil
import stat
import subprocess
import tarfile
import tempfile
import traceback
import zipfile
from pathlib import Path

import filelock
import numpy as np
import pyarrow as pa
import pytest
import safetensors.numpy
import torch
from safetensors.torch import save_file

from elaswave.launch import seal

HAS_LANDLOCK = ctypes.CDLL(None).syscall(444, None, 0, 1) >= 3


def write_aside(path):
    with tempfile.NamedTemporaryFile("w", dir=Path(path).parent, delete=False) as file:
        file.write("new")
    os.chmod(file.name, 0o644)
    os.replace(file.name, path)


def archive(path):
    with tarfile.open(path, "w") as file:
        file.add("other")


def change_in_place(path):
    with open(path, "r+" if os.path.exists(path) else "w+") as file:
        file.write("new")
        file.seek(0)
        assert file.read(3) == "new"


def map_to_memory(path):
    np.memmap(path, np.uint8, "w+", shape=3)[:] = 7


WRITES = {
    "text": lambda path: Path(path).write_text("new"),
    "append": lambda path: print("new", file=open(path, "a"), flush=True),  # noqa: SIM115
    "exclusive": lambda path: open(path, "x").close(),
    "descriptor": lambda path: os.write(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC), b"new"),
    "bytes for a name": lambda path: open(os.fsencode(path), "wb").close(),
    "in place": change_in_place,
    "aside": write_aside,
    "memory map": map_to_memory,
    "torch": lambda path: torch.save(torch.ones(3), path),
    "torch, old format": lambda path: torch.save(torch.ones(3), path, _use_new_zipfile_serialization=False),
    "safetensors": lambda path: save_file({"a": torch.ones(3)}, path),
    "safetensors of numpy": lambda path: safetensors.numpy.save_file({"a": np.ones(3)}, path),
    "numpy": lambda path: np.ones(3).tofile(path),
    "pickle": lambda path: pickle.dump(1, Path(path).open("wb")),  # noqa: SIM115
    "gzip": lambda path: gzip.open(path, "wb").close(),
    "tar": archive,
    "zip": lambda path: zipfile.ZipFile(path, "w").close(),
    "logging": lambda path: logging.FileHandler(path, "w").close(),
    "copy": lambda path: shutil.copy2("other", path),
    "link": lambda path: os.symlink("other", path),
}
DESTROYS = {
    "rmtree": lambda: (shutil.rmtree("out"), os.makedirs("out")),
    "unlink": lambda: Path("out/file").unlink(),
    "rename": lambda: os.rename("out", "old"),
    "move": lambda: shutil.move("other", "out/file"),
    "truncate": lambda: os.truncate("out/file", 0),
    "chmod": lambda: os.chmod("out/file", 0o600),
    "through a link": lambda: Path("link/file").write_text("new"),
    "from another folder": lambda: os.remove("file", dir_fd=os.open("out", os.O_RDONLY)),
}
PROGRAMS = {
    "rm": lambda: os.system("rm -rf out"),
    "redirection": lambda: subprocess.run("echo new > out/file", shell=True),
    "mv": lambda: subprocess.run(["/bin/mv", "other", "out/file"], close_fds=False),
}


@pytest.fixture(autouse=True)
def results(tmp_path, monkeypatch):
    """What other workers have written."""
    monkeypatch.chdir(tmp_path)
    Path("out").mkdir()
    Path("out/file").write_text("trained")
    Path("other").write_text("other")
    Path("link").symlink_to("out")


def on_disk(path):
    """What other processes read there."""
    with open(posix.open(path, os.O_RDONLY), "rb") as file:
        return file.read()


def files():
    return {
        str(path): (path.lstat().st_mode, stat.S_ISREG(path.lstat().st_mode) and on_disk(path))
        for path in Path().rglob("*")
    }


def sealed(work, *, in_steps=False):
    """Do some work in a sealed fork of this process."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            seal.tighten([]) if in_steps else seal.begin([])
            work()
        except BaseException:
            os.write(writer, traceback.format_exc().encode())
        finally:
            os._exit(0)
    os.close(writer)
    with open(reader) as errors:
        assert errors.read() == ""
    assert os.waitpid(pid, 0)[1] == 0


def each(ways, *arguments):
    """All ways to change files, one after another; none may change what exists."""

    def work():
        before = files()
        for name, way in ways.items():
            way(*arguments)
            assert files() == before, name

    return work


@pytest.mark.parametrize(("path", "in_steps"), [("out/file", False), ("out/file", True), ("out/removed-since", True)])
def test_nothing_is_written_over_and_steps_create_nothing(path, in_steps):
    sealed(each(WRITES, path), in_steps=in_steps)


def test_the_beginning_of_a_script_creates_what_its_machine_lacks():
    sealed(lambda: (os.makedirs("cache/model"), [write(f"cache/model/{name}") for name, write in WRITES.items()]))
    assert set(os.listdir("cache/model")) == set(WRITES)


def test_nothing_is_destroyed():
    sealed(each(DESTROYS))


@pytest.mark.skipif(not HAS_LANDLOCK, reason="programs are restricted by Landlock, which this kernel lacks")
def test_programs_destroy_nothing_and_run_freely_afterwards():
    sealed(lambda: (each(PROGRAMS)(), seal.end(), PROGRAMS["rm"]()))
    assert not os.path.exists("out")


def test_scratch_files_are_read_back_until_the_process_takes_part():
    def work():
        for path in ("out/file", "out/scratch"):
            Path(path).write_text("own")
            assert (Path(path).read_text(), pa.memory_map(path).read(), os.path.getsize(path)) == ("own", b"own", 3)
        os.remove("out/scratch")
        with pytest.raises(FileNotFoundError):
            Path("out/scratch").read_text()
        seal.end()
        assert Path("out/file").read_text() == "trained"
        shutil.copy2("link", "copied", follow_symlinks=False)

    sealed(work, in_steps=True)


def test_temporary_folders_are_real():
    def work():
        with tempfile.TemporaryDirectory(dir=".") as folder:
            torch.save(torch.ones(3), f"{folder}/best.pt")
            assert torch.load(f"{folder}/best.pt").sum() == 3

    before = files()
    sealed(work, in_steps=True)
    assert files() == before


def test_a_lock_of_a_cache_still_excludes_other_processes():
    def work():
        with pytest.raises(filelock.Timeout):
            filelock.FileLock("out/lock").acquire(timeout=0)
        filelock.FileLock("out/free lock").acquire(timeout=0)

    with filelock.FileLock("out/lock"):
        sealed(work)


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_log_goes_on_at_its_end_when_its_process_becomes_the_main_one(mode, capfd):
    def work():
        with open("log.csv", mode, newline="") as file:
            log = csv.writer(file)
            log.writerow(["step"])
            os.write(1, b"hidden\n")
            seal.tighten([])
            seal.end()
            os.write(1, b"shown\n")
            seal.move_to_ends()
            log.writerow([3])

    Path("log.csv").write_bytes(b"step\r\n1\r\n2\r\n")
    sealed(work)
    assert Path("log.csv").read_text().split() == ["step", "1", "2", "3"]
    assert capfd.readouterr().out == "shown\n"


def test_files_that_were_open_before_are_sealed_too():
    with open("log.csv", "w") as log:
        sealed(lambda: (log.write("repeated\n"), seal.end(), log.write("new\n"), log.flush()), in_steps=True)
    assert Path("log.csv").read_text() == "new\n"
