"""Sets a job up for a framework's training loop, and closes that loop.

Call `choose_engine` before anything else that needs the job's loop, and only once the models are sharded.
"""

from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from elaswave.config import Config
from elaswave.engines.selection import loop_for_kept_models
from elaswave.integrations.interface.framework_seed import watch_setup
from elaswave.integrations.ranks.ranks import supply_ranks
from elaswave.job import Job, loop_of
from elaswave.script.loop.kind import LoopKind
from elaswave.script.loop.main_worker.trackers import Trackers
from elaswave.script.variables.objects import class_of_script
from elaswave.state.placeholders import is_sharded


def config(job: Job) -> Config:
    return job.member.config


def choose_engine(job: Job, model: nn.Module) -> bool:
    """Choose the engine for the kept models, and return whether the model is sharded.

    Call this first, as each engine has its own loop.
    """
    return any(map(is_sharded, model.parameters())) or not loop_for_kept_models(job).engine.computes_alone


def follow_framework(
    job: Job,
    kind: LoopKind,
    *,
    after_handover: Callable[[], None],
    held: Sequence[Any] = (),
    structure: Callable[[], dict[str, Any]] = dict,
    steps_by_closure: bool = False,
    replays_batches: bool = True,
    runs_ahead: bool = False,
) -> None:
    """Configure the job's next loop for a framework that drives it, and whose whole state the job has registered.

    Args:
        kind: the loop's world size, and the rules for its data.
        after_handover: called in a new worker that has loaded the state within a step.
        held: objects that the framework calls, such as callbacks. Instances of the script's classes count as
            variables of the script.
        structure: returns what the kept state lacks, so that only a replay can create it.
        steps_by_closure: whether the optimizer's step computes the batches, through a closure.
        replays_batches: whether a replayed step needs its batches.
        runs_ahead: whether the step before an interrupted one may be offered again, too; see docs/sharded.md.
    """
    supply_ranks(job)
    loop = loop_of(job)
    loop.status.kind = kind
    loop.adapter.after_handover = after_handover
    loop.adapter.may_run_ahead &= runs_ahead
    loop.script.note_held([*filter(class_of_script, held)])
    watch_setup(loop)
    loop.replayed.inspector.framework_structure = structure
    loop.optimizer_hooks.steps_by_closure |= steps_by_closure
    loop.replayed.needs_batches &= replays_batches


def vouch_for(job: Job, kept_object: Any) -> None:
    """Declare that a kept object's state can always be sent to new workers, so that the job doesn't check it."""
    loop_of(job).kept.vouch_for(kept_object)


def trackers(job: Job) -> Trackers:
    """Return the runs of experiment trackers, which the next main worker continues."""
    return loop_of(job).reports.trackers


def drop_read_ahead(job: Job) -> None:
    """Forget the batches that were loaded ahead, so that the next ones are read anew."""
    loop_of(job).data.batches.close()


def leave_loop(job: Job) -> None:
    """Close the loop when the framework has stopped, although the job has offered a further step."""
    loop_of(job).close_left_step()
