"""The lowest layer of a framework's ranks: which worker is which rank, and the flags that their parts share."""

from operator import itemgetter
from typing import Any, NamedTuple

import torch

from elaswave.base.device import CPU
from elaswave.communicator.spans import Spans
from elaswave.integrations.ranks.missing_rank_guard import MissingRankGuard
from elaswave.launch.worker.arrival import launched_workers
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.ranks import Ranks
from elaswave.state import states


class Mode(NamedTuple):
    """Whether the script's ranks are real, with one worker each, or imitated.

    Attributes:
        version: a number that grows with each change; after a failure, the newest mode that a survivor knows holds for
            all.
        main_rank: the rank in the view of the worker that is the script's rank 0; None while ranks are imitated.
    """

    version: int = 0
    main_rank: int | None = None


class RankMap(Ranks):
    """Maps the script's ranks to workers.

    Attributes:
        steering: knows whether the script does something that needs every rank.
        is_pass_void: ranks were given up within the present pass, which begins anew.
        has_round_hooks: hooks of the script run between the batches of the present step.
    """

    def __init__(self, loop: Loop) -> None:
        """Begin with imitated ranks, which become real between two steps."""
        self._loop = loop
        self.mode = Mode()
        self.steering = MissingRankGuard(loop.member)
        self.is_pass_void = False
        self.has_round_hooks = False

    @property
    def main_rank(self) -> int | None:
        return self.mode.main_rank

    @property
    def are_real(self) -> bool:
        return self.mode.main_rank is not None

    @property
    def are_awaited_for_start(self) -> bool:
        """Whether this training is before its first step, and will have real ranks once each has a worker."""
        return self.size > 1 and self.mode == Mode() and self._loop.replay.is_recorded

    @property
    def whole(self) -> int:
        """The `size` if a rank's batches of a step stay together, and add up their gradients as floats; otherwise 0.

        That is so in a script's own loop. A framework's loop sums each batch exactly, whoever computes it.
        """
        return 0 if self._loop.status.kind.is_of_framework else self.size

    @property
    def own(self) -> int:
        return self.rank_of(self._loop.workers.own_id)

    def rank_of(self, worker_id: str) -> int:
        """Return the rank that a worker is for the script, which may differ from its rank in the view."""
        if self.sharded.size:
            return self._loop.workers.ids.index(worker_id)
        view = self._loop.member.view
        return self._swapped((view and view.rank_of(worker_id)) or 0) if self.size > 1 else 0

    def _swapped(self, rank: int) -> int:
        """Convert a rank of the view to the script's rank, or back.

        The two are the same, except that a survivor that has become the main worker swaps its rank with rank 0.
        """
        main_rank = self.mode.main_rank or 0
        return 0 if rank == main_rank else rank or main_rank

    @property
    def missing(self) -> list[int]:
        workers = self._loop.workers
        if not (self.are_real and workers.has_state) or len(workers.ids) >= self.size:
            return []
        return sorted({*range(self.size)} - {*map(self.rank_of, workers.ids)})

    @property
    def lack_workers(self) -> bool:
        return len(self._loop.workers.ids) < self._loop.status.kind.world_size <= launched_workers()

    @property
    def _are_coming(self) -> bool:
        """Whether every missing rank has a replacement that is being started, or is in the newest view."""
        return {*map(self._swapped, self._loop.member.client.expected_ranks)}.issuperset(self.missing)

    def gather_by_rank(self, activity: str, rank: int, value: Any) -> list[Any]:
        """Gather a value of each rank for a collective of the script, as pairs of rank and value in order of rank.

        Tensors on the model's device travel as its gradients do. An aborted collective of a device leaves arbitrary
        bytes, so neither the value nor the result may come from one that is not confirmed.
        Once a worker has begun to reduce gradients, they pass through the host: NCCL needs the same order on all.
        Raises PeerLost.
        """
        workers = self._loop.workers
        group = workers.group
        device = self._loop.member.device
        groups = self._loop.engine.backend_groups()

        def on_device(own_bytes: torch.Tensor, all_bytes: torch.Tensor, spans: Spans) -> None:
            workers.collective_backend.order(
                group, groups, device, lambda via: via(group).all_gather(own_bytes, all_bytes, spans)
            )
            workers.collective_backend.prove(group)

        workers.collective_backend.confirm(group)
        tensors = list[torch.Tensor]()
        engine = self._loop.engine
        is_reducing = engine.computes_alone and self._loop.gradients.have_begun_overlap
        skeletons, reducing = zip(
            *workers.gather(activity, [states.pack([rank, value], tensors), is_reducing]), strict=True
        )
        uses_backend = device != CPU and engine.is_on_device and not any(reducing)
        pairs = states.gather_packed(group, skeletons, tensors, device, on_device if uses_backend else None)
        return sorted(pairs, key=itemgetter(0))
