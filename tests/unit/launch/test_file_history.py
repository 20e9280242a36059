"""The setup of a new worker finds the files as they were when the training began, whatever that has written."""

import glob
import os
import shutil
import subprocess
import tempfile
import traceback
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file

from elaswave.base.background_writes import background
from elaswave.launch import write_sandbox
from elaswave.launch.write_sandbox import file_history, history


@pytest.fixture(autouse=True)
def earlier_run(tmp_path, monkeypatch):
    for name in ("work/out/checkpoint-4/shards", "run", "temporary"):
        (tmp_path / name).mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "work")
    monkeypatch.setenv("TMPDIR", str(tmp_path / "temporary"))
    monkeypatch.setattr(tempfile, "tempdir", None)
    for name in ("last.pt", "checkpoint-4/model", "checkpoint-4/shards/1"):
        Path("out", name).write_text(f"earlier {name}")
    Path("out/latest").symlink_to("checkpoint-4")


def in_worker(*parts, is_new=False, is_main=True):
    """Run the parts of a script in a fork; returns the last result, as text."""
    reader, writer = os.pipe()
    if (pid := os.fork()) == 0:
        try:
            run = Path("../run").resolve()
            file_history.watch(run, [str(run)], is_main=is_main)
            if is_new:
                write_sandbox.begin([str(run)])
            os.write(writer, str([part() for part in parts][-1]).encode())
            os._exit(0)
        except BaseException:
            os.write(writer, traceback.format_exc().encode())
        finally:
            os._exit(1)
    os.close(writer)
    with open(reader) as pipe:
        result = pipe.read()
    assert os.waitpid(pid, 0)[1] == 0, result
    return result


def begin_training(index=0):
    file_history.begin_training(index)
    assert background.flush()


def look_around():
    """All ways in which scripts look for their checkpoints."""
    paths = sorted(glob.glob("out/**", recursive=True))
    return [
        paths,
        [(Path(path).read_bytes(), os.stat(path).st_mtime_ns) for path in paths if os.path.isfile(path)],
        sorted((entry.name, entry.is_dir(), entry.is_symlink()) for entry in os.scandir("out")),
        sorted(os.listdir(os.open("out", os.O_RDONLY))),
        [look(name) for name in ("out/new", "out/../out/new/a/b") for look in (os.path.lexists, can_open)],
        os.path.realpath("out/latest"),
        subprocess.check_output("ls out out/latest/; cat out/last.pt", shell=True),
    ]


def can_open(path):
    return os.access(path, os.R_OK) and os.open(path, os.O_RDONLY) > 0


def write(path, text="later"):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def rotate():
    for step in (8, 12):
        write("out/tmp/model")
        os.rename("out/tmp", f"out/checkpoint-{step}")
        os.remove("out/latest")
        os.symlink(f"checkpoint-{step}", "out/latest")
        shutil.rmtree(f"out/checkpoint-{step - 4}")


def swap_folders():
    write("out/tmp/model")
    write("out/tmp/shards/2")
    os.rename("out/checkpoint-4", "out/before")
    os.rename("out/tmp", "out/checkpoint-4")


def append():
    with open("out/last.pt", "a") as file:
        file.write("later")


SAVES = {
    "torch": lambda: [torch.save(torch.ones(3), f"out/{name}") for name in 2 * ("new", "last.pt")],
    "safetensors": lambda: [save_file({"a": torch.ones(3)}, f"out/{name}") for name in ("new", "last.pt")],
    "folders": lambda: write("out/new/a/b"),
    "renamed into place": lambda: [os.replace(tempfile.mkstemp()[1], f"out/{name}") for name in ("new", "last.pt")],
    "with a backup": lambda: (os.rename("out/last.pt", "out/new"), write("out/last.pt")),
    "into the backup": lambda: (os.rename("out/last.pt", "out/new"), write("out/last.pt"), write("out/new")),
    "removed first": lambda: [(write(path), os.remove(path), write(path)) for path in ("out/new", "out/last.pt")],
    "through a link": lambda: (write("out/latest/model"), write("out/latest/more")),
    "rotated": rotate,
    "swapped": swap_folders,
    "appended": append,
}


@pytest.mark.parametrize("name", SAVES)
def test_a_setup_finds_what_the_first_ones_found_and_a_replay_what_is_there(name):
    before = in_worker(look_around)
    in_worker(look_around, begin_training)
    now = in_worker(begin_training, SAVES[name], look_around)  # another worker than the one that has read them
    assert before != now == str(look_around())
    assert in_worker(look_around, is_new=True) == before
    assert in_worker(begin_training, look_around, is_new=True) == now
    assert [*Path("../run").rglob("*.pt"), *Path("../run").rglob("checkpoint-*")] == []


