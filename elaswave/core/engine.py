"""What the core asks of an engine, in the order of a worker's life."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from elaswave.base.topology import View
from elaswave.errors import is_failure
from elaswave.links.group import Group, GroupSpec
from elaswave.run.event_fields import RecoveryFields

if TYPE_CHECKING:
    from elaswave.core.member import Member


@dataclass(frozen=True, slots=True, kw_only=True)
class StepResult:
    """A step that all members have finished."""

    number: int
    loss: float
    seconds: float
    is_typical: bool = True  # no recovery has interrupted it, so it tells how long the next ones take
    digest: int = 0  # of the state behind it, if the engine knows that already


class Engine:
    """Trains one member's part. Methods that take a view or wait for others are called on all members alike.

    Methods that wait for others raise PeerLost when one of them is lost; then the next view is entered.
    A member has this base class until its script has said what it trains.
    """

    takes_newcomers = True  # in the current step, so it can be worth waiting for them; otherwise in a later one
    saves_memory = "give each worker less to compute at once"  # advice for when a device runs out of memory

    # -- joining -----------------------------------------------------------------------------------------------

    def gives_way(self) -> bool:
        """Whether another engine may take the place of this one, as it trains nothing yet."""
        return type(self) is Engine

    def identity(self) -> dict[str, str]:
        """What must be equal on all members, by name; the data is known by now."""
        return {}

    def prepare(self) -> None:
        """This worker is about to ask for a rank; as soon as it has one, the others wait for it."""

    def begin(self) -> None:
        """This worker has a rank, and is about to enter its first view."""

    @property
    def is_main(self) -> bool | None:
        """Whether this worker prints for all; None: it does if it has the lowest rank."""
        return None

    def note_answer(self, is_main: bool) -> bool:
        """The script has asked whether this is the main worker; returns the answer that it gets."""
        return is_main

    @property
    def has_whole_state(self) -> bool:
        """Whether this worker could write a checkpoint without the others."""
        return False

    # -- a step: see `core.step` -------------------------------------------------------------------------------

    def reduce(self) -> None:
        """Sum the gradients of all members, and prove that every batch is in the sum once."""

    def update(self) -> None:
        """Step the optimizer; the state before stays within reach until the next step has been reduced."""

    def agree_on_step(self) -> StepResult | None:
        """Find out with the others that the step counts; None if it doesn't, and is offered again."""
        raise NotImplementedError

    def report_step(self, result: StepResult) -> None:
        """Write the events of a committed step."""

    def secure_step(self) -> None:
        """Copy the state of the committed step to neighbours, and write a checkpoint if one is due."""

    def wait_for_copies(self) -> None:
        """Wait until all copies of the state are complete."""

    # -- a recovery: see `core.recovery` -----------------------------------------------------------------------

    def note_view(self, view: View) -> None:
        """There is a new view, which the worker may enter later."""

    def release(self) -> None:
        """A step or transfer was interrupted: stop waiting for it. Data that has arrived counts."""

    def make_plan(self, before: View | None, view: View) -> Mapping[str, GroupSpec]:
        """Decide who computes and holds what in a view; returns the groups that this needs beside that of all.

        All members come to the same plan, or raise ConfigError if they can't continue.
        """
        return {}

    def describe_plan(self) -> str:
        """The present plan, in a few words for people."""
        return ""

    def restore(self, times: dict[str, float], *, is_intact: bool) -> RecoveryFields | None:
        """Restore the newest complete state, and continue from it; raises Unrecoverable if the members don't have it.

        `is_intact`: no member was lost and nothing is damaged, as far as all members know.
        Returns fields for the event of the recovery; None if this worker gets the state later, and then calls
        `recovery.report_recovery`.
        """
        raise NotImplementedError

    # -- only for engines that measure the speed of their members ----------------------------------------------

    def note_computing(self, seconds: float) -> None:
        """This worker has computed for the current step."""

    def costs_version(self) -> list[int]:
        """Version of the planner's input, in a few integers; every member returns the same number of them."""
        return []

    def share_costs(self, versions: Sequence[Sequence[int]]) -> bool:
        """Given every member's `costs_version`, let all have the newest; returns whether the plan is invalid now."""
        return False

    def worker_to_relieve(self) -> str | None:
        """The id of a slow worker whose place a spare takes now."""
        return None

    def note_relieved(self, rank: int) -> None:
        """The slow worker of this rank is being replaced."""

    def rebalance(self) -> str | None:
        """Make changes that need no recovery. Returns why work must be redistributed with one, if it must."""
        return None

    # -- the end: see `core.ending` ----------------------------------------------------------------------------

    def group_with_state(self, world: Group) -> Group:
        """The members that have the state; a new one may not have it yet."""
        return world

    def save(self, timeout_s: float | None = None) -> None:
        """Write the state after the last step, if checkpoints are on; None: wait half of `collective_timeout_s`."""

    def wait_saved(self, timeout_s: float) -> None:
        """Wait for a checkpoint that is being written."""

    @property
    def loop_number(self) -> int:
        """Which of the script's loops runs, from 1. `training.steps` is the last step of that one."""
        return 1

    def stop_message(self) -> str:
        """How to go on with a job that has stopped."""
        return ""

    def finish(self) -> None:
        """All members have finished their steps: complete all transfers, and write the last state."""

    def dismiss(self) -> None:
        """The job ended before this worker could take part."""

    def leave(self, member: "Member", error: BaseException | None) -> None:
        """The script has left the `with` block of its job, perhaps with an error: end, and close the member."""
        if is_failure(error):
            member.fail(error)
        member.close()

    def close(self) -> None:
        """Release all resources."""
