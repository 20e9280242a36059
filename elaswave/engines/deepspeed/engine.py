"""A DeepSpeed engine as a script sees it: it stays valid when the real one is rebuilt, and allows uneven shares."""

import gc
import logging
import os
import weakref
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from torch.utils._pytree import tree_leaves

from elaswave.core.member import WORLD
from elaswave.errors import ConfigError
from elaswave.launch.late_compiler import import_compiler
from elaswave.links.mesh import Mesh
from elaswave.links.process_group import ElasticProcessGroup
from elaswave.state.rng import key_of

if TYPE_CHECKING:
    from elaswave.engines.deepspeed.training import Training


class EngineProxy:
    """Forwards everything to the current real engine, and is used like that: called, with `backward` and `step`."""

    def __init__(self, seed: int, driver: "Training") -> None:
        self._seed = seed
        self._driver = driver
        self.real: Any = None
        self._open = ExitStack()
        self._weight = 1.0
        self._expected = 0
        self._scaled = 0
        self._stepped = 0
        self.loss_sum = 0.0
        self._script_tensors: list[weakref.ref[torch.Tensor]] = []

    @property
    def zero(self) -> Any:
        return self.real.optimizer

    def use(self, real: Any) -> None:
        if not hasattr(getattr(real, "optimizer", None), "single_partition_of_fp32_groups"):
            kind = type(getattr(real, "optimizer", None)).__name__
            why = "the engine that was built is not of ZeRO stage 1 or 2: set zero_optimization.stage"
            raise ConfigError("zero_optimization.stage", kind, why)
        self.real = real

    def drop(self) -> None:
        """Free the current real engine, whatever it is doing, without communication.

        The script may still hold a loss or an output whose graph refers to weights and hooks of the engine; these are
        detached. The model itself may be kept, and used to build the next engine.
        """
        real = self.real
        self.real = None
        if real is None:
            return
        real._flush_coalesced_reduction_zero12 = lambda optimizer: None
        self._open.close()
        real.destroy()
        for hook in (real.module_forward_pre_hook, real.module_forward_post_hook):
            hook.remove()
        real.module.zero_grad()  # the step may be half done
        vars(real.optimizer).clear()
        vars(real).clear()
        self._detach_script_tensors()
        del real
        gc.collect()  # frees reference cycles before the next engine needs the memory

    def _detach_script_tensors(self) -> None:
        for reference in self._script_tensors:
            if (tensor := reference()) is not None and tensor._base is None:  # a view can't be detached
                tensor.detach_()
        self._script_tensors.clear()

    def _remember(self, values: Any) -> None:
        """Remember tensors that the script holds, to detach them when the engine is dropped."""
        tensors = [value for value in tree_leaves(values) if isinstance(value, torch.Tensor)]
        self._script_tensors += [weakref.ref(tensor) for tensor in tensors if tensor.grad_fn is not None]

    def offer(self, step: int, micro_batches: Sequence[int], total: int, ranks: int) -> Iterator[int]:
        """Yield this rank's micro-batches, each with its own random stream; `ranks` is what DeepSpeed averages over."""
        ids = micro_batches or [0]  # an engine needs a gradient: this one gets weight 0
        self._weight = ranks / total if micro_batches else 0.0
        self._expected = len(ids)
        self._scaled = 0
        self._stepped = 0
        self.loss_sum = 0.0
        self._script_tensors = [reference for reference in self._script_tensors if reference() is not None]
        self._open.enter_context(self.real.coalesce_grad_reduction())
        for number in ids:
            torch.manual_seed(key_of(self._seed, step, number))
            yield number

    def __call__(self, *inputs: Any, **named: Any) -> Any:
        outputs = self.real(*inputs, **named)
        self._remember(outputs)
        return outputs

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.real, name)

    def backward(self, loss: torch.Tensor) -> torch.Tensor:
        """Add the gradient of a micro-batch's mean loss."""
        self._remember(loss)
        self._driver.on_backward()
        self._scaled += 1
        if self._weight:
            self.loss_sum += float(loss.detach())
        self.real.backward(loss * self._weight, scale_wrt_gas=False)
        return loss

    def step(self) -> None:
        """After the last micro-batch: reduce, update and commit; before that it does nothing."""
        self._stepped += 1
        self._driver.on_micro_batch()
        if self._stepped == self._expected:
            self._driver.on_step()

    @property
    def complete(self) -> bool:
        """Whether the current step has been committed."""
        return self._stepped == self._scaled == self._expected

    def reduce_and_update(self) -> None:
        self._open.close()
        self.real.step()


