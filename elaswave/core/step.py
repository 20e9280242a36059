"""A training step, for every engine: compute, reduce, update, commit; then members may leave and join.

```
join --> compute --> reduce, vote --> update --> commit --> snapshot --> members leave or join
            ^             |                        |                               |
            |             +---- a member fails ----+--> recover                    |
            +<---------------------------------------------+<----------------------+
```

A step counts once all members have agreed to commit it. After a failure, `recovery` brings the survivors to the last
such step, and they go on from there. What a script needs besides its training is in `step_hooks`.

The script drives the loop, so each part runs where the script calls back into ElasWave. A script with attempts gets its
steps from `offer_steps`, and its optimizer calls `finish_step`. A script's own loop reduces at the end of `for batch in
step`, steps its own optimizer, and reaches `commit_step` when it asks for the next step.
"""

import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import compress
from signal import SIGINT
from typing import Any

from elaswave.base.profiler import profiled
from elaswave.communicator.group import Group
from elaswave.communicator.reports import Reports, exchange
from elaswave.core import ending, step_hooks
from elaswave.core.engine import StepResult
from elaswave.core.joining import take_rank
from elaswave.core.member import Member
from elaswave.core.recovery import START, rearrange, recover
from elaswave.errors import ConfigError, Damaged, Dismissed, LaunchError, Overtaken, PeerLost
from elaswave.run.events import StepPart

NO_STEP = (
    "its block has ended without an update, so the step would repeat for ever. Call `step()` of the handle that "
    "job.shard has returned, not of your own optimizer, in every attempt; to stop, use `break`"
)

Gather = Callable[[list[Any]], Reports]  # this member's report -> the reports of all


def offer_steps[Attempt](member: Member, make_attempt: Callable[[], Attempt]) -> Iterator[Attempt]:
    """Drive the training loop: join the job, and yield an attempt at each step until that step is committed.

    A step that a failure interrupts is yielded again. Each attempt lies between `begin_attempt` and `end_attempt`.

    A spare waits in here until it is needed. A worker that leaves early, or was never needed, exits in here: code after
    the loop runs only on workers that have trained to the end.

    Raises ConfigError if two attempts in a row end with neither a commit nor a recovery. A script may skip one, as to
    evaluate first.
    """
    was_skipped = False
    try:
        _join(member)
        while _has_next_step(member):
            step_before = member.step
            recovery_before = member.last_recovery
            is_repeated = member.body.is_owed
            try:
                yield make_attempt()  # the script computes its batches, and calls `finish_step`
            except GeneratorExit:
                if ending.is_generator_left_by_choice():
                    ending.leave_loop(member)
                raise
            has_updated = member.step != step_before or (is_repeated and not member.body.is_before_update)
            member.body.end()
            is_skipped = not (has_updated or member.has_left) and member.last_recovery is recovery_before
            if is_skipped and was_skipped:
                raise ConfigError("attempt", f"step {member.step + 1}", NO_STEP)
            was_skipped = is_skipped
    except Overtaken:
        member.body.pass_training()
    except Dismissed as dismissed:
        ending.note_dismissal(member, dismissed)
    finally:
        member.body.end_loop()
    if member.has_left:
        sys.exit(ending.exit_status(member))  # the job continues or has ended without this worker


def _join(member: Member) -> None:
    """Get a rank, and enter the first view. That is a recovery, too: the worker gets its plan and its state there."""
    member.body.begin()
    if member.body.is_overtaken():
        raise Overtaken
    member.engine.prepare()
    take_rank(member)
    step_hooks.on_start(member)
    member.engine.begin()
    try:
        recover(member, START, member.view)  # a later training begins in the view of the last
    except Dismissed:
        if member.last_recovery is None:
            raise
        training = f"that of rank {member.rank} begins training {member.training_index + 1}"
        raise LaunchError(f"other workers have ended their scripts, and {training}") from None


def _has_next_step(member: Member) -> bool:
    """Do what is due between two attempts; return False if this worker has left, or all have finished. Collective.

    Each of these may end in a recovery, which can take a step back or let others leave, so all is asked again.
    """
    while not member.has_left:
        if not step_hooks.before_step(member):
            continue
        if member.body.is_owed:  # the others meet this worker only when it has repeated the last step's code
            return True
        if member.step >= member.last_step:
            if ending.finish_together(member):
                return False
        elif member.leaving.leavers:  # the last recovery has made it safe for further ones to leave
            change_members(member)
        else:
            return True
    return False


def begin_attempt(member: Member) -> None:
    """Record that the script begins an attempt of the next step, and so is past its setup."""
    member.finish_line.enter_step(member.step + 1)
    member.main_role.end_setup()


