"""A DeepSpeed engine as a script sees it: it stays valid when the real one is rebuilt, and allows uneven shares."""

import gc
import logging
import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from importlib import import_module
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from elaswave.base.device import AUTO, CPU
from elaswave.base.patches import Patch
from elaswave.base.unpickling import restrict_peers
from elaswave.communicator.dynamic import Communicator
from elaswave.communicator.process_group import AnyDeviceProcessGroup
from elaswave.core.member_core import WORLD
from elaswave.engines.deepspeed.library import ACCELERATOR_VARIABLE, import_deepspeed
from elaswave.errors import ConfigError
from elaswave.launch.worker.late_compiler import import_compiler
from elaswave.state.rng_resharding import key_of

DEEPSPEED_GROUPS = Patch(
    name="deepspeed-groups",
    replaces=("deepspeed.comm.comm:cdb", "deepspeed.utils.groups:_WORLD_GROUP"),
    reason="DeepSpeed keeps its process groups in module variables, and has no call that drops them after a failure.",
    tested="deepspeed",
    switch="Only with ElasWave's DeepSpeed engine; run the script unedited instead.",
)


class StepListener(Protocol):
    """What is told how far the script is in its step."""

    def on_backward(self) -> None: ...
    def on_micro_batch(self) -> None: ...
    def on_step(self) -> None: ...


class EngineProxy:
    """Forwards everything to the current real engine, and is used like that: called, with `backward` and `step`."""

    def __init__(self, seed: int, training: StepListener) -> None:
        """Create the proxy without a DeepSpeed engine; `set_real` gives it one after each rebuild."""
        self._seed = seed
        self._training = training
        self.real: Any = None
        self._coalescing = ExitStack()  # open during a step: DeepSpeed reduces the gradients only when it closes
        self._loss_factor = 1.0  # turns DeepSpeed's mean over ranks into the mean over all micro-batches
        self._num_micro_batches = 0
        self._num_backward_calls = 0
        self._num_step_calls = 0
        self.loss_sum = 0.0
        self._script_tensors: list[weakref.ref[torch.Tensor]] = []

    @property
    def zero(self) -> Any:
        """DeepSpeed's ZeRO optimizer."""
        return self.real.optimizer

    def set_real(self, real: Any) -> None:
        """Forward to this newly built DeepSpeed engine; raise ConfigError unless it is of ZeRO stage 1 or 2."""
        if not hasattr(getattr(real, "optimizer", None), "single_partition_of_fp32_groups"):
            kind = type(getattr(real, "optimizer", None)).__name__
            why = "the engine that was built is not of ZeRO stage 1 or 2: set zero_optimization.stage"
            raise ConfigError("zero_optimization.stage", kind, why)
        self.real = real

    def drop_real(self) -> None:
        """Free the current real engine, whatever it is doing, without communication.

        The script may still hold a loss or an output whose graph refers to weights and hooks of the engine; these are
        detached. The model itself may be kept, and used to build the next engine.
        """
        real = self.real
        self.real = None
        if real is None:
            return
        real._flush_coalesced_reduction_zero12 = lambda optimizer: None  # so that the next line reduces nothing
        self._coalescing.close()
        real.destroy()
        real.module.zero_grad()  # the step may be half done
        vars(real.optimizer).clear()  # frees their tensors even if something still refers to these objects
        vars(real).clear()
        self._detach_script_tensors()
        del real
        gc.collect()  # frees reference cycles before the next engine needs the memory

    def _detach_script_tensors(self) -> None:
        """Detach the losses and outputs that the script still holds, whose graphs would keep the old engine alive."""
        for reference in self._script_tensors:
            if (tensor := reference()) is not None and tensor._base is None:  # a view can't be detached
                tensor.detach_()
        self._script_tensors.clear()

    def _remember_script_tensors(self, values: Any) -> None:
        """Remember tensors that the script holds, to detach them when the engine is dropped."""
        tensors = [value for value in tree_leaves(values) if isinstance(value, torch.Tensor)]
        self._script_tensors += [weakref.ref(tensor) for tensor in tensors if tensor.grad_fn is not None]

    def offer_micro_batches(
        self, step: int, micro_batches: Sequence[int], batches_per_step: int, num_ranks: int
    ) -> Iterator[int]:
        """Begin a step, and yield the ids of this rank's `micro_batches`, seeding torch's generator for each.

        Gradients are not reduced until `reduce_and_update`. Losses are scaled so that the step's gradient is the mean
        over all `batches_per_step` micro-batches, even if the ranks have different numbers of them.
        """
        ids = micro_batches or [0]  # DeepSpeed needs a gradient on every rank, so an idle one computes with factor 0
        self._loss_factor = num_ranks / batches_per_step if micro_batches else 0.0
        self._num_micro_batches = len(ids)
        self._num_backward_calls = 0
        self._num_step_calls = 0
        self.loss_sum = 0.0
        self._script_tensors = [reference for reference in self._script_tensors if reference() is not None]
        self._coalescing.enter_context(self.real.coalesce_grad_reduction())
        for number in ids:
            torch.manual_seed(key_of(self._seed, step, number))
            yield number

    def __call__(self, *inputs: Any, **named: Any) -> Any:
        """Run the model, and remember its outputs, so that they can be detached if the engine is rebuilt."""
        outputs = self.real(*inputs, **named)
        self._remember_script_tensors(outputs)
        return outputs

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.real, name)

    def backward(self, loss: torch.Tensor) -> torch.Tensor:
        """Add the gradient of a micro-batch's mean loss."""
        self._remember_script_tensors(loss)
        self._training.on_backward()
        self._num_backward_calls += 1
        if self._loss_factor:
            self.loss_sum += float(loss.detach())
        self.real.backward(loss * self._loss_factor, scale_wrt_gas=False)
        return loss

    def step(self) -> None:
        """Reduce, update and commit the step if this was its last micro-batch; before that, only count the call."""
        self._num_step_calls += 1
        self._training.on_micro_batch()
        if self._num_step_calls == self._num_micro_batches:
            self._training.on_step()

    @property
    def is_step_complete(self) -> bool:
        """Whether the script has called `backward` and `step` for every micro-batch of the current step."""
        return self._num_step_calls == self._num_backward_calls == self._num_micro_batches

    def reduce_and_update(self) -> None:
        """Let DeepSpeed reduce the gradients that were held back during the step, and then step its optimizer."""
        self._coalescing.close()
        self.real.step()


