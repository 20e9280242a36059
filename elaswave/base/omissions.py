"""Lets a job go on without something that it has failed to inspect, encode or report, and names that once.

What follows depends on the work that has failed, also in scripts that import ElasWave:

- Inspecting the script's variables between steps: new workers replay those steps, and don't skip them.
- Encoding an entry of a framework's log that is no data, such as a figure: new workers get None. Arrays and tensors
  arrive.
- Recording a step's events: the job goes on without them.
- Storing the script's variables in a checkpoint: it is written without them, and resumes only with `may_lose`.
- Capturing a rank's variables, or admitting a worker: the worker fails. If that ends the job, the job saves.
"""

import traceback
from collections.abc import Generator
from contextlib import contextmanager

from elaswave.base.log import Notices
from elaswave.errors import ElasWaveError

TOLD_MAX = 20
BOOKKEEPING = (
    "elaswave.script.variables.",
    "elaswave.script.replay.inspection",
    "elaswave.script.loop.membership.admission",
)
"""Name prefixes of the modules whose work only serves a recovery, so that no script would fail there without the
job."""

_notices = Notices(limit=TOLD_MAX)


def tell(lack: str, error: Exception) -> None:
    """Warn once that the job goes on without something because of `error`; the text `lack` says without what."""
    _notices.tell(lack, f"{lack} ({traceback.format_exception_only(error)[-1].strip()})")


@contextmanager
def tolerated(lack: str) -> Generator[None]:
    """Turn an unforeseen error in the block into one warning that names `lack`, and go on after the block.

    An ElasWaveError is raised as usual. The block must not communicate with other workers.
    """
    try:
        yield
    except ElasWaveError:
        raise
    except Exception as error:
        tell(lack, error)


def is_of_bookkeeping(error: BaseException) -> bool:
    """Return whether an error arose in work that only serves a recovery, and so may be the job's and not the script's.

    That work is reading the script's variables, and admitting a worker.
    """
    modules = (str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_tb(error.__traceback__))
    return any(module.startswith(BOOKKEEPING) for module in modules)
