"""One order of the data for an unedited script that shuffles it without a seed.

Each process begins with a seed that it has drawn itself, so as under torchrun no two draw the same numbers. Only if
their training data then differ do the workers start again, with the seed of the first one that had its data. Later
processes of the run begin with that seed, and its checkpoints name it.

Importing this module must not import torch.

The workers start again only once, and a message says so. The seed is for `random`, `numpy.random` and torch's generator
of the CPU, and every job draws a new one. A run that resumes a checkpoint starts again with the seed that it names.
"""

import json
import os
import random
import secrets
import sys
from collections.abc import Mapping
from contextlib import suppress
from functools import cache, partial
from typing import Any

from elaswave.base import outages
from elaswave.base.files import write_file
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.launch import mailbox
from elaswave.launch.bootstrap import EXIT_GOES_BACK
from elaswave.launch.worker import arrival, hidden_output
from elaswave.launch.worker.import_hooks import AfterImport

START_SEED = Patch(
    name="start-seed",
    reads=("sys:meta_path",),
    reason=(
        "The global generators of Python, NumPy and torch get a random seed as they are imported. It is known, so "
        "workers that have shuffled their data differently can begin again with the same one."
    ),
    tested="python",
    switch="Seed them in the script, or `ELASWAVE_OWN_PROCESSES=1`.",
)

KEY = "start_seed"  # in checkpoints
FIRST_DATA_FILE = "first-data.json"  # in the run folder: the seed and the data of the first worker
COMMON_SEED_FILE = "start-seed"  # there too, once the data have differed
TOLD_FILE = "start-seed.told"
DRAWN = 1 << 62  # with this bit a seed is too large to be taken for one of the script's
OTHER_DATA = "the workers have different training data, so they begin again with one seed for what the script draws"
OF_RUN = "the run has drawn its data without a seed, so the workers begin again with the random numbers that it had"

_own_seed: int | None = None


def install() -> None:
    """Seed the global generators of Python, NumPy and torch with the run's common seed, or else with a drawn one.

    Call this before the script's first line. The generators of devices stay as they are.
    """
    global _own_seed
    START_SEED.check()
    _own_seed = common_seed() or DRAWN | secrets.randbits(62)
    random.seed(_own_seed)
    AfterImport(["numpy.random"], partial(_seed_numpy, _own_seed)).begin()
    AfterImport(["torch"], partial(_seed_torch, _own_seed)).begin()


def _seed_numpy(seed: int, module: str) -> None:
    sys.modules[module].seed(divmod(seed, 1 << 32))  # NumPy takes a large seed as 32-bit words


def _seed_torch(seed: int, module: str) -> None:
    sys.modules[module].default_generator.manual_seed(seed)


def common_seed() -> int | None:
    """Return the seed that all workers of the run must begin with; None unless one was agreed on."""
    folder = arrival.first_folder()
    text = "" if folder is None else outages.attempt((folder / COMMON_SEED_FILE).read_text, "")
    return int(text) if text.isdecimal() else None


@cache
def marks() -> dict[str, int]:
    """Return the entry that names the seed in a checkpoint; empty unless the data depend on the seed.

    Call this once all workers have joined.
    """
    return {KEY: _own_seed} if _own_seed is not None and _own_seed == common_seed() else {}


def compare_data(identity: str) -> None:
    """End this process to begin again with the first worker's seed, if its training data differ from that one's.

    `identity` is a text that identifies the data. Call this before the worker joins the job. The call waits for nobody;
    if the run folder isn't shared, the job compares the data.
    """
    folder = arrival.first_folder()
    if _own_seed is None or folder is None:
        return
    path = folder / FIRST_DATA_FILE

    def first() -> Any:
        """Return the first worker's seed and data identity; publish this worker's if it is the first."""
        if not (arrival.is_late() or path.exists()):
            write_file(path, json.dumps([_own_seed, identity]), overwrites=False)
        return json.loads(path.read_text())

    with suppress(ValueError):  # a mounted bucket may show a file before it is whole
        seed, first_identity = outages.attempt(first, (_own_seed, identity))
        if seed != _own_seed and first_identity != identity:
            _begin_again(seed, OTHER_DATA)


def follow(saved: Mapping[str, Any]) -> None:
    """Restart this process with the seed in a checkpoint's metadata, `saved`, if it has begun with another one.

    Call this when the run resumes from that checkpoint, before this worker has joined the job.
    """
    if _own_seed is not None and saved.get(KEY, _own_seed) != _own_seed and common_seed() in (None, saved[KEY]):
        _begin_again(saved[KEY], OF_RUN)


def _begin_again(seed: int, why: str) -> None:
    """Publish the random seed that all workers must use, and exit so that the agent restarts this worker with it.

    This returns instead if the next process would not find the seed.
    """
    folder = arrival.first_folder()
    if folder is None:
        return
    if common_seed() is None and not arrival.is_spare():
        with suppress(OSError), (folder / TOLD_FILE).open("x"):  # only the worker that creates the file logs
            log.info(why)
    outages.attempt(lambda: write_file(folder / COMMON_SEED_FILE, str(seed), overwrites=False), None)
    if common_seed() not in (None, _own_seed) and mailbox.post(mailbox.Topic.BEGINS_AGAIN, True):
        hidden_output.flush_streams()
        os._exit(EXIT_GOES_BACK)  # without the script's handlers, which might save an untrained model
