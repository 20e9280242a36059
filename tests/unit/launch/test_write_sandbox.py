"""A sandboxed process changes no file that exists, however it tries; when it takes part, its open files go on."""

import contextlib
import csv
import ctypes
import fcntl
import gc
import gzip
import logging
import os
import pickle
import queue
import shutil
import signal
import sqlite3
import subprocess
import sys
import tarfile
import tempfile
import traceback
import zipfile
from pathlib import Path

import filelock
import numpy as np
import pyarrow as pa
import pyarrow.parquet as parquet
import pytest
import safetensors.numpy
import torch
from safetensors.torch import save_file

from elaswave.base.kernels import library
from elaswave.launch import write_sandbox
from elaswave.launch.write_sandbox import folder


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
    "parquet": lambda path: parquet.write_table(pa.table({"a": [1]}), path),
    "shell": lambda path: subprocess.run(["sh", "-c", 'echo new > "$0"; cp other "$0"; sed -i s/o/x/ "$0"', path]),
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
    "python": lambda: subprocess.run([sys.executable, "-S", "-c", "open('out/file', 'w')"], check=True),
    "all that is temporary": lambda: os.system("rm -rf $TMPDIR/*; rm -rf out"),
}


@pytest.fixture(autouse=True)
def results(tmp_path, monkeypatch):
    """What other workers have written."""
    for name in ("work", "temporary"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    Path("out").mkdir()
    Path("out/file").write_text("trained")
    Path("other").write_text("other")
    Path("link").symlink_to("out")


def files():
    """What other processes see."""
    listing = "find . -printf '%p %m %l\\n' -type f -exec cksum {} + | sort"
    return subprocess.run(listing, shell=True, env={"PATH": os.defpath}, capture_output=True, check=True).stdout


def sandboxed(work, *, in_steps=False):
    """Do some work in a sandboxed fork of this process."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            write_sandbox.tighten([]) if in_steps else write_sandbox.begin([])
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
    sandboxed(each(WRITES, path), in_steps=in_steps)


def test_the_beginning_of_a_script_creates_what_its_machine_lacks():
    sandboxed(lambda: (os.makedirs("cache/model"), [write(f"cache/model/{name}") for name, write in WRITES.items()]))
    assert set(os.listdir("cache/model")) == set(WRITES)


def test_nothing_is_destroyed():
    sandboxed(each(DESTROYS))


def test_programs_destroy_nothing_and_run_freely_afterwards():
    sandboxed(lambda: (each(PROGRAMS)(), write_sandbox.end(), PROGRAMS["rm"]()))
    assert not os.path.exists("out")


def test_scratch_files_are_read_back_until_the_process_takes_part():
    def work():
        for path in ("out/file", "out/scratch"):
            Path(path).write_text("own")
            assert Path(path).read_text() == "own"
            assert pa.memory_map(path).read() == b"own"
            assert os.path.getsize(path) == 3
            assert subprocess.check_output(["cat", path]) == b"own"
        os.remove("out/scratch")
        with pytest.raises(FileNotFoundError):
            Path("out/scratch").read_text()
        write_sandbox.end()
        assert Path("out/file").read_text() == "trained"
        shutil.copy2("link", "copied", follow_symlinks=False)

    sandboxed(work, in_steps=True)


def test_temporary_folders_are_real():
    def work():
        with tempfile.TemporaryDirectory(dir=".") as folder:
            torch.save(torch.ones(3), f"{folder}/best.pt")
            assert torch.load(f"{folder}/best.pt").sum() == 3

    before = files()
    sandboxed(work, in_steps=True)
    assert files() == before


def test_a_lock_of_a_cache_still_excludes_other_processes():
    def work():
        with pytest.raises(filelock.Timeout):
            filelock.FileLock("out/lock").acquire(timeout=0)
        with open("out/lock", "w") as file, pytest.raises(BlockingIOError):
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        filelock.FileLock("out/free lock").acquire(timeout=0)

    with filelock.FileLock("out/lock"):
        sandboxed(work)


@pytest.mark.parametrize("mode", ["w", "a"])
def test_a_log_goes_on_at_its_end_when_its_process_becomes_the_main_one(mode, capfd):
    def work():
        with open("log.csv", mode, newline="") as file:
            log = csv.writer(file)
            log.writerow(["step"])
            os.write(1, b"hidden\n")
            write_sandbox.tighten([])
            if mode == "w":
                gc.freeze()
            write_sandbox.end()
            os.write(1, b"shown\n")
            write_sandbox.move_to_ends()
            log.writerow([3])

    Path("log.csv").write_bytes(b"step\r\n1\r\n2\r\n")
    sandboxed(work)
    assert Path("log.csv").read_text().split() == ["step", "1", "2", "3"]
    assert capfd.readouterr().out == "shown\n"


def test_files_that_were_open_before_are_sandboxed_too():
    with open("log.csv", "w") as log:
        sandboxed(
            lambda: (log.write("repeated\n"), write_sandbox.end(), log.write("new\n"), log.flush()), in_steps=True
        )
    assert Path("log.csv").read_text() == "new\n"


def test_a_library_that_is_loaded_later_is_sandboxed_too(tmp_path):
    source = '#include <stdio.h>\nvoid save(void) { fclose(fopen("out/file", "w")); }'
    command = ["gcc", "-shared", "-fPIC", "-Wl,-z,now,-z,relro", "-o", tmp_path / "writer.so", "-x", "c", "-"]
    subprocess.run(command, input=source, text=True, check=True)

    def work():
        save = ctypes.CDLL(tmp_path / "writer.so").save
        each({"save": save})()
        write_sandbox.end()
        save()

    sandboxed(work)
    assert Path("out/file").read_text() == ""


def test_nothing_of_the_sandbox_is_left_once_the_process_takes_part(tmp_path, monkeypatch):
    def work():
        waiting = subprocess.Popen("read line; echo free > out/file", shell=True, stdin=subprocess.PIPE)
        Path("other").write_text("new")
        write_sandbox.end()
        assert dict(os.environ) == environment
        waiting.communicate(b"\n")

    monkeypatch.setenv("LD_PRELOAD", "libm.so.6")
    environment = dict(os.environ)
    sandboxed(work)
    assert Path("out/file").read_text() == "free\n"
    assert os.listdir(tmp_path / "temporary") == []


def test_the_stand_ins_of_a_killed_process_are_removed_and_no_others(tmp_path):
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            write_sandbox.begin([])
            Path("other").write_text("new")
            os.write(writer, b"1")
            signal.pause()
        finally:
            os._exit(0)
    os.close(writer)
    try:
        with open(reader, "rb", buffering=0) as ready:
            assert ready.read(1)
        write_sandbox.remove_abandoned_folders()
        assert len(os.listdir(tmp_path / "temporary")) == 1
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
    write_sandbox.remove_abandoned_folders()
    assert os.listdir(tmp_path / "temporary") == []


def test_a_long_replay_keeps_only_its_last_saves(tmp_path, monkeypatch):
    def work():
        for step in range(20):
            write_sandbox.tighten([])
            os.makedirs(f"out/{step}")
            Path(f"out/{step}/weights").write_bytes(bytes(1000))
            assert os.listdir(f"out/{step}") == ["weights"]
        assert len([*(tmp_path / "temporary").rglob("weights")]) <= 5

    monkeypatch.setattr(folder, "KEPT_BYTES_MAX", 3000)
    sandboxed(work, in_steps=True)
    assert os.listdir("out") == ["file"]


def test_a_replay_fills_the_caches_of_compilers(tmp_path, monkeypatch):
    caches = [tmp_path / "home/.triton/cache", tmp_path / "home/.cache/torch_extensions", tmp_path / "chosen/inductor"]

    def work():
        os.environ["TORCHINDUCTOR_CACHE_DIR"] = str(caches[2])
        os.environ["CUDA_CACHE_PATH"] = "."
        write_sandbox.tighten([])
        for cache in caches:
            os.makedirs(cache / "key")
            subprocess.run("echo kernel > new; mv new kernel", shell=True, cwd=cache / "key", check=True)
        Path("other").write_text("new")

    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    for name in ("XDG_CACHE_HOME", "TRITON_HOME", "TRITON_CACHE_DIR", "TORCH_EXTENSIONS_DIR"):
        monkeypatch.delenv(name, raising=False)
    sandboxed(work)
    assert [(cache / "key/kernel").read_text() for cache in caches] == 3 * ["kernel\n"]
    assert Path("other").read_text() == "other"


@pytest.mark.parametrize(("variable", "below"), [("HF_HOME", "hub"), ("HF_HUB_CACHE", ""), ("KERNELS_CACHE", "")])
def test_a_replay_downloads_a_kernel_from_the_hub_and_loads_it(variable, below, tmp_path, monkeypatch):
    repository = tmp_path / "cache" / below / "kernels--some--activation"

    def work():
        os.makedirs(repository)
        shutil.copy(library.path(library.SCHEDULING), repository / "blob")
        os.symlink("blob", repository / "kernel.so")
        ctypes.CDLL(str(repository / "kernel.so"))

    monkeypatch.setenv(variable, str(tmp_path / "cache"))
    sandboxed(work, in_steps=True)
    assert (repository / "kernel.so").is_symlink()


def test_a_child_program_moves_its_temporary_files_between_folders():
    code = "import os, tempfile as t; os.rename(t.mkstemp(dir=t.mkdtemp())[1], t.mkdtemp() + '/moved')"
    sandboxed(lambda: subprocess.run([sys.executable, "-IS", "-c", code], check=True), in_steps=True)


def test_a_spare_creates_nothing_before_the_first_workers_have_begun():
    def work():
        write_sandbox.end()
        write_sandbox.begin([], Path("began").absolute(), timeout_s=0)
        each(WRITES, "missing")()

    sandboxed(work)


class Memmap:
    def __init__(self, path):
        self.rows = np.memmap(path, np.uint8, "w+", shape=9)

    def add(self, number):
        self.rows[number] = number

    def close(self):
        self.rows.flush()

    @staticmethod
    def read(path):
        return [number for number in Path(path).read_bytes() if number]


class Sqlite:
    journal_mode = "delete"

    def __init__(self, path):
        self.connection = sqlite3.connect(path, isolation_level=None)
        self.connection.execute(f"pragma journal_mode = {self.journal_mode}")
        self.connection.executescript("drop table if exists steps; create table steps (number)")
        self.close = self.connection.close

    def add(self, number):
        self.connection.execute("insert into steps values (?)", [number])

    @staticmethod
    def read(path):
        return [number for (number,) in sqlite3.connect(path).execute("select number from steps")]


class SqliteWithLog(Sqlite):
    journal_mode = "wal"


class Gzip:
    def __init__(self, path):
        self.file = gzip.open(path, "wt")  # noqa: SIM115
        self.close = self.file.close

    def add(self, number):
        print(number, file=self.file)

    @staticmethod
    def read(path):
        return [*map(int, gzip.decompress(Path(path).read_bytes()).split())]


class Parquet:
    def __init__(self, path):
        self.writer = parquet.ParquetWriter(path, pa.schema({"number": pa.int64()}))
        self.close = self.writer.close

    def add(self, number):
        self.writer.write_table(pa.table({"number": [number]}))

    @staticmethod
    def read(path):
        return parquet.ParquetFile(path).read(use_threads=False)["number"].to_pylist()


class Hdf5:
    def __init__(self, path):
        self.file = pytest.importorskip("h5py").File(path, "w")
        self.close = self.file.close

    def add(self, number):
        self.file[str(number)] = number

    @staticmethod
    def read(path):
        return [*map(int, sys.modules["h5py"].File(path))]


class Lmdb:
    def __init__(self, path):
        self.environment = pytest.importorskip("lmdb").open(path, subdir=False)
        self.close = self.environment.close
        with self.environment.begin(write=True) as transaction:
            transaction.drop(self.environment.open_db(), delete=False)

    def add(self, number):
        with self.environment.begin(write=True) as transaction:
            transaction.put(bytes([number]), b"")

    @staticmethod
    def read(path):
        with sys.modules["lmdb"].open(path, subdir=False) as environment, environment.begin() as transaction:
            return [key[0] for key, _ in transaction.cursor()]


@pytest.mark.parametrize("writer_class", [Memmap, Sqlite, SqliteWithLog, Gzip, Parquet, Hdf5, Lmdb])
def test_a_file_that_stays_open_keeps_what_it_had_and_gets_the_rest(writer_class, capfd):
    def write(numbers):
        writer = writer_class("steps.data")
        write_sandbox.end()
        for number in numbers:
            writer.add(number)
        writer.close()

    write([1, 2, 3])
    sandboxed(lambda: write([4, 5]))
    parts = [writer_class.read(name) for name in ("steps.data", "steps.2.data") if os.path.exists(name)]
    is_continued = writer_class in (Memmap, Sqlite)
    assert parts == ([[1, 2, 3, 4, 5]] if is_continued else [[1, 2, 3], [4, 5]])
    assert ("steps.2.data" in capfd.readouterr().err) != is_continued


def test_a_database_that_the_script_has_removed_begins_empty():
    def create():
        Path("runs.db").unlink(missing_ok=True)
        with contextlib.closing(sqlite3.connect("runs.db")) as connection:
            connection.execute("create table steps (number)")

    create()
    sandboxed(each({"create": create}))


def test_a_temporary_file_of_a_replay_is_a_wrong_result_only_if_it_is_read_as_it_was():
    def work():
        paths = renewed, stale, unused = [Path(tempfile.mkdtemp(), name) for name in ("renewed", "stale", "unused")]
        assert not write_sandbox.has_temporary_files()
        told = queue.Queue()
        write_sandbox.tighten([], on_wrong_result=told.put)
        for path in paths:
            path.write_text("untrained")
            os.utime(path, (2**32, 2**32))
        assert write_sandbox.has_temporary_files()
        write_sandbox.end()
        unused.unlink()
        renewed.write_text("trained")
        assert [renewed.read_text(), stale.read_text()] == ["trained", "untrained"]
        assert "/stale, which a replay has written" in told.get(timeout=30)

    sandboxed(work)
