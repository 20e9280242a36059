"""Reduces gradients while the last backward pass of a step still computes others.

They are ready in about the reverse order of their parameters. So all workers reduce the same buckets of neighbouring
parameters in the same order, the last parameters first: for a device on a stream of its own, for a CPU in a thread.
What isn't ready when a worker has computed all its batches follows then.
"""

import queue
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from elaswave.base.ranges import Range
from elaswave.errors import PeerLost

BUCKETS, LEAST = 16, 1 << 18  # number of buckets, and elements of the smallest ones
LOOK_S = 1e-3  # interval of checks whether the thread has ended


class Taken(NamedTuple):
    """A gradient when its reduction began, and what was reduced; None if there was none."""

    gradient: torch.Tensor | None
    version: int
    flat: torch.Tensor | None


def buckets(bounds: Sequence[Range]) -> list[range]:
    """Groups of neighbouring parameters, the last ones first; `bounds` are those of each in all elements."""
    found = list[range]()
    stop = len(bounds)
    size = max(LEAST, bounds[-1][1] // BUCKETS) if bounds else 0
    for index in reversed(range(len(bounds))):
        if index == 0 or bounds[stop - 1][1] - bounds[index][0] >= size:
            found.append(range(index, stop))
            stop = index
    return found


@contextmanager
def on(stream: torch.Stream | None, *tensors: torch.Tensor) -> Iterator[None]:
    """Let a device do what follows on another stream, which may use the tensors; None: on the present one."""
    if stream is None:
        yield
        return
    stream.wait_stream(torch.accelerator.current_stream())
    for one in tensors:
        one.record_stream(stream)
    with stream:
        yield


def _norms(gradients: list[torch.Tensor]) -> torch.Tensor:
    """A number for each gradient that hardly any change leaves as it is, as bits, since nan differs from itself."""
    return torch.stack([one.double() for one in torch._foreach_norm(gradients)]).view(torch.int64)


class OverlappedReduction:
    """The reduction of one step.

    Args:
        via: transports the gradients; its mesh tells whether members are still the same.
        divisor: of all means.
        flat: returns a gradient, times a weight, as it is reduced.
        reduce: computes the means of a bucket, given the flat gradients of this worker's last batch.
        stream: of the device, for the reduction; None for a thread.

    Attributes:
        is_right: no gradient has changed since its reduction began, as far as torch has counted changes.
        changed: whether one has changed nevertheless, as by `grad.data.mul_()`; perhaps still on a device.
    """

    def __init__(
        self,
        via: Any,
        bounds: Sequence[Range],
        divisor: float,
        flat: Callable[[torch.Tensor, float], torch.Tensor],
        reduce: Callable[[range, Mapping[int, torch.Tensor]], list[torch.Tensor]],
        stream: torch.Stream | None,
    ) -> None:
        self.via = via
        self.divisor = divisor
        self.is_right = True
        self.changed = torch.tensor(False)
        self._norms = list[tuple[list[torch.Tensor], torch.Tensor]]()
        self._buckets = buckets(bounds)
        self._flat = flat
        self._reduce = reduce
        self._edits = via.mesh.edits
        self._parameters: Sequence[nn.Parameter] = ()
        self._hooks = list[RemovableHandle]()
        self._missing = list[set[int]]()
        self._taken = dict[int, Taken]()
        self._means = dict[int, torch.Tensor]()
        self._begun = 0
        self._weight = 1.0
        self._error: Exception | None = None
        self._jobs = queue.SimpleQueue[tuple[range, Mapping[int, torch.Tensor]] | None]()
        self._thread: threading.Thread | None = None
        self._stream = stream
        if stream is None:  # a new one in each step, as it inherits how denormals are treated
            self._thread = threading.Thread(target=self._work, name="elaswave-sums", daemon=True)
            self._thread.start()

    @property
    def is_over(self) -> bool:
        """Whether members are others now, so that there will be no results."""
        return self.via.mesh.edits != self._edits

    # -- while the script computes -------------------------------------------------------------------------------

    def listen(
        self, parameters: Sequence[nn.Parameter], expected: Collection[int], weight: Callable[[], float]
    ) -> None:
        """Begin each bucket as soon as backward has left all `expected` gradients of it; `weight`: of the batch."""
        self._parameters = parameters
        self._missing = [{index for index in some if index in expected} for some in self._buckets]

        def ready(number: int, index: int, _: torch.Tensor) -> None:
            self._missing[number].discard(index)
            while self._begun < len(self._buckets) and not self._missing[self._begun]:
                self._weight = weight()
                self._begin(self._take(self._buckets[self._begun]))

        for number, some in enumerate(self._buckets):
            for index in some:
                if (one := parameters[index]).requires_grad:  # a script may freeze some for a while
                    self._hooks.append(one.register_post_accumulate_grad_hook(partial(ready, number, index)))

    def _take(self, some: range) -> dict[int, torch.Tensor]:
        found = dict[int, torch.Tensor]()
        for index in some:
            gradient = self._parameters[index].grad
            if gradient is None or gradient.is_sparse:
                self._taken[index] = Taken(None, 0, None)
            else:
                found[index] = self._flat(gradient, self._weight)
                self._taken[index] = Taken(gradient, gradient._version, found[index])
        if made := [one for index in some if (one := self._taken[index].gradient) is not None]:
            self._norms.append((made, _norms(made)))
        return found

    def taken(self, weight: float) -> dict[int, torch.Tensor]:
        """The batch is computed, and has this weight: returns what was taken, unless something has changed since."""
        self.ignore()
        for index, one in self._taken.items():
            gradient = self._parameters[index].grad
            self.is_right &= gradient is one.gradient and (gradient is None or gradient._version == one.version)
        self.is_right &= not self._taken or weight == self._weight
        if self.is_right and self._norms:
            self.changed = torch.cat([norms != _norms(gradients) for gradients, norms in self._norms]).any()
        return {index: one.flat for index, one in self._taken.items() if self.is_right and one.flat is not None}

    def ignore(self) -> None:
        """Stop listening."""
        while self._hooks:
            self._hooks.pop().remove()

    # -- the reduction -------------------------------------------------------------------------------------------

    def finish(self, held: Mapping[int, torch.Tensor]) -> None:
        """Begin all that is left; `held`: the gradients of the last batch."""
        self.ignore()
        while self._begun < len(self._buckets):
            self._begin({index: held[index] for index in self._buckets[self._begun] if index in held})
        self._jobs.put(None)

    def _begin(self, held: Mapping[int, torch.Tensor]) -> None:
        some = self._buckets[self._begun]
        self._begun = self._begun + 1
        if self._thread is None:
            self._do(some, held)
        else:
            self._jobs.put((some, held))

    def _work(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._do(*job)

    @torch.no_grad()
    def _do(self, some: range, held: Mapping[int, torch.Tensor]) -> None:
        """Reduce a bucket. Errors are raised where the results are needed: the script must not see them."""
        if self._error is None:
            try:
                self._means |= zip(some, self._reduce(some, held), strict=True)
            except Exception as error:
                self._error = error

    def results(self) -> dict[int, torch.Tensor]:
        """Wait for the means of all parameters, by index; on a device only its later work waits."""
        mesh = self.via.mesh
        thread = self._thread
        if self._stream is not None:
            torch.accelerator.current_stream().wait_stream(self._stream)
        if thread is not None:
            thread.join(LOOK_S)
            mesh.wait(lambda: not thread.is_alive(), what=lambda: "sums of gradients", look_s=LOOK_S)
        if isinstance(self._error, PeerLost):  # its memory can't be read any more: a new view follows
            mesh.wait(lambda: False, what=lambda: "a view without a worker that has ended")
        if self._error is not None:
            raise self._error
        return self._means

    def close(self) -> None:
        """Give up the results; the members may still be the same, and must be done with it together."""
        self.ignore()
        self._jobs.put(None)
        if not self.is_over and self._begun == len(self._buckets):
            with suppress(RuntimeError):
                self.results()
