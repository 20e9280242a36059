"""Decides for every engine whether a job that can't go on waits, saves or ends (pure).

A job stands still when it lacks workers, or when an error ends it. `ending` carries the decision out.
"""

from dataclasses import dataclass
from enum import Enum, auto

from elaswave.base.formatting import duration
from elaswave.errors import ConfigError, Differs, ElasWaveError, LaunchError, NumericsError, is_failure
from elaswave.state.checkpoint.lease import NotOwner

TOLD_TO_STOP = "workers were told to stop before a replacement came"


class Way(Enum):
    WAIT = auto()
    SAVE = auto()  # the last committed step; then the job decides again
    END = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Standstill:
    """What decides the way of a job that can't go on.

    Attributes:
        error: what ends this worker; None if the job only lacks workers.
        may_wait: replacements would let the job go on, and may still come; see `why_wait_ends`.
        is_at_risk: the state may not outlast the wait, as some workers are about to leave.
        has_state: the last committed step is still in memory.
        is_unsaved: no checkpoint has that step, and the job has not tried to write one.
        is_wanted: the settings don't forbid a last checkpoint.
    """

    error: BaseException | None = None
    may_wait: bool = False
    is_at_risk: bool = False
    has_state: bool = True
    is_unsaved: bool = True
    is_wanted: bool = True


def choose_way(standstill: Standstill) -> Way:
    """Return what the job does next. It never ends with a good state that it could save."""
    error = standstill.error
    is_good = standstill.has_state and (error is None or _leaves_good_state(error))
    has_to_save = is_good and standstill.is_unsaved and standstill.is_wanted
    if error is None and standstill.may_wait:
        return Way.SAVE if has_to_save and standstill.is_at_risk else Way.WAIT
    return Way.SAVE if has_to_save else Way.END


def why_wait_ends(*, is_told_to_stop: bool, is_coming: bool, waited_s: float, limit_s: float) -> str:
    """Return why the survivors wait no longer for replacements; empty if they go on waiting."""
    if is_told_to_stop:
        return TOLD_TO_STOP
    if not is_coming:
        return "no replacement is coming"
    return f"no replacement has come within {duration(limit_s)}" if waited_s > limit_s else ""


def _leaves_good_state(error: BaseException) -> bool:
    """Return whether an error ends a worker whose last committed step is worth saving.

    It isn't if the state is damaged or incomplete, or if the job or its folder is no longer this worker's.
    """
    if isinstance(error, ElasWaveError):
        is_harmless = isinstance(error, ConfigError | NumericsError | LaunchError | TimeoutError)
        return is_harmless and not isinstance(error, Differs | NotOwner)
    return is_failure(error)
