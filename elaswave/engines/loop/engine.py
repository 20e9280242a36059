"""The replicated engine: every worker has the whole state and can compute any batch, so a failure loses no state."""

from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

import torch

from elaswave.base.log import log
from elaswave.config import Numerics
from elaswave.core.member import Member
from elaswave.engines.loop.holders import OptimizerStateHolders
from elaswave.engines.loop.memory import check_fit
from elaswave.engines.loop.weight_digests import WeightDigests
from elaswave.script.kept import KeptObjects
from elaswave.script.loop.checkpoints.saver import StateSaver
from elaswave.script.loop.checkpoints.state import load_state, script_state_of, state_of
from elaswave.script.loop.engine import LoopEngine
from elaswave.script.loop.gradients.sums import Gradients
from elaswave.script.loop.steps.assignment import BatchAssignment
from elaswave.script.optimizer_trials import why_not_alone
from elaswave.state import states
from elaswave.state.numerics.digests import Digests

STANDBY_SHARE = 0.2
"""The longest wait for a standby's view, as a share of a step's time. The standby then replays during that step, and
may compute in the next."""


class ReplicatedEngine(LoopEngine):
    """The engine for a script's own loop in which every worker has the unsharded model.

    Only the state of optimizers that are kept with `copies` lies on just some of the workers; see `holders`.
    """

    computes_alone = True

    def __init__(self, member: Member) -> None:
        """Give the training loop its batch assignment, gradient accumulation and checkpoint writer."""
        super().__init__(member, KeptObjects())
        loop = self.loop
        loop.assignment = BatchAssignment(loop.workers, lambda: loop.status.main_id)
        loop.gradients = Gradients(loop.kept, member.config.training.numerics)
        loop.saver = StateSaver(
            member, loop.kept, lambda: loop.ranks.checkpoint_of(self.state_to_send(), lambda: script_state_of(loop))
        )
        self._holders: list[OptimizerStateHolders] = []
        self._weight_digests: WeightDigests | None = None
        self._digesting_ids: tuple[str, ...] = ()  # the workers for which `_weight_digests` was made
        if member.config.training.numerics is Numerics.EXACT:
            self.saves_memory += ". Or use --training.numerics=compact, which saves 4 bytes per parameter"

    def keep(self, thing: Any, copies: int | None) -> None:
        """Add an object to the job's state; see `Job.keep`.

        With `copies`, an optimizer's state of each parameter stays on only `copies` + 1 workers, if the optimizer
        updates each parameter independently.
        """
        is_new = self.loop.kept.add(thing)
        if copies is None or not is_new or not isinstance(thing, torch.optim.Optimizer):
            return
        if not (reason := why_not_alone(thing)):
            self._holders.append(OptimizerStateHolders(self.loop.workers, thing, copies))
        elif self.member.starts_as_main:
            log.info(f"every worker keeps the whole state of {type(thing).__name__}: {reason}")

    def parameters_of_backward(self) -> list[torch.nn.Parameter]:
        return self.loop.kept.summed_parameters()

    def enter_loop(self, *, is_first_step: bool) -> None:
        """Forget the weights' digests of an earlier loop; at its first step, check that the device has room."""
        self._weight_digests = None
        if is_first_step:
            registered = self.loop.kept
            replicated_optimizers = [] if self._holders else registered.optimizers
            check_fit(self.member.config.training.numerics, registered.summed_parameters(), replicated_optimizers)

    def share_newly_kept(self) -> None:
        """Broadcast from rank 0 the objects that were passed to `job.keep` since the last loop. Collective.

        This also checks that all workers have registered equally many objects, and train on the same data.
        """
        loop = self.loop
        registered = loop.kept
        workers = loop.workers
        num_kept = len(registered.objects)
        has_new = num_kept > self.num_shared
        data = loop.data.batches.identity()
        if has_new:
            loop.gradients.is_determinism_checked = False

        def broadcast_new_objects() -> None:
            # No value is sent: the gather raises if the workers describe their activity differently.
            workers.gather(
                f"begins training loop {loop.status.index + 1}, with {num_kept} kept objects and data {data}", None
            )
            if has_new:
                own_states = (
                    [registered.extra_state(), registered.states(self.num_shared)] if workers.is_first else None
                )
                extra_state, new_states = states.broadcast(workers.group, own_states, 0)
                if not workers.is_first:
                    registered.load_extra_state(extra_state)
                    registered.load(new_states, self.num_shared)

        workers.run_together(broadcast_new_objects)

    # -- the state ---------------------------------------------------------------------------------------------

    def state_to_send(self) -> dict[str, Any]:
        return state_of(self.loop) | {"holders": [holders.state_dict() for holders in self._holders]}

    def outdated_state(self) -> dict[str, Any]:
        """Return a new worker's own model and optimizer state, whose memory is reused for the state it receives."""
        registered = self.loop.kept
        return {"beside": registered.extra_state(), "kept": registered.large_states()}

    def adopt_state(self, sent: Mapping[str, Any]) -> None:
        """Continue, as a new worker, with the state that the first worker has sent; see `state_to_send`."""
        load_state(self.loop, sent)
        self.member.checkpoints.set_saved_step(sent["saved"])
        self.loop.status.main_id = sent["main"]
        for holders, holders_state in zip(self._holders, sent["holders"], strict=True):
            holders.load_state_dict(holders_state)

    def load_checkpoint(self, stored: Mapping[str, Any]) -> None:
        load_state(self.loop, stored)

    @contextmanager
    def whole_state(self) -> Generator[None]:
        """Gather the partitioned optimizer state on the first worker, for the duration of this context."""
        with ExitStack() as stack:
            for holders in self._holders:
                stack.enter_context(holders.whole_state_on_first())
            yield

    @property
    def has_whole_state(self) -> bool:
        return not self._holders

    @property
    def writes_checkpoints(self) -> bool:
        return self.loop.workers.is_first

    def digest_weights(self) -> Digests:
        """Start the digests of the weights after the present step, reading large frozen weights only in part.

        The digests that a checkpoint stores, of its step and of the next one, are of all bytes.
        """
        loop = self.loop
        member = self.member
        if self._weight_digests is None or self._digesting_ids != loop.workers.ids:
            self._weight_digests = WeightDigests(loop.workers.read)
            self._digesting_ids = loop.workers.ids
        step = member.step + 1  # the present step, which is not yet committed
        is_stored = member.checkpoints.is_due(step) or member.checkpoints.is_due(step - 1)
        reads_all = is_stored or not member.is_exact or step >= loop.data.epochs.last_step
        return self._weight_digests.start(loop.kept.module_parameters(), step, reads_all=reads_all)

    # -- workers come and go -----------------------------------------------------------------------------------

    def able_to_compute(self, worker_ids: Sequence[str]) -> list[str]:
        """Return those of the workers that may take part in the steps."""
        return self.loop.ranks.admissible(worker_ids)

    def patience_for_standby_s(self) -> float:
        """Return how many seconds the survivors of a failure wait for a standby before they go on without it."""
        return STANDBY_SHARE * self.member.timings.step_s

    def hand_over(self, staying: tuple[str, ...]) -> Callable[[], None] | None:
        """Move optimizer state that only some workers hold to the `staying` ones, as others have failed or leave.

        Returns a function that switches to the new holders, to be called once all workers have finished; None if
        nothing has to change.
        """
        handovers = [holders.reassign(self.loop.workers.ids, staying) for holders in self._holders]
        completions = [complete for complete in handovers if complete is not None]

        def complete_all() -> None:
            for complete in completions:
                complete()

        return complete_all if completions else None

    def after_evaluation(self) -> None:
        """Restore the copies of optimizer state that failed workers held, as the next step may be far off."""
        workers = self.loop.workers
        if self._holders and (complete := workers.run_together(lambda: self.hand_over(workers.ids))) is not None:
            complete()
