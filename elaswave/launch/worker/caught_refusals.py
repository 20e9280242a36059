"""Reports a refusal that an unedited script has caught, as Hydra catches every exception.

Such a script knows nothing of ElasWave, so its handler can't have dealt with the cause. Each refusal is noted where it
is raised. When the script ends, the traceback tells whether the script has caught it, or ElasWave itself.

If the script ends without a further step, the refusal counts as uncaught, whatever status the script chooses. If it
trains on, or its job has already finished, the process ends as usual, but names the refusal and has the status 1.
"""

import atexit
import os
import sys
from collections import deque
from typing import NamedTuple

from elaswave import errors
from elaswave.launch.worker import exit_report
from elaswave.launch.worker.status import failures_at_exit, this_worker

NOTED_MAX = 8  # each keeps the frames of its traceback in memory


class Refusal(NamedTuple):
    error: errors.ElasWaveError
    steps_trained: int


_noted = deque[Refusal](maxlen=NOTED_MAX)


def watch() -> None:
    """Note the refusals of this process from now on."""
    errors.on_refusal = _note


def _note(error: errors.ElasWaveError) -> None:
    """Keep an error by which elaswave refuses the script, so that `_report` can tell at exit if it was caught."""
    _noted.append(Refusal(error, this_worker.steps_trained))
    atexit.unregister(_report)
    atexit.register(_report)  # again, to run before the handler that would end the job as a success


def is_caught_by_script(error: BaseException) -> bool:
    """Return whether the handler of an error, at which its traceback begins, lies outside of ElasWave."""
    trace = error.__traceback__
    return trace is not None and not trace.tb_frame.f_globals.get("__name__", "").startswith("elaswave.")


def _report() -> None:
    """Report at exit that elaswave has refused the script, if the script has caught that error and hidden it.

    The job must not end as a success then.

    The worker ends as if nobody had caught the error. If its training has gone on or is safely over, that comes last.
    """
    refusal = next((noted for noted in reversed(_noted) if is_caught_by_script(noted.error)), None)
    has_uncaught_error = getattr(sys, "last_exc", None) is not None
    if refusal is None or has_uncaught_error or not exit_report.is_worker():
        return
    is_over = this_worker.has_finished and not this_worker.may_fall_back
    if refusal.steps_trained == this_worker.steps_trained and not is_over:
        exit_report.exit_with(refusal.error)
    else:
        text = exit_report.text_of(refusal.error)
        failures_at_exit[os.getpid()] = f"the script has caught an error that it would not get under torchrun: {text}"
