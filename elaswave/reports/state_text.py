"""Words for the present state of a run: its status, and what each worker does."""

from elaswave.base.formatting import counted
from elaswave.reports.ranks import RankState
from elaswave.reports.state import RunState
from elaswave.reports.status import RunStatus
from elaswave.run.events import phase_title

SILENT_STEPS = 10.0
SILENT_S = 5.0
"""A worker is shown as silent after this many usual step times and this many seconds without a commit."""


def describe(run: RunState, status: RunStatus) -> str:
    """Return the run's status in words with its step, such as `failed after step 7 of 100: ...`."""
    knows_end = run.total_steps and (not run.loop or status is RunStatus.FINISHED)
    step = f"step {run.step}" + (f" of {run.total_steps}" if knows_end else "")
    after = f"after {step}" if run.step else "before its first step"
    match status:
        case RunStatus.STARTING:
            return f"starting: {_describe_start(run)}"
        case RunStatus.RUNNING | RunStatus.WAITING:
            return (f"{status}, {step} is done" if run.step else str(status)) + _describe_servers(run)
        case RunStatus.FINISHED if run.total_steps > run.step:
            return f"finished by the script {after}"
        case RunStatus.FAILED if run.error:
            return f"failed {after}: {run.error}"
        case RunStatus.LOST:
            return f"lost {after}: its processes have ended without an error message"
        case _:
            return f"{status} {after}"


def _describe_servers(run: RunState) -> str:
    """Return the status line's suffix about failed inference servers that generate samples; empty if none has."""
    if not run.lost_servers:
        return ""
    what = "waits for a generation server" if run.awaits_server else "failed generation servers"
    return f"; {what}: {', '.join(sorted(run.lost_servers))}"


def _describe_start(run: RunState) -> str:
    nodes = f"{counted(len(run.agents), 'node')} up; " if run.agents else ""
    return f"{nodes}waiting for the workers to load the script, and for missing nodes"


def activity_of(run: RunState, rank_state: RankState, now_t: float, *, ended: bool = False) -> str:
    """Return what the worker of a rank is doing, in words; "free" means that no worker holds the rank.

    `ended` says that the whole run has ended.
    """
    if 0 < run.total_steps <= rank_state.step:
        return "done"
    if ended:
        return "ended"
    if not rank_state.is_member:
        return "free" if run.script is None else "restarting"
    if rank_state.phase:
        return f"recovering: {rank_state.phase}"
    if run.is_waiting:
        return "waiting for others"
    if rank_state.committed_t is None:
        return "joining" if run.script is None else "starting"
    silent_s = now_t - rank_state.committed_t
    if silent_s > max(SILENT_S, SILENT_STEPS * (run.step_s or 0.0)):
        return f"no step for {silent_s:.0f} s"
    return "slow" if rank_state.slowdown > 1 else "training"


def describe_activity(run: RunState, rank_state: RankState, activity: str) -> str:
    """Reword a result of `activity_of` for people; programs read the plain result from `/status.json`."""
    if activity == "free":
        return "left" if rank_state.worker_id in run.left_workers else "dead, not replaced"
    if activity == "slow":
        return f"slow ({rank_state.slowdown:.2g}x)"
    return activity.replace(rank_state.phase, phase_title(rank_state.phase))
