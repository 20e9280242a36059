"""Lets one worker read the sharded state of the last step, whatever the others are doing.

The reader sends a request to all. Each answers with its part when it next waits for messages or polls them, which it
must do before the next update: that needs the reader's vote. So the shards don't change while they are read, a step
without a request has no further message, and only readers need memory for the whole.
"""

from collections.abc import Sequence
from itertools import count, product

import torch

from elaswave.base.device import CPU
from elaswave.base.grouping import grouped
from elaswave.base.ranges import Range, intersect
from elaswave.communicator.inbox import PendingMessage
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.errors import ProtocolError
from elaswave.state.zero.parameter_table import Parameter
from elaswave.state.zero.stepper import runs_in_shard

REQUEST_TAG = 0x5A10
ANSWER_TAG = 0x5A11
FIELD_BYTES = 8


class Requests:
    """One worker's requests, and its answers to those of others.

    Attributes:
        entries: those of the sharded state for each weight of the whole model's table: itself, or its weight shards.
    """

    def __init__(self, engine: PipelineEngine) -> None:
        self._engine = engine
        layers = engine.parts.layers
        by_name = grouped((entry.name, entry) for entry in layers.parameter_table.parameters)
        self._wholes = layers.whole.parameter_table.parameters
        self.entries = [by_name[whole.name] for whole in self._wholes]
        self._numbers = count(1)  # a note must be greater than the last one
        self._answers = list[PendingMessage]()
        self._answers_epoch = 0
        self._is_answering = False
        engine.member.communicator.call_while_polling(self._answer_all)

    def gather(self, kinds: Sequence[str], index: int | None) -> dict[str, list[torch.Tensor]]:
        """Return what `LoopBody.gather` describes. Raises PeerLost."""
        engine = self._engine
        world = engine.member.world()
        dtypes = engine.shards.optimizer.rule.schema.kinds
        asked = [kind for kind in dtypes if kind in kinds]
        # A request: its number, the state that it means, 1 + the index or 0 for all, and a bit for each kind.
        fields = next(self._numbers), *self._state_id(), 0 if index is None else index + 1
        bits = sum(1 << place for place, kind in enumerate(dtypes) if kind in asked)
        for peer in world.peers:
            world.communicator.send_note(peer, REQUEST_TAG, b"".join(x.to_bytes(FIELD_BYTES) for x in (*fields, bits)))
        engine.migration.await_shard()  # a recovery moves parts of the state in the background
        indices = self._indices(index)
        wholes = {
            kind: [torch.empty(self._wholes[n].shape, dtype=dtypes[kind], device=CPU) for n in indices]
            for kind in asked
        }
        receives = list[PendingMessage]()
        apart = list[
            tuple[torch.Tensor, torch.Tensor]
        ]()  # weight shards whose elements lie apart, each with its buffer
        pairs = ((kind, *pair) for kind in asked for pair in zip(wholes[kind], indices, strict=True))
        for kind, whole, weight in ((kind, whole, weight) for kind, whole, n in pairs for weight in self.entries[n]):
            target = whole if weight.part is None else weight.part.view_in(whole)
            buffer = target.contiguous()
            apart += [(target, buffer)] * (buffer is not target)
            for shard in range(world.size):
                for start, stop in self._parts(shard, weight):
                    place = buffer.view(-1)[start - weight.start : stop - weight.start]
                    if shard == world.rank:
                        place.copy_(self._own_values(kind, (start, stop)))
                    else:
                        receives.append(world.irecv(place, shard, ANSWER_TAG))
        world.wait(receives)
        self.finish_answers()  # other readers would have to wait for what the script does next
        for target, buffer in apart:
            target.copy_(buffer)
        return wholes

    def finish_answers(self) -> None:
        """Answer the requests that have come by now, and wait until their senders have the answers."""
        world = self._engine.member.world()
        self._answer_all()
        world.wait(self._answers if self._answers_epoch == world.epoch else [])

    def _answer_all(self) -> bool:
        """Begin to answer the requests for the state that this worker has now; return whether there were any."""
        engine = self._engine
        member = engine.member
        notes = member.communicator.notes_with(REQUEST_TAG)
        if not notes or self._is_answering or not member.views.is_recovered or engine.migration.is_awaited:
            return False
        self._is_answering = True  # the wait for the shard calls this again
        try:
            return any([self._answer(peer, note) for peer, note in notes.items()])  # noqa: C419 (each is answered)
        finally:
            self._is_answering = False

    def _answer(self, peer: str, note: bytes) -> bool:
        """Begin to send this worker's part for one request; return False if that is for a state which is to come."""
        engine = self._engine
        world = engine.member.world()
        fields = [int.from_bytes(note[start : start + FIELD_BYTES]) for start in range(0, len(note), FIELD_BYTES)]
        match fields:
            case [_, step, has_finished, number, bits] if peer in world.peers and number <= len(self.entries):
                if (step, has_finished) != self._state_id():
                    return False
            case _:
                raise ProtocolError(f"worker {peer} sent an invalid request for state")
        world.communicator.forget_note(peer, REQUEST_TAG)
        engine.migration.await_shard()
        kinds = [kind for place, kind in enumerate(engine.shards.optimizer.rule.schema.kinds) if bits >> place & 1]
        self._answers = [send for send in self._answers if not send.done and self._answers_epoch == world.epoch]
        self._answers_epoch = world.epoch
        self._answers += [
            world.isend(self._own_values(kind, part), world.members.index(peer), ANSWER_TAG, low_priority=True)
            for kind, index in product(kinds, self._indices(number - 1 if number else None))
            for weight in self.entries[index]
            for part in self._parts(world.rank, weight)
        ]
        return True

    def _state_id(self) -> tuple[int, int]:
        """Return the step, and whether the loop has ended: a main worker that has its answer then may end the job."""
        member = self._engine.member
        return member.step, int(member.has_finished)

    def _indices(self, index: int | None) -> Sequence[int]:
        return range(len(self.entries)) if index is None else [index]

    def _parts(self, shard: int, weight: Parameter) -> Sequence[Range]:
        return intersect(self._engine.shards.layout.ranges(shard), [(weight.start, weight.stop)])

    def _own_values(self, kind: str, part: Range) -> torch.Tensor:
        optimizer = self._engine.shards.optimizer
        (run,) = runs_in_shard(optimizer.ranges, [part])
        return optimizer.state(self._engine.member.step).tensors[kind][slice(*run)]
