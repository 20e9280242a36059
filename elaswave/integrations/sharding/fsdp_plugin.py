"""Puts the plugin for FSDP2 into Accelerate's state, from which `is_fsdp2` and `distributed_type` follow.

All code finds it there, except the few methods of Accelerate whose work the sharded engine has taken over.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager, nullcontext
from functools import cache, wraps
from typing import Any

from accelerate import Accelerator, FullyShardedDataParallelPlugin
from accelerate.state import AcceleratorState

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.integrations.interface.accelerate_state import FSDP_PLUGIN
from elaswave.integrations.interface.launched import role
from elaswave.integrations.sharding.request import Sharding, Wrapping

FSDP_STATE = Patch(
    name="fsdp-state",
    replaces=("accelerate.accelerator:Accelerator.{prepare, clip_grad_norm_, no_sync}",),
    reads=("accelerate.state:AcceleratorState._shared_state",),
    reason=(
        "Scripts choose how to save by `is_fsdp2` and the plugin in Accelerate's state. These methods run without it, "
        "as they would shard a model again, or keep a batch's gradients out of the sums."
    ),
    tested="accelerate",
    switch="Only with FSDP or ZeRO; as accelerate-roles.",
)
OWN_WRAPPING = (
    "the sharded engine applies FSDP2: the root module's weights are whole only within a batch, and .grad has no "
    "gradients until a step's batches are done; see docs/fsdp.md"
)
CHANGED_LATE = "the fsdp_plugin was read when the Accelerator was made, so later changes have no effect: {names}"
AFFECT_RESULTS = ("mixed_precision_policy", "sync_module_states", "cpu_ram_efficient_loading")
READ_EARLIER = ("was read when the Accelerator was made", "set it before that")


class ShownPlugin:
    """The FSDP plugin that a script sees in Accelerate's state: the `given` one, or one built from `sharding`."""

    def __init__(self, sharding: Sharding, given: Any = None) -> None:
        """Choose the FSDP plugin that a script sees in Accelerate's state: `given`, or one built from `sharding`."""
        self._plugin = given or _plugin_for(sharding)
        self._wraps_declared_blocks = sharding.wrapping is Wrapping.BLOCKS and not sharding.block_classes
        if sharding.bf16:
            self._plugin.set_mixed_precision("bf16")
        self._options = dict(vars(self._plugin))

    def show(self) -> None:
        """Put the plugin into Accelerate's shared state, where scripts look for it."""
        _patch_accelerator()
        AcceleratorState._shared_state[FSDP_PLUGIN] = self._plugin

    def note_sharded(self, model: Any) -> None:
        """Enter a sharded model's block classes in the plugin, as Accelerate does; warn of options changed too late."""
        role.tell(OWN_WRAPPING)
        if names := [name for name, value in self._options.items() if getattr(self._plugin, name) != value]:
            if name := next((name for name in names if name in AFFECT_RESULTS), ""):
                raise NotElastic(f"fsdp_plugin.{name}", "changed", *READ_EARLIER)
            role.tell(CHANGED_LATE.format(names=", ".join(names)))
        if self._wraps_declared_blocks:
            self._plugin.transformer_cls_names_to_wrap = [*(getattr(model, "_no_split_modules", None) or ())]
        self._options = dict(vars(self._plugin))


def remove_plugin() -> Any:
    """Take the plugin out of Accelerate's state, and return it; None if there is none."""
    return AcceleratorState._shared_state.pop(FSDP_PLUGIN, None)


@contextmanager
def without_plugin() -> Generator[None]:
    """Hide the FSDP plugin from Accelerate's global state in this context, so that code takes its path without FSDP."""
    plugin = remove_plugin()
    try:
        yield
    finally:
        if plugin is not None:
            AcceleratorState._shared_state[FSDP_PLUGIN] = plugin


def _plugin_for(sharding: Sharding) -> Any:
    """Return Accelerate's FSDP2 plugin with the options of `sharding`, for scripts that read it."""
    plugin = FullyShardedDataParallelPlugin(
        fsdp_version=2,
        reshard_after_forward=sharding.reshard_after_forward,
        cpu_offload=sharding.offload,
        auto_wrap_policy=sharding.wrapping.value,
        transformer_cls_names_to_wrap=[*sharding.block_classes] or None,
        min_num_params=sharding.min_parameters or None,
        ignored_modules=sharding.ignored_modules,
        state_dict_type="SHARDED_STATE_DICT" if sharding.sharded_checkpoints else "FULL_STATE_DICT",
        activation_checkpointing=sharding.activation_checkpointing,
        activation_checkpointing_offload=sharding.activation_checkpointing and sharding.offload_activations,
    )
    plugin.cpu_ram_efficient_loading = sharding.efficient_loading  # the constructor would put it in the environment
    return plugin


@cache
def _patch_accelerator() -> None:
    """Patch `Accelerator`, once, so that three of its methods skip their own code for FSDP2; see `FSDP_STATE`."""
    FSDP_STATE.check()
    # Accelerate's own class; in an unedited script, the name `Accelerator` means the elastic subclass.
    kind: Any = Accelerator.__mro__[-2]
    for name in ("prepare", "clip_grad_norm_"):
        setattr(kind, name, _hiding_plugin(getattr(kind, name)))
    no_sync = kind.no_sync
    kind.no_sync = wraps(no_sync)(lambda self, model: nullcontext() if self.is_fsdp2 else no_sync(self, model))


def _hiding_plugin(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method in `without_plugin`. contextlib's decorator won't do: it would count as a collective's caller."""

    @wraps(method)
    def call(*args: Any, **more: Any) -> Any:
        with without_plugin():
            return method(*args, **more)

    return call