BACKEND = "elaswave"
ALONE = "alone"  # name of the group that contains only this worker
IMPORTED_LATE = (  # modules that DeepSpeed imports only when it creates an engine
    "deepspeed.ops.op_builder.all_ops",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.zero.muon.muon_optimizer",
)
_communicator: Communicator | None = None


@cache
def warm_up() -> None:
    """Import now what the first engine needs, which takes seconds; a spare does this before it is needed.

    Objects that exist by then are excluded from garbage collection: it would take 0.3 s while an engine is built during
    a recovery.
    """
    import_deepspeed()
    for name in IMPORTED_LATE:
        with suppress(ImportError):  # an untested release may lack it; then the first engine takes longer
            import_module(name)
    import_compiler()
    gc.collect()
    gc.freeze()


def device_type_for(wanted: str) -> str:
    """Return the kind of device that DeepSpeed computes on, which DeepSpeed chooses when it is imported.

    `wanted` is `training.device`; raises ConfigError if DeepSpeed has chosen another kind.
    """
    if wanted != AUTO:
        os.environ.setdefault(ACCELERATOR_VARIABLE, wanted)
    chosen = import_deepspeed().get_accelerator().device_name()
    if wanted not in (AUTO, chosen):
        why = f"DeepSpeed has chosen {chosen!r} when it was imported; set {ACCELERATOR_VARIABLE}={wanted}"
        raise ConfigError("training.device", wanted, why)
    return chosen


def connect(communicator: Communicator, rank: int, size: int, device: torch.device) -> None:
    """Make the group of all workers torch's default process group, and let DeepSpeed use it."""
    global _communicator
    disconnect()
    deepspeed = import_deepspeed()
    _communicator = communicator
    restrict_peers()
    if BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(
            BACKEND, _make_process_group, extended_api=True, devices=[*{CPU.type, device.type}]
        )
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(size)}
    os.environ.setdefault("LOCAL_RANK", str(rank))
    if device != CPU:
        os.environ["LOCAL_RANK"] = str(device.index)  # DeepSpeed takes it for the index of its device
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=rank, world_size=size)
    deepspeed.init_distributed(dist_backend=BACKEND, verbose=False)
    logging.getLogger("DeepSpeed").setLevel(logging.WARNING)  # it prints its settings once, not after every recovery


def disconnect() -> None:
    """Remove all process groups, without communication."""
    if not dist.is_initialized():
        return
    deepspeed = import_deepspeed()
    DEEPSPEED_GROUPS.check()
    dist.destroy_process_group()
    deepspeed.comm.comm.cdb = None  # DeepSpeed caches its backend and its groups in module variables
    groups = deepspeed.utils.groups
    for name in [name for name in vars(groups) if name.startswith("_") and name.isupper()]:
        value = getattr(groups, name)
        if isinstance(value, dict):
            value.clear()
        elif value is not None and name.endswith("GROUP"):
            setattr(groups, name, None)


def _make_process_group(options: Any, _: Any) -> AnyDeviceProcessGroup:
    """Make a process group when torch asks this backend for one: of all workers, or of this worker alone."""
    assert _communicator is not None
    size = options.group_size
    num_members = _communicator.group(WORLD).size
    if size not in (1, num_members):
        why = f"DeepSpeed asks for a group of {size} of {num_members} ranks; only data parallelism is elastic here"
        raise ConfigError("--deepspeed", size, why)
    return AnyDeviceProcessGroup(_communicator, WORLD if size == num_members else ALONE)