def finish_step(member: Member) -> None:
    """Reduce the gradients, update the weights and commit, once this worker has computed its batches.

    Raises PeerLost or Damaged only before the commit.
    """
    member.body.reach_update()
    if member.body.is_repeating:
        return
    member.engine.reduce()
    member.engine.update()
    commit_step(member)


def commit_step(member: Member) -> None:
    """Commit the step after the optimizer's update, and snapshot it so that it survives the failure of any worker."""
    result = member.engine.agree_on_step()
    if result is not None:
        record_commit(member, result)
        member.liveness.note_point(member.step, StepPart.SNAPSHOT)  # a slow checkpoint is no hang
        with profiled(StepPart.SNAPSHOT):
            member.engine.secure_step()


def record_commit(member: Member, result: StepResult) -> None:
    """Advance this worker's counters, timings and events for a step that all members have agreed to commit.

    A recovery calls this, too, if a failure came between the vote and here.
    """
    member.ownership.check()
    member.set_step(result.number)
    member.set_loss(result.loss)
    member.mark_begun()
    member.collective_backend.note_commit()
    step_hooks.after_commit(member)
    member.restart.note_commit()
    member.checkpoints.note_commit(result.number)
    if member.milestones is not None:
        member.milestones.poll()
    if member.engine.takes_newcomers:  # all members have the state; a recovery commits without an exchange of reports
        report_holders(member, member.world())
    if result.is_typical:
        member.timings.note_step(result.seconds)
        member.liveness.note_step(result.seconds)
        member.checkpoints.stop_estimate.note_step(result.seconds)
    member.engine.report_step(result)


def exchange_reports(member: Member, group: Group, report: Sequence[Any], gather: Gather | None = None) -> Reports:
    """All-gather the members' reports, once per step.

    Views and requests to leave reach the members at different times. So each report also tells what its member has got
    so far, and `change_members` acts on the same facts everywhere, without a round of its own.
    """
    gather = gather or partial(exchange, group)
    own_status = [member.newest_epoch(), member.client.is_leaving, member.client.node_signal]
    rows, summaries = gather([*own_status, *report])
    report_holders(member, group)
    newest_epochs, are_leaving, node_signals = zip(*[row[: len(own_status)] for row in rows], strict=True)
    member.agree_on_epoch(min(newest_epochs))
    leavers = {*compress(group.members, are_leaving)}
    if any(node_signals):
        leavers |= _on_signalled_nodes(member, dict(zip(group.members, node_signals, strict=True)))
    member.leaving.agree_on(leavers)
    return Reports([row[len(own_status) :] for row in rows], summaries)


def report_holders(member: Member, holders: Group) -> None:
    """Tell the agent which members hold the state with all its snapshots, and how many of them may fail at once."""
    failures_max = len(holders.members) if member.engine.has_whole_state else member.config.snapshot.copies
    member.client.report_holders(tuple(holders.members), failures_max)


def _on_signalled_nodes(member: Member, signals: Mapping[str, int]) -> set[str]:
    """Return the workers of the nodes that have got SIGTERM or SIGINT; `signals` has what each worker knows, or 0.

    They leave after the same step, also those that have not read their node's message yet.
    """
    node_ids = {peer.worker_id: peer.node_id for peer in member.entered_view.members}
    node_signals = {node_ids[worker_id]: signal for worker_id, signal in signals.items() if signal}
    if node_signals.get(member.client.node_id) == SIGINT:
        member.client.note_interrupt()
    return {worker_id for worker_id in signals if node_ids[worker_id] in node_signals}


def end_attempt(member: Member, error: BaseException | None) -> bool:
    """End an attempt at a step: recover if a peer has failed or state is damaged, or else apply membership changes.

    Returns whether the step is retried. False with an error means that the error is the script's own.
    """
    member.finish_line.leave_step()
    if isinstance(error, PeerLost):
        recover(member)
    elif isinstance(error, Damaged):
        recover(member, str(error), member.view)
    elif error is None:
        change_members(member)
    return isinstance(error, PeerLost | Damaged)


def change_members(member: Member) -> bool:
    """Let workers leave or join, replace a straggler, or rebalance, between two steps; return whether any happened."""
    engine = member.engine
    try:
        if member.leaving.leavers:
            ending.let_leave(member, member.leaving.leavers)
        elif (next_view := member.views.at_boundary(member.agreed_epoch)) is not None:
            engine.wait_for_copies()
            recover(member, next_view.reason, next_view)
        elif (slow_worker := engine.worker_to_relieve()) is not None:
            ending.let_leave(member, {slow_worker}, replaced=True)
        elif (cause := engine.rebalance()) is not None:
            rearrange(member, cause)
        else:
            return False
    except PeerLost:
        recover(member)
    except Damaged as damaged:
        recover(member, str(damaged), member.view)
    return True
