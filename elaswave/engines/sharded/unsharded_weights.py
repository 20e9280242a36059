"""Trains models with `master_weights`: a forward pass needs no other worker, and weights are gathered once a step.

A bucket's gradients are reduced as soon as backward has made them. Workers may use different parameters, so each names
the bucket that it has ready, and all reduce the last of these in the model's order. A worker that names another one,
or has finished its batch, adds zeros. So what a batch adds to the sums doesn't depend on the batches beside it.
"""

from collections import defaultdict
from functools import cached_property, partial
from typing import Any

import torch
from torch import nn
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.hooks import RemovableHandle

from elaswave.communicator.reports import gather_rows
from elaswave.engines.sharded.fsdp.units import trained_params
from elaswave.engines.sharded.master_weights import Bucket, Master, all_gather_into
from elaswave.engines.sharded.training import ShardedTraining
from elaswave.script.replay.shortcuts import give_zero_gradients
from elaswave.state.numerics.collectives import CollectiveGroup

NO_BUCKET = -1


class UnshardedWeights:
    """Gathers the unsharded weights of models with masters, and reduces their gradients bucket by bucket.

    The engine's hooks, such as `after_batch`, call the methods of the same name. These do nothing in a job without such
    models.
    """

    def __init__(self, engine: ShardedTraining) -> None:
        """Begin without buckets, and hook all optimizer steps, after which the updated weights are all-gathered."""
        self._engine = engine
        self._buckets = list[Bucket]()
        self._masters = list[Master]()
        self._gradients = defaultdict[int, dict[Master, torch.Tensor]](dict)  # by bucket, until it is reduced
        self._num_trained = list[int]()  # the number of trained parameters in each bucket
        self._buffer_in_reduction: torch.Tensor | None = None  # what the stream for reductions may still read
        self._is_gather_deferred = False  # a recovery has left the gather of the weights to the next step
        self._gradient_hooks = dict[Master, RemovableHandle]()
        self._step_hook = register_optimizer_step_post_hook(self._after_optimizer)

    def close(self) -> None:
        for hook in (self._step_hook, *self._gradient_hooks.values()):
            hook.remove()

    def before_loop(self) -> None:
        """Collect the registered models' master weights, bring them up to date, and hook their gradients."""
        self._buckets = [unit for _, unit in self._engine.registered.units if isinstance(unit, Bucket)]
        self._masters = [master for bucket in self._buckets for master in bucket.fsdp_params]
        self.adopt_changes()
        self.before_batches()

    # -- weights -----------------------------------------------------------------------------------------------

    def adopt_changes(self) -> None:
        """Copy what the script has changed in its model into the masters, before these are read."""
        for master in self._masters:
            master.adopt_changes()

    def _masters_in(self, optimizer: torch.optim.Optimizer) -> list[Master]:
        """Return the trained masters that an optimizer steps; there are none within a step that another step calls."""
        stepped = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        return [
            master for master in self._masters if id(master.sharded_param) in stepped and master.unsharded.requires_grad
        ]

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Copy what the script has changed in the weights into the masters that this optimizer is about to step."""
        for master in self._masters_in(optimizer):
            master.adopt_changes()

    def _after_optimizer(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Bring the unsharded weights up to date with the masters that an optimizer has just stepped; a global hook."""
        if masters := self._masters_in(optimizer):
            for master in masters:
                master.copy_to_weight()
            self._engine.collectives.communicate(self._gather_stale)

    def before_commit(self) -> None:
        """Bring masters and unsharded weights into agreement, and drop the masters' gradients. Raises PeerLost."""
        self.adopt_changes()
        self._gather_stale()
        for master in self._masters:
            master.sharded_param.grad = None  # the model's `zero_grad` doesn't reach them

    def after_restoring(self) -> None:
        """All-gather the unsharded weights again if a recovery has loaded master weights. Collective; raises PeerLost.

        A worker that has still to run the rest of an abandoned step will load them once more, so all wait until then.
        """
        if not self._masters:
            return
        engine = self._engine
        own_flags = [any(master.is_stale for master in self._masters), engine.failure_site.is_restored]
        is_stale, self._is_gather_deferred = map(
            any, zip(*gather_rows(engine.loop.workers.group, own_flags), strict=True)
        )
        for master in self._masters:
            master.is_stale = is_stale
        if not self._is_gather_deferred:
            self._gather_stale()

    def before_step(self) -> None:
        """Gather the unsharded weights now if the last recovery has put that off."""
        if self._is_gather_deferred:
            self._engine.collectives.communicate(self.after_restoring)

    def _gather_stale(self) -> None:
        """Gather the other workers' shards into the unsharded weights whose masters have changed. Raises PeerLost."""
        stale = [
            [master.unsharded.data for master in bucket.fsdp_params if master.is_stale] for bucket in self._buckets
        ]
        if not any(stale):
            return

        def gather(workers: CollectiveGroup) -> None:
            for unsharded_tensors in filter(None, stale):
                all_gather_into(workers, unsharded_tensors)

        self._engine.collectives.run_collective_or_raise(self._buckets[0].device, gather, "shards")
        for master in self._masters:
            master.is_stale = False

    # -- gradients ---------------------------------------------------------------------------------------------

    def before_batches(self) -> None:
        """Drop old gradients, and hook the trained weights so that backward moves their gradients into buckets."""
        self._gradients.clear()
        self._num_trained = [len(trained_params(bucket)) for bucket in self._buckets]
        for bucket_index, bucket in enumerate(self._buckets):
            for master in bucket.fsdp_params:
                master.unsharded.grad = None
                if master.unsharded.requires_grad and master not in self._gradient_hooks:
                    hook = partial(self._take_gradient, bucket_index, master)
                    self._gradient_hooks[master] = master.unsharded.register_post_accumulate_grad_hook(hook)

    def _take_gradient(self, bucket_index: int, master: Master, unsharded: nn.Parameter) -> None:
        """Move a weight's new gradient into its bucket, and reduce the bucket once it has all of its gradients."""
        engine = self._engine
        gradient = unsharded.grad
        if gradient is None or engine.loop.status.open_batch is None:
            return
        unsharded.grad = None
        if not (engine.can_communicate and master.sharded_param.requires_grad):
            return
        gradients = self._gradients[bucket_index]
        gradients[master] = gradients[master] + gradient if master in gradients else gradient
        if len(gradients) == self._num_trained[bucket_index]:
            self._reduce_until(bucket_index)

    def after_batch(self) -> None:
        """Reduce the buckets that the batch has left incomplete, and join the others' reductions until they end."""
        if not (self._buckets and self._engine.loop.status.is_computing):
            return
        for bucket_index in [*sorted(self._gradients, reverse=True), NO_BUCKET]:
            self._reduce_until(bucket_index)
        self._gradients.clear()
        self._await_reduction()

    def after_batches(self) -> None:
        """Give the masters zero gradients in a replayed step, which computes none."""
        if self._engine.loop.replay.is_on:
            give_zero_gradients(master.sharded_param for master in self._masters)

    def _reduce_until(self, ready_index: int) -> None:
        """Take part in the workers' gradient reductions until it is the turn of the bucket that is ready here.

        Workers may complete their buckets in different orders, so they agree on each next one. With `NO_BUCKET`, go on
        until all workers have ended their batches.
        """
        engine = self._engine
        while ready_by_rank := engine.collectives.communicate(
            lambda: gather_rows(engine.loop.workers.group, [ready_index])
        ):
            (bucket_index,) = max(ready_by_rank)  # of the buckets that are ready on some worker, the last in the model
            if bucket_index != NO_BUCKET:
                self._reduce(bucket_index, is_ready=bucket_index == ready_index)
            if bucket_index == ready_index:
                return

    @torch.no_grad()
    def _reduce(self, bucket_index: int, *, is_ready: bool) -> None:
        """Queue the reduction of a bucket into the step's sums; unless it `is_ready` here, this worker adds zeros."""
        gradients = self._engine.gradients
        assert gradients.sharded_sums is not None
        bucket = self._buckets[bucket_index]
        self._await_reduction()
        flat_gradients = bucket.pack_gradients(self._gradients.pop(bucket_index) if is_ready else {})
        if is_ready:
            gradients.add_to_batch_digest(flat_gradients)
        self._buffer_in_reduction = flat_gradients
        self._stream.wait_stream(self._device_module.current_stream())
        with self._device_module.stream(self._stream):
            gradients.sharded_sums.add(bucket, flat_gradients)
        self._engine.snapshot_overlap.after_collective()

    def _await_reduction(self) -> None:
        """Make the current stream wait for the queued reduction, and release its input."""
        self._device_module.current_stream().wait_stream(self._stream)
        self._buffer_in_reduction = None

    @cached_property
    def _device_module(self) -> Any:
        return torch.get_device_module(self._buckets[0].device)

    @cached_property
    def _stream(self) -> Any:
        """The stream in which reductions run beside the backward pass."""
        return self._device_module.Stream(priority=-1)
