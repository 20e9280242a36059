"""Reduces gradients while the last backward pass of a step still computes others.

They are ready in about the reverse order of their parameters. So all workers reduce the same buckets of neighbouring
parameters in the same order, the last parameters first: for a device on a stream of its own, for a CPU in a thread.
What isn't ready when a worker has computed all its batches follows then.
"""

import queue
import threading
from collections.abc import Callable, Collection, Generator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from elaswave.base.device_copies import PendingRead
from elaswave.base.ranges import Range
from elaswave.errors import PeerLost

NUM_BUCKETS = 16
BUCKET_ELEMENTS_MIN = 1 << 18
POLL_S = 1e-3  # interval of checks whether the thread has ended


class GradientSnapshot(NamedTuple):
    """A gradient when its reduction began, and what was reduced; None if there was none."""

    gradient: torch.Tensor | None
    version: int
    weighted: torch.Tensor | None


def buckets_of(bounds: Sequence[Range]) -> list[range]:
    """Group neighbouring parameters into buckets, the last ones first.

    `bounds`: the range of each parameter in the order of all elements.
    """
    buckets = list[range]()
    stop = len(bounds)
    size = max(BUCKET_ELEMENTS_MIN, bounds[-1][1] // NUM_BUCKETS) if bounds else 0
    for index in reversed(range(len(bounds))):
        if index == 0 or bounds[stop - 1][1] - bounds[index][0] >= size:
            buckets.append(range(index, stop))
            stop = index
    return buckets


@contextmanager
def on_stream(stream: torch.Stream | None, *tensors: torch.Tensor) -> Generator[None]:
    """Run the block on `stream`, after the work queued so far, and keep the tensors' memory alive for it.

    If `stream` is None, the block runs on the current stream.
    """
    if stream is None:
        yield
        return
    stream.wait_stream(torch.accelerator.current_stream())
    for tensor in tensors:
        tensor.record_stream(stream)
    with stream:
        yield


def _norm_bits(gradients: list[torch.Tensor]) -> torch.Tensor:
    """Return the bits of each gradient's norm, to detect later changes; as floats, NaNs would never compare equal."""
    return torch.stack([norm.double() for norm in torch.foreach.norm(gradients)]).view(torch.int64)


class OverlappedReduction:
    """The reduction of one step's gradients, bucket by bucket, while backward still runs.

    Args:
        workers: the group that reduces; its communicator tells whether workers are still the same.
        buckets: the ranges of parameters that are reduced together; see `buckets_of`.
        divisor: the divisor of all means.
        apply_weight: returns a gradient, times a weight, as it is reduced.
        reduce_bucket: reduces a bucket, given the weighted gradients of this worker's last batch.
        stream: the device's stream for the reduction; None to reduce in a thread.

    Attributes:
        is_valid: no gradient has changed since its reduction began, as far as torch has counted changes.
        has_unseen_change: a gradient has changed nevertheless, as by `grad.data.mul_()`; the flag may still be on a
            device.
    """

    def __init__(
        self,
        workers: Any,
        buckets: Sequence[range],
        divisor: float,
        apply_weight: Callable[[torch.Tensor, float], torch.Tensor],
        reduce_bucket: Callable[[range, Mapping[int, torch.Tensor]], list[torch.Tensor]],
        stream: torch.Stream | None,
    ) -> None:
        """Prepare a bucketed all-reduce that overlaps with backward, as in DDP; on CPUs, start its thread."""
        self.workers = workers
        self.divisor = divisor
        self.is_valid = True
        self.has_unseen_change = torch.tensor(False)
        self._buckets = buckets
        self._apply_weight = apply_weight
        self._reduce_bucket = reduce_bucket
        self._communicator_edits = workers.communicator.edit_count
        self._parameters: Sequence[nn.Parameter] = ()
        self._hooks = list[RemovableHandle]()
        self._missing_gradients = list[set[int]]()  # by bucket
        self._snapshots = dict[int, GradientSnapshot]()
        self._norms_at_start = list[tuple[list[torch.Tensor], torch.Tensor]]()  # gradients, and their `_norm_bits`
        self._results = dict[range, list[torch.Tensor]]()
        self._num_started = 0
        self._weight = 1.0
        self._error: Exception | None = None
        self._jobs = queue.SimpleQueue[tuple[range, Mapping[int, torch.Tensor]] | None]()
        self._thread: threading.Thread | None = None
        self._stream = stream
        if stream is None:  # a new thread in each step, so that it inherits the current flushing of denormals
            self._thread = threading.Thread(target=self._run_jobs, name="elaswave-sums", daemon=True)
            self._thread.start()

    @property
    def has_begun(self) -> bool:
        return self._num_started > 0

    @property
    def has_other_members(self) -> bool:
        """Whether the workers have changed since the reduction was made, so that there will be no results."""
        return self.workers.communicator.edit_count != self._communicator_edits

    # -- while the script computes -------------------------------------------------------------------------------

    def hook_into_backward(
        self,
        parameters: Sequence[nn.Parameter],
        expected: Collection[int],
        weight: Callable[[], float],
        num_buckets: int,
    ) -> None:
        """Register hooks that start to reduce each of the first `num_buckets` buckets once its gradients are there.

        `expected`: the indices of the parameters whose gradients are waited for. `weight` returns the batch's weight.
        """
        self._parameters = parameters
        self._missing_gradients = [{index for index in bucket if index in expected} for bucket in self._buckets]

        def on_gradient(bucket_number: int, index: int, _: torch.Tensor) -> None:
            self._missing_gradients[bucket_number].discard(index)
            while self._num_started < num_buckets and not self._missing_gradients[self._num_started]:
                self._weight = weight()
                self._start_next_bucket(self._snapshot_gradients(self._buckets[self._num_started]))

        for bucket_number, bucket in enumerate(self._buckets):
            for index in bucket:
                if parameters[index].requires_grad:  # a script may freeze some for a while
                    hook = partial(on_gradient, bucket_number, index)
                    self._hooks.append(parameters[index].register_post_accumulate_grad_hook(hook))

    def _snapshot_gradients(self, bucket: range) -> dict[int, torch.Tensor]:
        """Return a bucket's weighted gradients by index, and note their state, so `end_batch` sees later changes."""
        weighted = dict[int, torch.Tensor]()
        gradients = list[torch.Tensor]()
        for index in bucket:
            gradient = self._parameters[index].grad
            if gradient is None or gradient.is_sparse:
                self._snapshots[index] = GradientSnapshot(None, 0, None)
                continue
            gradients.append(gradient)
            weighted[index] = self._apply_weight(gradient, self._weight)
            self._snapshots[index] = GradientSnapshot(gradient, gradient._version, weighted[index])
        if gradients:
            self._norms_at_start.append((gradients, _norm_bits(gradients)))
        return weighted

    def end_batch(self, weight: float) -> dict[int, torch.Tensor]:
        """Return the weighted gradients that are being reduced, once the batch is computed and has this weight.

        Return none if a gradient or the weight has changed since its reduction began.
        """
        self._remove_hooks()
        snapshots = self._snapshots
        norms_at_start = self._norms_at_start
        self._snapshots = {}  # they would keep the gradients in memory
        self._norms_at_start = []
        for index, snapshot in snapshots.items():
            gradient = self._parameters[index].grad
            self.is_valid &= gradient is snapshot.gradient and (
                gradient is None or gradient._version == snapshot.version
            )
        self.is_valid &= not snapshots or weight == self._weight
        if not self.is_valid:
            return {}
        if norms_at_start:
            differences = [norms != _norm_bits(gradients) for gradients, norms in norms_at_start]
            self.has_unseen_change = torch.cat(differences).any()
        return {index: weighted for index, (_, _, weighted) in snapshots.items() if weighted is not None}

    def pending_reads(self) -> list[PendingRead]:
        """Return the read that brings `has_unseen_change` to the host, if that flag is still on a device."""
        if self.has_unseen_change.is_cpu:
            return []
        return [(self.has_unseen_change, partial(setattr, self, "has_unseen_change"))]

    def _remove_hooks(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    # -- the reduction -------------------------------------------------------------------------------------------

    def start_remaining(self, last_gradients: Mapping[int, torch.Tensor]) -> None:
        """Start to reduce the buckets that backward hasn't started, with the weighted gradients of the last batch."""
        self._remove_hooks()
        for bucket in self._buckets[self._num_started :]:
            self._start_next_bucket({index: last_gradients[index] for index in bucket if index in last_gradients})
        self._jobs.put(None)  # ends the thread after these

    def _start_next_bucket(self, gradients: Mapping[int, torch.Tensor]) -> None:
        """Start the all-reduce of the next bucket: on the device's stream, or by queueing it for the thread."""
        bucket = self._buckets[self._num_started]
        self._num_started += 1
        if self._thread is None:
            self._reduce(bucket, gradients)
        else:
            self._jobs.put((bucket, gradients))

    def _run_jobs(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._reduce(*job)

    @torch.no_grad()
    def _reduce(self, bucket: range, gradients: Mapping[int, torch.Tensor]) -> None:
        """Reduce one bucket, and store its result or its error.

        `results` raises the error later, as the script must not see it.
        """
        if self._error is None:
            try:
                self._results[bucket] = self._reduce_bucket(bucket, gradients)
            except Exception as error:
                self._error = error

    def results(self) -> dict[range, list[torch.Tensor]]:
        """Wait for the results of all buckets, and return them; on a device, the current stream waits, not the host."""
        communicator = self.workers.communicator
        thread = self._thread
        if self._stream is not None:
            torch.accelerator.current_stream().wait_stream(self._stream)
        if thread is not None:
            thread.join(POLL_S)
            communicator.wait(lambda: not thread.is_alive(), what=lambda: "the all-reduce of gradients", poll_s=POLL_S)
        if isinstance(self._error, PeerLost):  # a worker has ended; the wait raises once a view says so
            communicator.wait(lambda: False, what=lambda: "a view without a worker that has ended")
        if self._error is not None:
            raise self._error
        return self._results

    def close(self) -> None:
        """Discard the reduction. If all its buckets have started and no worker has changed, wait for it to end first.

        The workers must be done with it together.
        """
        self._remove_hooks()
        self._jobs.put(None)  # ends the thread
        if not self.has_other_members and self._num_started == len(self._buckets):
            with suppress(RuntimeError):
                self.results()
