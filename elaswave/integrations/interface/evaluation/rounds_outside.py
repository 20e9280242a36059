"""How the workers share a framework's evaluation before or after a training, where they have no group.

As long as each rank has a worker, they exchange the values of collectives as they come. If one fails before the
training, the others wait for its replacement; after the training, all restart from the last step.

In these cases each worker computes the remaining rounds alone, and a message says so, except in the first:

- A worker has failed after the training, and the job can't restart.
- The job has several nodes, and has not trained yet.
- A worker's values exceed 256 MB: in one round after the training, or in all before it.
- The ranks differ in the order of their data, or read a stream with different seeds.
"""

from collections import Counter
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from elaswave.integrations.interface import exchange, launched
from elaswave.integrations.interface.evaluation import early_weights
from elaswave.integrations.interface.launched import role, world
from elaswave.launch.worker import arrival
from elaswave.run.run_folder import has_begun
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.membership.boundaries import BetweenTrainings

ALONE = (
    "every worker computes this evaluation for all ranks, as {why}. Its numbers are the same, but a batch that calls "
    "collectives runs several times, at first with guessed values"
)
NO_LINKS = "several nodes have no links before the first training"
UNSENT = "its values can't be sent outside of a training, or are too large"
UNLIKE = "the ranks differ in their weights, or in the order of their data"
GIVES_UP = list[Any]()  # sent in place of a call and its value
LACKS_RANK = ["lacks a rank"]  # the same, after a failure

_evaluations = Counter[int]()  # the number of evaluations so far, by the index of the next training


class OutsideRanks:
    """The ranks of an evaluation before or after a training, and the exchange of values between them.

    Attributes:
        rank: this worker's own rank.
        are_real: whether each rank has a worker, which computes only that rank's batches.
    """

    def __init__(self) -> None:
        """Start a distributed evaluation before or after a training; not every rank is assumed to have a worker."""
        self.rank = world.rank
        self.are_real = False
        self._point = ""  # where the main worker's successor takes over
        self._has_met = False

    def meet(self, seed: int, data: Any, model: torch.nn.Module | None) -> int:
        """Agree with the other workers on whether they share the evaluation, and return its seed.

        If they do, that is the seed of rank 0. All must have the same `data`, a small value, and the same weights in
        `model`; before the first training they get those of rank 0.

        Only unedited scripts share it: one that imports its adapter is allowed to evaluate on a single worker.
        """
        if not (launched.unedited_script and world.collectives.can_meet_outside):
            return seed
        self._has_met = True
        membership = world.interim_membership
        training = 0 if membership is None else membership.training_index
        _evaluations[training] += 1
        self._point = f"evaluation {_evaluations[training]}"
        if membership is None:
            self.are_real = self._prepare_before_training(model)
        else:
            self.are_real = membership.has_state and len(membership.worker_ids) == world.job_size
        compares_weights = self.are_real and membership is not None
        weights = early_weights.digest_of(model) if compares_weights and model is not None else 0
        if (starts_by_rank := self.exchange("the start of an evaluation", [seed, data, weights])) is None:
            return seed
        if any(start[1:] != starts_by_rank[0][1:] for start in starts_by_rank):  # compares data and weights
            self.are_real = False
            role.tell(ALONE.format(why=UNLIKE))
            return seed
        return starts_by_rank[0][0]  # the seed of rank 0

    def _prepare_before_training(self, model: torch.nn.Module | None) -> bool:
        """Find this worker's rank, adopt rank 0's weights, and return whether the evaluation can be shared.

        Later workers find the files of the initial workers, and repeat only their own share.
        """
        folder = arrival.first_folder()
        if folder is None or arrival.launched_workers() != world.job_size:
            return False
        if not arrival.has_one_node():
            role.tell(ALONE.format(why=NO_LINKS))
            return False
        # Until the training begins, a standby may have to take a failed worker's rank.
        exchange.wait_for_rank(role.job, until=lambda: has_begun(folder))
        self.rank = exchange.launched_rank()
        if model is not None:
            with torch.inference_mode():  # an earlier evaluation may have made its buffers
                early_weights.adopt_weights_of_main(model, f"of-{_evaluations[0]}", self.rank, world.job_size)
        return True

    def exchange(self, call: str, value: Any) -> list[Any] | None:
        """Exchange a value, and return those of all ranks; None once the workers have given up sharing the evaluation.

        `call` names the collective, and must be the same on all ranks. A failed worker's last value may reach only some
        workers. Those that lack it give up, and say so in one more exchange, to which the rest come with their next
        value or in `leave`.
        """
        if not self.are_real:
            return None
        offers = world.collectives.offer(self.rank, [call, value])
        is_complete = len(offers) == world.job_size
        if is_complete and all(offer[:1] == [call] for offer in offers.values()):
            return [offers[rank][1] for rank in sorted(offers)]
        self.are_real = False
        if all(offers.values()) and LACKS_RANK not in offers.values():  # no worker has given up yet
            offers = world.collectives.offer(self.rank, GIVES_UP if is_complete else LACKS_RANK)
        elif is_complete:
            role.tell(ALONE.format(why=UNSENT))
        _restart_if_asked(offers)
        return None

    def leave(self) -> None:
        """End the shared evaluation, and tell the workers that may still wait in an exchange."""
        if self.are_real:
            self.are_real = False
            _restart_if_asked(world.collectives.offer(self.rank, GIVES_UP))

    def find_main(self) -> None:
        """Update this worker's rank after a training, once a failure or the like has ended the shared evaluation.

        If the main worker has failed, the next worker becomes rank 0, or a successor gets the state.
        """
        if self.are_real or not self._point or (membership := world.interim_membership) is None:
            return
        if membership.has_state:
            main_tasks.takes_lead(membership)
        role.pass_point(self._point)
        self._point = ""
        self.rank = world.rank

    def unrecorded(self) -> AbstractContextManager[None]:
        """Return a context in which the numbers that the script reads from tensors are not recorded for a replay.

        A replay computes all ranks, so the numbers that a single rank has read don't fit there.
        """
        membership = world.interim_membership
        state = membership.engine_state if self._has_met and membership is not None else None
        return state.replay.unrecorded() if isinstance(state, BetweenTrainings) else nullcontext()


def _restart_if_asked(offers: exchange.Values) -> None:
    """Restart all workers after a training, if one has missed a rank's value. All have the same last `offers`."""
    if LACKS_RANK in offers.values() and (membership := world.interim_membership) is not None:
        exchange.restart_after_training(membership, "an evaluation")
