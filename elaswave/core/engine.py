"""What a job trains, as a member's life sees it."""

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from elaswave.base.topology import View, failure_domains
from elaswave.engines.layers.planner.plan import Plan
from elaswave.errors import is_failure
from elaswave.links.group import Group, GroupSpec
from elaswave.run.event_fields import RecoveryFields

if TYPE_CHECKING:
    from elaswave.core.member import Member


class Engine:
    """Trains one member's part. Methods that take a view or wait for others are called on all members alike.

    Methods that wait for others raise PeerLost when one of them is lost; then the next view is entered.
    """

    takes_newcomers = True  # in the current step, so it can be worth waiting for them; otherwise in a later one
    saves_memory = "give each worker less to compute at once"  # advice for when a device runs out of memory

    def gives_way(self) -> bool:
        """Whether another engine may take the place of this one, as it trains nothing yet."""
        return type(self) is Engine

    @property
    def is_main(self) -> bool | None:
        """Whether this worker prints for all; None: it does if it has the lowest rank."""
        return None

    def answer(self, is_main: bool) -> bool:
        """The script has asked whether this is the main worker, and gets this answer."""
        return is_main

    def identity(self) -> dict[str, str]:
        """What must be equal on all members, by name; the data is known by now."""
        return {}

    def peers(self, world: Group) -> Group:
        return world

    def prepare(self) -> None:
        """This worker is about to ask for a rank; as soon as it has one, the others wait for it."""

    def begin(self) -> None:
        """This worker has a rank, and is about to enter its first view."""

    def computed(self, seconds: float) -> None:
        """This worker has computed for the current step."""

    def received(self, view: View) -> None:
        """There is a new view, which the worker may enter later."""

    # -- into a view -------------------------------------------------------------------------------------------

    def release(self) -> None:
        """A step or transfer was interrupted: stop waiting for it. Data that has arrived counts."""

    def plan(self, before: View | None, view: View) -> Plan:
        """Who computes and holds what in a view, the same on all members; ConfigError if they can't continue."""
        raise NotImplementedError

    def groups(self, plan: Plan) -> Mapping[str, GroupSpec]:
        return {}

    def known(self) -> list[int]:
        """Version of the planner's input, in a few integers; every member returns the same number of them."""
        return []

    def learn(self, rows: Sequence[Sequence[int]]) -> bool:
        """Take in every member's `known`; returns whether the present plan is invalid."""
        return False

    def restore(self, times: dict[str, float], *, calm: bool) -> RecoveryFields | None:
        """Restore the newest complete state, and continue from it; raises Unrecoverable if the members don't have it.

        `calm`: no member was lost and nothing is damaged, as far as all members know. Returns fields for the event of
        the recovery; None if this worker gets the state later, and then calls `Life.tell_recovery`.
        """
        raise NotImplementedError

    # -- between two steps -------------------------------------------------------------------------------------

    def complete(self) -> None:
        """Wait until all copies of the state are complete."""

    def slow(self) -> str | None:
        return None

    def relieve(self, rank: int) -> None:
        """The slow worker of this rank is being replaced."""

    def adjust(self) -> str | None:
        """Make changes that need no recovery. Returns why work must be redistributed with one, if it must."""
        return None

    # -- the end -----------------------------------------------------------------------------------------------

    def save(self, timeout_s: float | None = None) -> None:
        """Write the state after the last step, if checkpoints are on; None: wait half of `collective_timeout_s`."""

    def wait_saved(self, timeout_s: float) -> None:
        """Wait for a checkpoint that is being written."""

    def stop_message(self) -> str:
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


def replicated(view: View, reason: str = "") -> Plan:
    """A plan in which every member has the whole model: one stage of one layer. `reason` is for people."""
    everyone = tuple(range(len(view.members)))
    return Plan(
        epoch=view.epoch,
        worker_ids=view.worker_ids(),
        domains=failure_domains(view.members),
        stages=(everyone,),
        teams=(everyone,),
        layers=tuple((0,) for _ in everyone),
        buckets=(),
        tasks=(),
        reason=reason,
    )
