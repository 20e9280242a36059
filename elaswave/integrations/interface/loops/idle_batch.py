"""A batch for a worker that has none in a step, where a framework needs one."""

import copy
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from elaswave.script.data.seeds import AFTER_BATCHES
from elaswave.script.kept import clear_gradients
from elaswave.state.rng_resharding import restoring

if TYPE_CHECKING:
    from elaswave.script.loop.loop import Loop
    from elaswave.script.loop.steps.step import Step


def batches_of(loop: Loop, step: Step) -> Iterator[Any]:
    """Yield this worker's batches of a step; if it has none, yield the step's first batch as a dummy.

    The dummy lets the script reach `optimizer.step()`. Its effects on gradients, buffers and random generators are
    discarded.
    """
    is_idle = True
    for batch in step:
        is_idle = False
        yield batch
    if not is_idle or loop.replay.is_on:
        return
    gradients = [(parameter, parameter.grad) for parameter in loop.kept.summed_parameters()]
    clear_gradients(parameter for parameter, _ in gradients)
    loop.buffers.begin()
    batch = copy.deepcopy(loop.data.batches.get((step.epoch, step.batches[0])))
    with restoring(loop.generators.keys), loop.opening(0):
        yield batch
    for parameter, gradient in gradients:
        parameter.grad = gradient
    loop.buffers.end_batch(None)
    loop.seed_generators(step.number, step.passes, AFTER_BATCHES)
