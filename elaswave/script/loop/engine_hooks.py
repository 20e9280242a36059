"""What a loop of the script's own asks of its engine."""

from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, NamedTuple, NoReturn

import torch

from elaswave.base.device_copies import PendingRead
from elaswave.communicator.channel import GroupSpec
from elaswave.communicator.group import Group
from elaswave.core.engine import Engine
from elaswave.core.member import Member
from elaswave.script.loop.steps.step_state import StepState
from elaswave.state.numerics.digests import Digests


class SideReport(NamedTuple):
    """Something that travels with the reports of a pass, and has nothing to do with its gradients."""

    make: Callable[[], Any]
    learn: Callable[[list[Any]], None]


class EngineHooks(Engine):
    """An engine as its loop sees it; `LoopEngine` adds that loop.

    Attributes:
        computes_alone: this worker needs no other one to compute a batch.
        ends_unsharded: after the training the script has unsharded weights, which no successor of the main worker gets.
        num_shared: number of kept objects that are the same on all workers.
        on_stop: the script's function that saves at a stop; see `Job.on_stop`.
        stop_advice: how to go on, once the state was saved at a stop.
    """

    member: Member
    computes_alone: bool
    ends_unsharded = False
    num_shared = 0
    on_stop: Callable[[], str] | None = None
    stop_advice = ""

    # -- what the script keeps ---------------------------------------------------------------------------------

    def keep(self, thing: Any, copies: int | None) -> None:
        """Add an object to the state of the job; see `Job.keep`."""
        raise NotImplementedError

    def share_newly_kept(self) -> None:
        """Give objects that were kept since the last loop the values of the first worker."""
        raise NotImplementedError

    # -- the state ---------------------------------------------------------------------------------------------

    def state_to_send(self) -> dict[str, Any]:
        """Return the state that the first worker sends to new ones. It is called within `whole_state`."""
        raise NotImplementedError

    def outdated_state(self) -> dict[str, Any]:
        """Return the parts of a new worker's own state whose memory can be reused for the state that it receives.

        They have the layout of `state_to_send`.
        """
        return {}

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Continue with the `state_to_send` of another worker."""
        raise NotImplementedError

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        raise NotImplementedError

    def restoring_variables(self) -> AbstractContextManager[None]:
        """Return the context in which the script gets the variables of a checkpoint whose state is loaded."""
        return nullcontext()

    def whole_state(self) -> AbstractContextManager[None]:
        """Return a context in which the state can be sent or written. All workers with the state enter it."""
        return nullcontext()

    @property
    def writes_checkpoints(self) -> bool:
        """Whether this worker writes a checkpoint, or a part of it."""
        raise NotImplementedError

    def digest_weights(self) -> Digests:
        """Return digests whose `total` is the digest of all weights after the last step."""
        raise NotImplementedError

    # -- the course of a step ----------------------------------------------------------------------------------

    def before_loop(self) -> None:
        """Prepare for a loop that the script has come to, and that it may have to replay."""

    def enter_loop(self, *, is_first_step: bool) -> None:
        """Begin to train in a loop, once this worker has the state. `is_first_step`: all others begin here, too."""

    def before_step(self, step: StepState) -> None:
        """Prepare for the script's code of a step, which is about to run."""

    def before_batches(self) -> None:
        """Prepare to compute this worker's batches of a pass, perhaps anew. Raises PeerLost."""

    def after_batch(self) -> None:
        """Raise PeerLost if a member has failed that took part in the batch that the script has just computed."""

    def pending_reads(self) -> list[PendingRead]:
        """Return what `side_reports` need to have read from the device. Raises PeerLost."""
        return []

    def side_reports(self) -> list[SideReport]:
        """Return what the engine adds to the reports that the workers exchange after their batches."""
        return []

    def confirm_results(self) -> None:
        """Raise PeerLost if an exchange in this worker's batches may have failed, before it reports their results."""

    def after_batches(self, *, is_abandoned: bool = False) -> None:
        """Prepare for the script's code after a loop over batches.

        `is_abandoned`: that code will run again, as the step will.
        """

    def compute_together[Result](self, work: Callable[[], Result]) -> Result:
        """Run a forward pass that all workers do alike, and that has no other effect; it survives a failure."""
        return work()

    def free_gathered_weights(self) -> None:
        """Free the unsharded weights before a loop, as the script may have used its model since the last one."""

    def after_evaluation(self) -> None:
        """Do the engine's work at the end of an evaluation, once all workers have its results."""

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Prepare for an optimizer's step, which is about to run."""

    # -- a step that is committed, but that a failure would still take back ------------------------------------

    @property
    def has_pending_step(self) -> bool:
        """Whether the last step is committed, but a failure would still take it back.

        All members have the same answer.
        """
        return False

    def when_counted(self, write_events: Callable[[], None]) -> None:
        """Have `write_events` called for the last step, once no failure can take that step back."""
        self.member.recorder.defer(write_events)

    def wait_for_pending_step(self) -> None:
        """Wait until the pending step counts, as something other than batches follows. Collective; raises PeerLost."""

    def forget_pending_step(self) -> None:
        """Set the script and the journal back to before the pending step, for a last checkpoint after an error."""

    # -- members come and go -----------------------------------------------------------------------------------

    def may_stem_from_failure(self, error: BaseException | None) -> bool:
        """Return whether the script may have raised this error over the invalid values that a failure has left.

        `leave` then lets all workers restart.
        """
        return False

    def note_loss(self) -> None:
        """Record that a member has failed while the script computes. The script goes on with invalid values."""

    def abandon_step(self) -> bool:
        """Abandon the present step if it can't go on after a failure, and return whether it is abandoned.

        Such a step will be offered again.
        """
        return False

    @property
    def is_repeating_step(self) -> bool:
        """Whether the next step is offered again after a failure; new members then wait until it counts."""
        return False

    @property
    def has_incomplete_group(self) -> bool:
        """Whether a model-parallel group is incomplete, so that the script can't use its model. The same on all."""
        return False

    def must_wait_for_workers(self) -> bool:
        """Return whether the members are too few to compute the next step. Collective, between two steps."""
        return False

    @property
    def is_step_under_way(self) -> bool:
        """Whether the others wait for this new worker within the batches of the next step."""
        return False

    @property
    def state_outlives_loss(self) -> bool:
        """Whether the state would survive the failure of a worker, as a shard does only once it has a snapshot."""
        return True

    def layout(self) -> Any:
        """Return how the members share a model, as a JSON value. The members with the state decide."""
        return None

    def adopt_layout(self, layout: Any) -> None:
        """Follow the `layout` of the members with the state."""

    def initial_members(self, worker_ids: tuple[str, ...]) -> tuple[str, ...]:
        """Return the initial workers, which begin a job with their own state. The other members receive it."""
        return worker_ids[:1]

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        """Return those of these workers that can compute together, in the same order."""
        return [*worker_ids]

    def subgroups(self, worker_ids: tuple[str, ...]) -> dict[str, GroupSpec]:
        """Return the further groups that the members with the state need, by name."""
        return {}

    def needing_ranks(self, size: int) -> AbstractContextManager[None]:
        """Return a context for script code that needs every rank to compute its part of an evaluation.

        By default it does nothing, as workers that each act as one rank already wait for a missing one.
        """
        return nullcontext()

    def save_and_restart(self, why: str, num_coming: int, *, needs_all: bool) -> NoReturn:
        """Save the last step, and restart all workers from it; all members call this.

        The restart includes `num_coming` replacements that are no members yet. `needs_all`: the script can't go on with
        fewer workers.
        """
        raise NotImplementedError

    def redistribute_state(self, *, is_new_view: bool) -> None:
        """Divide the state anew if the members that hold it have changed. All of them call this."""

    def hand_over(self, staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Replace the holders of a state that have failed or are not among `staying`, where only some members hold it.

        Returns what every member calls once all have finished, if there is anything to do.
        """
        return None

    # -- what `LoopEngine` answers through its loop ------------------------------------------------------------

    @abstractmethod
    def agree(self) -> bool:
        """Confirm with all workers that each has received the exchanged reports and will act on them.

        Returns False if a member has failed first, in which case no worker acts on them.
        """

    @property
    @abstractmethod
    def num_final_lines(self) -> int:
        """The number of the journal's lines that no failure can take back: those before a pending step."""

    @abstractmethod
    def recover_in_step(self) -> bool:
        """Recover from a failure that came while batches were computed, and return whether the step can go on."""

    @abstractmethod
    def save_and_end(self, why: str) -> NoReturn:
        """Save the last step and raise LaunchError, as the job can't go on without a missing worker. Collective."""

    @abstractmethod
    def backend_groups(self) -> list[Group]:
        """Return the groups for which the collective backend forms process groups."""

    @property
    @abstractmethod
    def is_on_device(self) -> bool:
        """Whether gradients are exchanged on an accelerator."""