def test_files_of_the_setup_of_other_programs_and_of_elaswave_stay_visible():
    in_worker(
        lambda: (write("data/cache"), file_history.leave_out(["data/saved/step-"])),
        begin_training,
        lambda: (write("data/saved/step-1"), write("data/saved/last.pt")),
    )
    write("data/foreign")
    found = in_worker(lambda: sorted(path.name for path in Path("data").rglob("*")), is_new=True)
    assert found == str(["cache", "foreign", "saved", "step-1"])


@pytest.mark.parametrize("look", [os.listdir, os.scandir, lambda _: filter(os.path.exists, ["runs/0", "runs/1"])])
def test_a_folder_of_the_setup_appears_at_the_same_line_and_data_stays(look):
    def count():
        return len([*look("runs")]) if os.path.isdir("runs") else 0

    def setup():
        has_prepared = os.path.exists("data") or write("data/rows")
        os.makedirs(folder := f"runs/{count()}")
        write(f"{folder}/config")
        return folder, count(), Path("data/rows").read_text(), has_prepared

    assert in_worker(lambda: (setup(), begin_training())[0]) == str(("runs/0", 1, "later", None))
    assert in_worker(lambda: (count(), begin_training())[0], is_main=False) == "1"  # as behind a barrier
    assert in_worker(setup, is_new=True) == str(("runs/0", 1, "later", True))
    assert in_worker(count, is_new=True, is_main=False) == "1"


@pytest.mark.parametrize("lists_it", [False, True])
def test_an_output_folder_that_the_setup_has_filled_seems_empty_unless_that_lists_it(lists_it):
    def setup():
        if not os.path.exists("result"):
            write("result/log")
        return os.path.exists("result/log") and lists_it and os.listdir("result")

    in_worker(setup, begin_training, lambda: write("result/last.pt"))
    assert in_worker(lambda: os.listdir("result"), is_new=True) == str(["log"] * lists_it)


def test_no_file_is_missing_from_a_listing_after_many_lookups():
    for number in range(1000):
        write(f"data/{number}")
    missing = (f"{number}/" * 40 for number in range(2500))  # so many lookups give the filters false hits
    in_worker(lambda: [*map(os.path.exists, missing)], lambda: os.listdir("data"), begin_training)
    assert in_worker(lambda: len(os.listdir("data")), is_new=True) == "1000"


def test_a_later_training_finds_the_results_of_earlier_ones_and_not_its_own():
    def read():
        return {path.name: path.read_text() for path in Path().glob("*.pt")}

    in_worker(
        *(begin_training, lambda: write("best.pt", "first"), file_history.end_training, read),
        *(lambda: begin_training(1), lambda: (write("best.pt"), write("second.pt"))),
    )
    assert in_worker(read, is_new=True) == "{}"
    assert in_worker(begin_training, read, is_new=True) == str({"best.pt": "first"})


def test_a_new_worker_notes_its_own_files_once_it_has_joined():
    before = in_worker(look_around)
    in_worker(look_around, begin_training, write_sandbox.end, rotate, is_new=True)
    assert os.path.exists("out/checkpoint-12")
    assert in_worker(look_around, is_new=True) == before


def test_a_setup_that_writes_to_a_hidden_path_reads_its_own_and_changes_nothing():
    in_worker(begin_training, lambda: write("out/new/file"))
    assert in_worker(lambda: write("out/new/file", "own"), Path("out/new/file").read_text, is_new=True) == "own"
    assert Path("out/new/file").read_text() == "later"


def test_nothing_is_kept_that_no_setup_has_read_and_no_mark_outlasts_its_file():
    def train():
        shutil.rmtree("out/checkpoint-4")
        for step in range(50):
            write(f"out/{step}.tmp")
            os.replace(f"out/{step}.tmp", "out/last.pt")

    in_worker(begin_training, train)
    record = Path("../run", history.FOLDER, "0")
    assert not (record / "old").exists()
    assert sum(path.is_file() for path in (record / "new").rglob("*")) <= 1


def test_a_line_says_if_the_earlier_checkpoint_was_too_large_to_keep(capfd):
    os.truncate("out/last.pt", 1 << 40)  # it takes no space
    in_worker(lambda: can_open("out/last.pt"), begin_training, lambda: (write("out/last.pt"), write("out/new")))
    assert in_worker(lambda: can_open("out/new"), is_new=True) == "True"
    assert f"no room for the earlier {Path.cwd()}/out/last.pt" in capfd.readouterr().err


@pytest.mark.parametrize(
    ("is_hidden", "name", "is_named"), [(0, "last.pt", 1), (1, "last.pt", 0), (0, "latest/model", 0)]
)
def test_a_setup_that_has_opened_what_the_training_has_written_is_known(is_hidden, name, is_named, monkeypatch):
    in_worker(Path("out/last.pt").read_text, begin_training, lambda: write("out/last.pt"))
    monkeypatch.setenv(history.PRESENT_VARIABLE, "" if is_hidden else "1")
    found = in_worker(Path("out", name).read_text, file_history.read_from_present, is_new=True)
    assert found == (str(Path("out/last.pt").resolve()) if is_named else "")
