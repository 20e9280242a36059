"""A script that has begun again destroys no file of its earlier start, however it writes."""

import os
import shutil
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from elaswave.launch.bootstrap import EXIT_REFUSED
from elaswave.launch.restarts import earlier_files
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE

BEST = Path("out/best.npy")


def replace_by_rename() -> None:
    Path("new").write_text("worse")
    Path("new").replace(BEST)


WRITERS = {
    "open": lambda: BEST.write_text("worse"),
    "numpy": lambda: np.save(BEST, np.ones(1)),
    "torch": lambda: torch.save(torch.ones(1), BEST),
    "safetensors": lambda: save_file({"weight": torch.ones(1)}, BEST),
    "rename": replace_by_rename,
    "rmtree": lambda: shutil.rmtree("out"),
}


@pytest.fixture(autouse=True)
def _earlier_start(tmp_path: Path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv(RUN_FOLDER_VARIABLE, str(tmp_path / "run"))
    Path("run").mkdir()
    BEST.parent.mkdir()
    BEST.write_text("best")


def restart(*actions) -> int:
    """Run a restarted script in a fork, and return its exit code."""
    if (pid := os.fork()) == 0:
        try:
            earlier_files.keep(time.time() - 60)
            for action in actions:
                action()
            os._exit(0)
        finally:
            os._exit(1)
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])


def kept() -> list[str]:
    return [path.read_text() for path in Path("run").glob("earlier_files/*/old/**/*") if path.is_file()]


@pytest.mark.parametrize("writer", WRITERS)
def test_the_file_of_the_earlier_start_is_kept(writer):
    assert restart(WRITERS[writer]) == 0
    assert kept() == ["best"]
    assert "run/earlier_files" in earlier_files.describe_kept("train.py")
    assert earlier_files.put_back() == [str(BEST.resolve())]
    assert BEST.read_text() == "best"


def test_further_restarts_keep_the_first_one():
    for _ in range(2):
        assert restart(WRITERS["open"], WRITERS["rename"]) == 0
    assert kept() == ["best"]


def test_nothing_is_kept_of_logs_of_the_setup_of_new_files_or_after_a_resume():
    def append() -> None:
        with BEST.open("a") as log:
            log.write("more")

    Path("data").write_text("prepared before the first step")
    os.utime("data", (1000, 1000))
    own_file = Path("own")
    assert restart(append, Path("data").unlink, lambda: own_file.write_text("new"), own_file.unlink) == 0
    assert not kept()
    assert restart(WRITERS["open"], earlier_files.release, WRITERS["open"]) == 0
    assert not kept()


def test_the_script_is_stopped_before_it_replaces_a_file_that_cannot_be_kept():
    os.truncate(BEST, size := 1 << 42)  # sparse, and larger than any room for it
    assert restart(WRITERS["open"]) == EXIT_REFUSED
    assert BEST.stat().st_size == size
    assert f"stopped before it replaced {BEST}" in earlier_files.describe_stop("train.py")
