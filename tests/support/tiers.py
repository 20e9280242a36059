"""Which target of the Makefile runs a test, and which adapters and engines it is about."""

import re
import zlib
from functools import cache
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
CHECKED = ("unit", "simulation")  # the folders in which `make check` looks
STARTS_PROCESSES = re.compile(r"\b(subprocess|multiprocessing|os\.fork|num_workers|MiniJob|Starter|Terminal|warm\.)")
LONG_FILES = ("unit/test_on_device.py", "unit/base/kernels/test_in_triton.py", "multiprocess/test_package.py")
"""They begin first: at the end of a run, each would leave all other cores idle."""
TOPICS = {
    "trainer": r"(?<!launch_)trainer(?!s)|transformers|trl",
    "trl": r"trl|sharded_trainer",
    "accelerate": r"accelerate",
    "lightning": r"lightning|fabric",
    "torchtitan": r"torchtitan",
    "automodel": r"automodel",
    "deepspeed": r"deepspeed|zero_scripts",
    "unedited": r"unedited|around_training|restarts",
    "loop": r"loop|main_worker|newcomer|skipping|several_trainings|work_done_again|explicit|wrong_results",
    "sharded": r"sharded|trainer_shards|frozen_weights|torchtitan|automodel|zero\d|zero_scripts",
    "pipeline": r"pipeline|layers|test_(kills|grids|swaps|flips|modes|models|policies|campaign|checkpoints|slow)\.py",
    "control": r"simulation/|control|test_(hosts|many_nodes)\.py",
}
"""By marker, what the id of a test has."""


def markers_of(path: Path, test_id: str) -> list[str]:
    topics = [topic for topic, pattern in TOPICS.items() if re.search(pattern, test_id)]
    return [*topics, *["processes"] * starts_processes(path)]


@cache
def starts_processes(path: Path) -> bool:
    if path == TESTS / "test_architecture.py":  # only the linters
        return False
    return path.relative_to(TESTS).parts[0] not in CHECKED or bool(STARTS_PROCESSES.search(path.read_text()))


def is_long(path: Path) -> bool:
    return path.as_posix().endswith(LONG_FILES)


def is_left_out(path: Path, marker_expression: str) -> bool:
    """Whether a tier has no test of a file. Each process of pytest would import it only to deselect them."""
    if not re.fullmatch(r"(not )?\w+( and (not )?\w+)*", marker_expression):
        return False
    terms = marker_expression.split(" and ")
    if starts_processes(path) and "not processes" in terms:
        return True
    by_hand = ["smoke", *["processes"] * (not starts_processes(path))]
    return any(marker in terms and f"mark.{marker}" not in path.read_text() for marker in by_hand)


def is_in_part(path: Path, part: str) -> bool:
    """Whether a share such as `3/4` has this file. Its name alone decides, so a new file moves no other."""
    match = re.fullmatch(r"(\d+)/(\d+)", part)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise pytest.UsageError(f"{part!r} is no share such as 3/4")
    return zlib.crc32(path.name.encode()) % int(match[2]) == int(match[1]) - 1
