"""A config's job with trouble inside the update of step 3. STEP_WINDOWS has orders by rank, as "1:stepping 0:deaf".

sent        dies when its update has been sent, before the barrier
decided     dies behind the barrier
stepping    dies in the middle of its shard, once all others have passed the barrier
replaying   dies in the middle of a snapshot
rolled      dies in a recovery, when it has rolled the step forward
deaf        doesn't hear the barrier's end, although the others pass it
raises      its optimizer raises an error in the middle of its shard
whole       dies while it steps a whole weight, whose owners wait for it
unwhole     its optimizer raises an error for a whole weight
rounds      its optimizer rounds differently, in all steps
"""

import os
import signal
import sys

from support.training import wait_until

from elaswave import train
from elaswave.engines.pipeline.phases import unsharded_steps as unsharded_steps
from elaswave.engines.pipeline.recovery import origin
from elaswave.engines.pipeline.shards.local_shards import LocalShards
from elaswave.engines.pipeline.step import StepEngine
from elaswave.state.zero import stepper
from elaswave.state.zero.schema import MASTER
from elaswave.state.zero.snapshots import ShardSnapshot

STEP = 3


class Windows:
    def __init__(self):
        self._orders = set(os.environ["STEP_WINDOWS"].split())
        self._member = None

    def has(self, order):
        return f"{self._member.rank}:{order}" in self._orders

    def is_due(self, order, version):
        is_due = version == STEP and self.has(order)
        if is_due:
            self._orders.remove(f"{self._member.rank}:{order}")
        return is_due

    def note_passed(self):
        (self._member.run_folder / f"passed-{self._member.rank}").touch()

    def die_when_all_have_passed(self):
        wait_until(lambda: len([*self._member.run_folder.glob("passed-*")]) == self._member.size)
        die()

    def install(self):
        stepper.HOST_BLOCK = 1000
        step_block = stepper.step_block

        def in_second_block(act):
            def second_block(*arguments, **options):
                stepper.step_block = step_block
                act()

            def first_block(*arguments, **options):
                stepper.step_block = second_block
                return step_block(*arguments, **options)

            stepper.step_block = first_block

        def rounding_differently(rule, tensors, *arguments, **options):
            scalars = step_block(rule, tensors, *arguments, **options)
            tensors[MASTER].mul_(1 + 2**-23)
            return scalars

        def send_update(original, phases):
            original(phases)
            if self.is_due("sent", self._member.step + 1):
                die()
            if self.is_due("deaf", self._member.step + 1):
                self._member.world().barrier()
                self.note_passed()
                self._member.communicator.wait(lambda: False, what=lambda: "the next view")

        def step(original, shards, *arguments):
            if shards.decided == STEP:
                self.note_passed()
            if self.is_due("decided", shards.decided):
                die()
            if self.is_due("stepping", shards.decided):
                in_second_block(self.die_when_all_have_passed)
            if self.is_due("raises", shards.decided):
                in_second_block(fail)
            return original(shards, *arguments)

        def apply_update(original, snapshot):
            if self.is_due("replaying", snapshot.update.version):
                in_second_block(die)
            original(snapshot)

        def roll_forward(original, member, weights, state):
            self._member = member
            if self.has("rounds"):
                stepper.step_block = rounding_differently
            damaged = original(member, weights, state)
            if state.has_layout and self.is_due("rolled", state.shards.decided):
                die()
            return damaged

        def step_unsharded(original, *arguments):
            if self.is_due("whole", self._member.step + 1):
                die()
            if self.is_due("unwhole", self._member.step + 1):
                fail()
            original(*arguments)

        wrap(unsharded_steps, "step_unsharded", step_unsharded)
        wrap(StepEngine, "_send_update", send_update)
        wrap(LocalShards, "step", step)
        wrap(ShardSnapshot, "apply_update", apply_update)
        wrap(origin, "roll_forward", roll_forward)


def wrap(owner, name, wrapper):
    original = getattr(owner, name)
    setattr(owner, name, lambda *arguments: wrapper(original, *arguments))


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def fail():
    raise FloatingPointError("the optimizer has failed")


if __name__ == "__main__":
    Windows().install()
    sys.exit(train.main(sys.argv[1:]))
