"""A config's job on the pretended device, whose memory is too small at times. SCARCE_MEMORY has orders, as "3:gather".

In that step and place, the device of each worker has no byte to spare, once. "8:tight" leaves a fifth of a worker's
peak to spare from that step on, and with "9:always" each forward pass of that step finds no room.
"""

import os
import sys

import pretend

from elaswave import train
from elaswave.engines.pipeline import evaluation, step
from elaswave.engines.pipeline.execution import executor, stage
from elaswave.engines.pipeline.execution.held_layers import HeldLayers
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.state.zero.snapshots import ShardSnapshot

PLACES = {
    "forward": (stage.Stage, "forward"),
    "weights": (executor.Executor, "_compute_postponed"),
    "reduce": (step, "reduce_shard"),
    "update": (LocalShards, "step"),
    "gather": (step, "gather_weights"),
    "snapshot": (ShardSnapshot, "queue_blocks"),
    "recovery": (HeldLayers, "_add_layer"),
    "evaluation": (evaluation.Evaluation, "_compute_segment"),
}


class Scarcity:
    def __init__(self):
        self._orders = set(os.environ["SCARCE_MEMORY"].split())
        self._limit = 1 << 36
        self._step = self._epoch = 0

    def install(self):
        size_step = step.StepEngine.size_step

        def note_step(engine):
            # Workers that another's lack has interrupted must not have theirs one after the other, as a job then ends.
            if self._step == engine.member.step + 1 and self._epoch != engine.plan.epoch:
                self._orders -= {f"{self._step}:forward", f"{self._step}:weights"}
            self._step, self._epoch = engine.member.step + 1, engine.plan.epoch
            if engine.plan.epoch == 1 and self._takes("tight"):  # a replacement has no peak yet
                self._limit = round(1.2 * pretend.counts().bytes_most)
                pretend.limit_memory(self._limit)
            return size_step(engine)

        step.StepEngine.size_step = note_step
        for place, (owner, name) in PLACES.items():
            setattr(owner, name, self._with_orders(place, getattr(owner, name)))

    def _takes(self, place):
        is_due = (order := f"{self._step}:{place}") in self._orders
        self._orders.discard(order)
        return is_due

    def _with_orders(self, place, original):
        def call(*arguments):
            if not (self._takes(place) or (place == "forward" and f"{self._step}:always" in self._orders)):
                return original(*arguments)
            pretend.limit_memory(1)
            try:
                return original(*arguments)
            finally:
                pretend.limit_memory(self._limit)

        return call


if __name__ == "__main__":
    Scarcity().install()
    sys.exit(train.main(sys.argv[1:]))
