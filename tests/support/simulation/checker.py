"""Looks at a simulated job from outside and tells what it must never do; shares no code with what it checks."""

import hashlib
from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from elaswave.errors import DeadlineExceeded, ElasWaveError, ProtocolError, Unrecoverable

if TYPE_CHECKING:
    from elaswave.base.topology import View


Key = tuple[str, int]
"""The life of a job, and an epoch in it: should all nodes die, those that come later begin another life."""


class Violation(Exception):
    """A simulated job did what no job may do."""


class Checker:
    """The history of one job.

    Attributes:
        committed_max: the newest step that anybody has committed.
        num_committers: the members of the view of the last commit outside of a recovery.
        unrecoverable: members have found that state is gone.
        finished: a worker has seen the last step to its end.
    """

    def __init__(self) -> None:
        self.views: dict[Key, tuple[str, View]] = {}
        self.committed_max, self.finished = 0, False
        self.num_committers = 0
        self.unrecoverable: str | None = None
        self.refusals: dict[str, ElasWaveError] = {}
        self.now = 0.0
        self._last_epoch_of_worker: dict[str, int] = {}
        self._rounds: dict[tuple[str, int, int], tuple[str, str]] = {}
        self._follows: dict[Key, int] = {}
        self._restored: dict[Key, int] = {}
        self._lives_with_commits: set[str] = set()
        self._epochs_with_commits: set[Key] = set()
        self._steps: dict[tuple[str, int], int] = {}
        self._digest = hashlib.sha256()

    @property
    def digest(self) -> str:
        """Of everything that was seen: equal for equal runs."""
        return self._digest.hexdigest()[:16]

    def _note(self, *words: object) -> None:
        self._digest.update(repr((round(self.now, 9), *words)).encode())

    # -- views -------------------------------------------------------------------------------------------------

    def published(self, node: Any, view: View, follows: int, unheard: Collection[str] = ()) -> None:
        """One primary per epoch, one worker per rank, nobody who has left, nobody twice.

        Args:
            unheard: nodes that the primary should still wait for, should the view before have members on them.
        """
        self._note("view", node.node_id, view.epoch, view.worker_ids())
        life = node.life
        other = self.views.setdefault((life, view.epoch), (node.node_id, view))
        if other[0] != node.node_id or other[1] is not view:
            raise Violation(f"nodes {other[0]} and {node.node_id} have both published view {view.epoch}")
        if follows >= view.epoch or (follows and (life, follows) not in self.views):
            raise Violation(f"view {view.epoch} follows view {follows}")
        members = self.views[life, follows][1].members if follows else ()
        early = sorted({member.node_id for member in members} & set(unheard))
        if early:
            raise Violation(f"view {view.epoch} was published before nodes {early} could be heard")
        self._follows[life, view.epoch] = follows
        if len(set(view.ranks())) != len(view.members) or len(set(view.worker_ids())) != len(view.members):
            raise Violation(f"view {view.epoch} has a rank or a worker twice: {view.members}")
        if view.departed & set(view.worker_ids()):
            raise Violation(f"view {view.epoch} contains workers that have left: {view.departed}")
        if list(view.ranks()) != sorted(view.ranks()):
            raise Violation(f"the members of view {view.epoch} are not in order of rank")

    def received(self, worker: Any, view: View) -> None:
        """What a worker is told was published, comes in order, and never contains it again once it did not."""
        if self.views.get((worker.node.life, view.epoch), (None, None))[1] != view:
            raise Violation(f"worker {worker.worker_id} has another view {view.epoch} than was published")
        last = self._last_epoch_of_worker.get(worker.worker_id, 0)
        if view.epoch <= last:
            raise Violation(f"worker {worker.worker_id} got view {view.epoch} after view {last}")
        self._last_epoch_of_worker[worker.worker_id] = view.epoch
        member = view.member(worker.worker_id)
        if member is not None and member.node_id != worker.node.node_id:
            raise Violation(f"view {view.epoch} has worker {worker.worker_id} on node {member.node_id}")

    # -- steps -------------------------------------------------------------------------------------------------

    def round(self, worker: Any, key: tuple[int, int], what: str) -> None:
        """All members of an epoch do the same, in the same order."""
        other, who = self._rounds.setdefault((worker.node.life, *key), (what, worker.worker_id))
        if other != what:
            raise Violation(f"in epoch {key[0]} {who} is at {other!r} while {worker.worker_id} is at {what!r}")

    def restored(self, worker: Any, view: View, version: int, before: dict[str, int]) -> None:
        """All members go back to the same step, and never over one that was committed."""
        self._note("restored", worker.worker_id, view.epoch, version)
        life = worker.node.life
        if (life, view.epoch) not in self._restored:
            self._check_branch(life, view.epoch)
        if self._restored.setdefault((life, view.epoch), version) != version:
            raise Violation(f"members of view {view.epoch} go back to different steps")
        if version < max(before.values()):
            raise Violation(f"view {view.epoch} begins from step {version} though {max(before.values())} was committed")
        gone_on = any(its_life == life and later > view.epoch for its_life, later in self._restored)
        if version < self.committed_max and not gone_on:  # else it hears late what all said before they went on
            raise Violation(f"step {self.committed_max} was committed, view {view.epoch} begins from {version}")

    def state_lost(self, worker: Any, view: View, copies: int) -> None:
        """State is gone only if more members were lost since the last commit than there were snapshots of a shard."""
        life = worker.node.life
        epoch = view.epoch
        since: list[View] = []
        while (life, epoch) not in self._epochs_with_commits:
            epoch = self._follows[life, epoch]
            if not epoch:
                return
            since.append(self.views[life, epoch][1])
        lost = {worker_id for earlier in since for worker_id in earlier.worker_ids()} - set(view.worker_ids())
        if since and len(lost) <= min(copies, *(len(earlier.members) - 1 for earlier in since)):
            raise Violation(f"state is gone in view {view.epoch}, though only {len(lost)} members were lost")

    def committed_by_recovery(self, worker: Any, step: int) -> None:
        """The step that a view begins from may have been open; it is committed from now on."""
        self._note("commit", worker.worker_id, worker.course.entered_epoch, step)
        self._note_life(worker, step)
        self.committed_max = max(self.committed_max, step)

    def _note_life(self, worker: Any, step: int) -> None:
        if self._lives_with_commits - {worker.node.life}:
            raise Violation(f"{worker.worker_id} commits step {step} in another life of the job")
        self._lives_with_commits.add(worker.node.life)

    def saved_step(self, worker: Any) -> int | None:
        """As if every step had a checkpoint; None for another life of the job, which doesn't go back to these."""
        return self.committed_max if worker.node.life in self._lives_with_commits else None

    def _check_branch(self, life: str, epoch: int) -> None:
        """Views in which members have gone on are links of one chain."""
        for other in [known for its_life, known in self._restored if its_life == life]:
            new, old = max(epoch, other), min(epoch, other)
            while new > old:
                new = self._follows[life, new]
            if new != old:
                raise Violation(f"views {other} and {epoch} both go on, though neither follows from the other")

    def committed(self, worker: Any, step: int) -> None:
        """Steps are committed one by one, and by nobody who was left behind by those who have gone on."""
        epoch, life = worker.course.entered_epoch, worker.node.life
        self._note("commit", worker.worker_id, epoch, step)
        self._note_life(worker, step)
        base = self._restored.get((life, epoch))
        if base is None:
            raise Violation(f"{worker.worker_id} commits step {step} in epoch {epoch}, which nobody has begun")
        for (its_life, later), version in self._restored.items():
            known = its_life == life and later > epoch and (life, later) in self._epochs_with_commits
            if known and step > version + 1:
                raise Violation(
                    f"{worker.worker_id} commits step {step} in epoch {epoch} after epoch {later}, which began from "
                    f"step {version}, has gone on: the job lives twice"
                )
        self._epochs_with_commits.add((life, epoch))
        self.num_committers = len(self.views[life, epoch][1].members)
        wanted = self._steps.get((worker.worker_id, epoch), base) + 1
        if step != wanted:
            raise Violation(f"{worker.worker_id} commits step {step} in epoch {epoch}, the next one is {wanted}")
        self._steps[worker.worker_id, epoch] = step
        self.committed_max = max(self.committed_max, step)

    # -- ends --------------------------------------------------------------------------------------------------

    def left(self, worker: Any, error: ElasWaveError | None) -> None:
        """A worker ends; it may not do so because a wait took too long."""
        self._note("left", worker.worker_id, type(error).__name__)
        if isinstance(error, DeadlineExceeded | ProtocolError):
            raise Violation(f"worker {worker.worker_id} at step {worker.step} ended: {error}")
        if isinstance(error, Unrecoverable):
            self.unrecoverable = str(error)
        if worker.finished:
            self.finished = True

    def ended(self, node: Any, error: ElasWaveError) -> None:
        """A node is out of the job."""
        self._note("ended", node.node_id, str(error))
        self.refusals[node.node_id] = error

    def protocol_error(self, node: Any, error: ProtocolError) -> None:
        """Nodes of one version do not break their protocol."""
        raise Violation(f"node {node.node_id}: {error}")
