"""Gives a new worker the seed that the first workers gave their framework, if its script has chosen another.

Scripts derive seeds from the time, or from the number of their log folders. The new worker's setup has then drawn with
another seed. The first workers leave digests of their arrays and long lists, by which it finds those that it has drawn.
"""

import itertools
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path

from elaswave.base import outages
from elaswave.base.files import write_file
from elaswave.base.log import worker_log
from elaswave.core.joining import wait_for_local_rank
from elaswave.core.wrong_results import note_left_out
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.launch.worker import arrival
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.status import this_worker
from elaswave.run.run_folder import has_begun
from elaswave.script.loop.loop import Loop
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.objects import ARRAYS, LONG_CONTAINER
from elaswave.script.variables.values import UNKNOWN, Values

FILE = "framework-seed-{number}"  # in the run folder
OTHER_SEED = (
    "the script has chosen the seed {own} in a new worker, which trains with the job's seed {of_job}. Single numbers "
    "that its setup has drawn may differ; see docs/unedited.md#a-new-seed-at-every-start"
)
DRAWN = "a new worker's setup has drawn another {paths} than the first workers'; give the script a fixed seed"

_numbers = itertools.count(1)
_due = list[Callable[[Loop], None]]()  # when the setup for the last seed is over


def seed_of_job(own: int) -> int:
    """Return the seed for the script's next training: `own`, or in a new worker the one that the first workers used.

    Every worker must call this equally often.
    """
    folder = arrival.first_folder()
    if folder is None or not is_worker():
        return own
    path = folder / FILE.format(number=next(_numbers))
    has_joined = this_worker.epoch >= 0  # the membership epoch is negative until then
    if not (this_worker.has_joined_late if has_joined else arrival.is_late()):
        outages.attempt(lambda: write_file(path, str(own)), None)
        _due[:] = [partial(_leave_digests, path)]
        return own

    def stored() -> str:
        return outages.attempt(path.read_text, "")

    if not (has_joined or stored() or has_begun(folder)):  # a spare that is ahead of the first workers
        wait_for_local_rank(until=lambda: bool(stored()) or has_begun(folder))
    if not (text := stored()).isdecimal():
        outages.attempt(lambda: write_file(path, str(own), overwrites=False), None)
        return own
    if int(text) != own:
        worker_log.warning(OTHER_SEED.format(own=own, of_job=text))
        _due[:] = [partial(_await_state, path)]
    return int(text)


def watch_setup(loop: Loop) -> None:
    """Note what the script's setup has made, so that a new worker with another seed finds what it has drawn."""
    if _due:
        _due.pop()(loop)


def _digests_in(loop: Loop) -> dict[str, str]:
    """Return the digests of the script's arrays and long lists, by path. Of a large array, a sample is read."""
    values = Values(loop.script.roots(), loop.script.kept_ids(), read_max=0, reads_optimizers=False)
    return {
        path: f"{value.digest:x}"
        for path, value in values.by_path.items()
        if issubclass(type(value.thing), ARRAYS) or (type(value.thing) is list and len(value.thing) > LONG_CONTAINER)
        if value.digest != UNKNOWN
    }


def _leave_digests(seed_file: Path, loop: Loop) -> None:
    text = " ".join(_digests_in(loop).values())
    outages.attempt(lambda: write_file(seed_file.with_suffix(f".{os.urandom(8).hex()}"), text), None)


def _await_state(seed_file: Path, loop: Loop) -> None:
    ranks_of(loop).first_step_checks.append(partial(_check_drawn, seed_file, _digests_in(loop), loop))


def _check_drawn(seed_file: Path, of_setup: dict[str, str], loop: Loop) -> None:
    """Fail the job at its end if this worker still holds a value of its setup that none of the first workers had."""
    files = seed_file.parent.glob(f"{seed_file.name}.*")
    known = {digest for file in files for digest in outages.attempt(file.read_text, "").split()}
    if drawn := sorted(path for path, digest in _digests_in(loop).items() & of_setup.items() if digest not in known):
        note_left_out(DRAWN.format(paths=format_paths(drawn)))
