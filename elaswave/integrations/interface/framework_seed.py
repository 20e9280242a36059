"""Gives a new worker the seed that the first workers gave their framework, if its script has chosen another.

Scripts derive seeds from the time, or from the number of their log folders.
"""

import itertools

from elaswave.base import outages
from elaswave.base.files import write_file
from elaswave.base.log import worker_log
from elaswave.core.joining import wait_for_local_rank
from elaswave.launch.worker import arrival
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.status import this_worker
from elaswave.run.run_folder import has_begun

FILE = "framework-seed-{number}"  # in the run folder
OTHER_SEED = (
    "the script has chosen the seed {own} in a new worker, which trains with the job's seed {of_job}. What its setup "
    "has drawn besides weights and training data may differ; see docs/unedited.md#a-new-seed-at-every-start"
)

_numbers = itertools.count(1)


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
    return int(text)