BACKEND = "elaswave"
ALONE = "alone"  # group that contains only this worker
BUILT_AT_START = "deepspeed_shm_comm"  # extension that DeepSpeed compiles on CPUs for inference
IMPORTED_LATE = (  # modules that DeepSpeed imports only when it creates an engine
    "deepspeed.ops.op_builder.all_ops",
    "deepspeed.module_inject.auto_ep_layer",
    "deepspeed.runtime.zero.muon.muon_optimizer",
)
_mesh: Mesh | None = None


def import_deepspeed() -> Any:
    """Import the package, without compiling what training does not use."""
    os.environ.setdefault("DS_ACCELERATOR", "cpu")
    try:
        import deepspeed
    except ImportError as error:
        raise ConfigError("--deepspeed", "", "needs the package: pip install 'elaswave[deepspeed]'") from error
    deepspeed.ops.__compatible_ops__[BUILT_AT_START] = False
    return deepspeed


@cache
def warm_up() -> None:
    """Import now what the first engine needs, which takes seconds; a spare does this before it is needed.

    Objects that exist by then are excluded from garbage collection: it would take 0.3 s while an engine is built during
    a recovery.
    """
    import_deepspeed()
    for name in IMPORTED_LATE:
        with suppress(ImportError):  # names differ between releases; then the first engine takes longer
            import_module(name)
    import_compiler()
    gc.collect()
    gc.freeze()


def connect(mesh: Mesh, rank: int, size: int) -> None:
    """Make the group of all members torch's default process group, and let DeepSpeed use it."""
    global _mesh
    disconnect()
    deepspeed = import_deepspeed()
    _mesh = mesh
    if BACKEND not in dist.Backend.backend_list:
        dist.Backend.register_backend(BACKEND, _make, extended_api=True, devices=["cpu"])
    os.environ |= {"RANK": str(rank), "WORLD_SIZE": str(size)}
    os.environ.setdefault("LOCAL_RANK", str(rank))
    dist.init_process_group(BACKEND, store=dist.HashStore(), rank=rank, world_size=size)
    deepspeed.init_distributed(dist_backend=BACKEND, verbose=False)
    logging.getLogger("DeepSpeed").setLevel(logging.WARNING)  # it prints its settings once, not after every recovery


def disconnect() -> None:
    """Remove all process groups, without communication."""
    if not dist.is_initialized():
        return
    deepspeed = import_deepspeed()
    dist.destroy_process_group()
    deepspeed.comm.comm.cdb = None
    groups = deepspeed.utils.groups
    for name in [name for name in vars(groups) if name.startswith("_") and name.isupper()]:
        value = getattr(groups, name)
        if isinstance(value, dict):
            value.clear()
        elif value is not None and name.endswith("GROUP"):
            setattr(groups, name, None)


def _make(options: Any, _: Any) -> ElasticProcessGroup:
    assert _mesh is not None
    size = options.group_size
    everyone = _mesh.group(WORLD).size
    if size not in (1, everyone):
        why = f"DeepSpeed asks for a group of {size} of {everyone} ranks; only data parallelism is elastic here"
        raise ConfigError("--deepspeed", size, why)
    return ElasticProcessGroup(_mesh, WORLD if size == everyone else ALONE)
