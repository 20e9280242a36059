"""Takes a module's state without the `state_dict()` hooks that compute, such as one that splits a fused layer.

A state is taken after every step, and must be this worker's own shards: a hook that gathers would need all others.
"""

from collections import OrderedDict
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from elaswave.base.patches import Patch
from elaswave.engines.sharded.fsdp.held_tensors import memory_of
from elaswave.engines.sharded.master_weights import showing_masters
from elaswave.state.sharded_leaves import is_sharded

STATE_HOOKS = Patch(
    name="state-hooks",
    reads=("torch.nn:Module._register_state_dict_hook", "torch.nn:Module._register_load_state_dict_pre_hook"),
    reason="Hooks of `state_dict()` that gather or copy sharded parameters are hidden while a snapshot is taken.",
    tested="torch for fully_shard",
    switch="Only for a sharded model with such hooks; convert its state outside of `state_dict()` instead.",
)

HOOK_TABLES = ("_state_dict_hooks", "_load_state_dict_pre_hooks")
MARK = "is_without_hooks"  # attribute of such a state; older checkpoints have what the hooks have made


class ModuleStates:
    """Takes and loads the states of kept modules, without the hooks that gather or copy sharded parameters.

    Hooks that only rename stay in effect, and so do torch's own.
    """

    def __init__(self) -> None:
        self._hooked = dict[nn.Module, list[nn.Module]]()  # per kept module, the submodules whose hooks are hidden

    def probe(self, modules: Sequence[nn.Module]) -> None:
        """Find the modules whose `state_dict()` hooks gather or copy sharded parameters, to hide those hooks later."""
        for module in modules:
            hooked = [part for part in module.modules() if any(_foreign_hooks(part, table) for table in HOOK_TABLES)]
            if not hooked or module in self._hooked:
                continue
            with_hooks = _sharded_memories(self.state_of(module))
            STATE_HOOKS.check()
            self._hooked[module] = hooked  # from now on `state_of` hides the hooks
            if with_hooks == _sharded_memories(self.state_of(module)):
                self._hooked[module] = []  # the hooks change no sharded tensor, so they stay

    def state_of(self, kept_object: Any) -> Any:
        """Return a kept object's `state_dict()`. A module's state may contain its parameters themselves, undetached."""
        if not isinstance(kept_object, nn.Module):
            return kept_object.state_dict()
        # Detaching a sharded parameter takes longer than all else. A module's own method may lack that option.
        is_of_torch = getattr(kept_object.state_dict, "__func__", None) is nn.Module.state_dict
        with self.hooks_hidden(kept_object), showing_masters([kept_object]), torch.no_grad():
            state = kept_object.state_dict(keep_vars=True) if is_of_torch else kept_object.state_dict()
        if self._hooked.get(kept_object):
            setattr(state, MARK, True)
        return state

    @contextmanager
    def loading(self, module: nn.Module, state: Any) -> Iterator[None]:
        """Let a module load a state in this context, into its masters if it has any.

        Hooks that were hidden when the state was taken are hidden again.
        """
        hooked = [module] if getattr(state, MARK, False) else []
        with self.hooks_hidden(*hooked), showing_masters([module], are_written=True):
            yield

    @contextmanager
    def hooks_hidden(self, *modules: nn.Module) -> Iterator[None]:
        """Remove in this context the `state_dict()` and loading hooks that `probe` has found in these modules."""
        parts = {part for module in modules for part in self._hooked.get(module, ())}
        tables = [(part, table, getattr(part, table)) for part in parts for table in HOOK_TABLES]
        for part, table, hooks in tables:
            hidden = _foreign_hooks(part, table)
            setattr(part, table, OrderedDict((key, hook) for key, hook in hooks.items() if key not in hidden))
        try:
            yield
        finally:
            for part, table, hooks in tables:
                setattr(part, table, hooks)


def _foreign_hooks(module: nn.Module, table: str) -> set[int]:
    """Return the ids of the hooks that aren't torch's own, in the module's attribute named `table`."""
    hooks = getattr(module, table).items()
    return {key for key, hook in hooks if not str(getattr(hook, "__module__", "")).startswith("torch.")}


def _sharded_memories(state: dict[str, Any]) -> set[object]:
    """Return keys that identify the memory of each sharded tensor in a state."""
    return {memory_of(value) for value in state.values() if is_sharded(value)}
