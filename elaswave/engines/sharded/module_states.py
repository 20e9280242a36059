"""Takes a module's state without the `state_dict()` hooks that compute, such as one that splits a fused layer.

A state is taken after every step, and must be this worker's own shards: a hook that gathers would need all others.
"""

from collections import OrderedDict
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from elaswave.base.patches import Patch
from elaswave.engines.sharded.fsdp.held_tensors import storage_key_of
from elaswave.engines.sharded.master_weights import showing_masters
from elaswave.state.checkpoint import migrate
from elaswave.state.placeholders import is_sharded

STATE_HOOKS = Patch(
    name="state-hooks",
    reads=("torch.nn:Module._register_state_dict_hook", "torch.nn:Module._register_load_state_dict_pre_hook"),
    reason="Hooks of `state_dict()` that gather or copy sharded parameters are hidden while a snapshot is taken.",
    tested="torch",
    switch="Only for a sharded model with such hooks; convert its state outside of `state_dict()` instead.",
)

HOOK_ATTRIBUTES = ("_state_dict_hooks", "_load_state_dict_pre_hooks")


class ModuleStates:
    """Takes and loads the states of registered modules, without the hooks that gather or copy sharded parameters.

    Hooks that only rename stay in effect, and so do torch's own.
    """

    def __init__(self) -> None:
        # per registered module, the submodules whose hooks are hidden
        self._modules_with_hidden_hooks = dict[nn.Module, list[nn.Module]]()

    def probe(self, modules: Sequence[nn.Module]) -> None:
        """Find the modules whose `state_dict()` hooks gather or copy sharded parameters, to hide those hooks later."""
        for module in modules:
            hooked = [
                submodule
                for submodule in module.modules()
                if any(_non_torch_hooks(submodule, hook_attribute) for hook_attribute in HOOK_ATTRIBUTES)
            ]
            if not hooked or module in self._modules_with_hidden_hooks:
                continue
            storages_with_hooks = _sharded_storage_keys(self.state_of(module))
            STATE_HOOKS.check()
            self._modules_with_hidden_hooks[module] = hooked  # from now on `state_of` hides the hooks
            if storages_with_hooks == _sharded_storage_keys(self.state_of(module)):
                self._modules_with_hidden_hooks[module] = []  # the hooks change no sharded tensor, so they stay

    def state_of(self, stateful: Any) -> Any:
        """Return a registered object's `state_dict()`. That of a module may contain its undetached parameters."""
        if not isinstance(stateful, nn.Module):
            return stateful.state_dict()
        # Detaching a sharded parameter takes longer than all else. A module's own method may lack that option.
        has_default_state_dict = getattr(stateful.state_dict, "__func__", None) is nn.Module.state_dict
        with self.hooks_hidden(stateful), showing_masters([stateful]), torch.no_grad():
            state = stateful.state_dict(keep_vars=True) if has_default_state_dict else stateful.state_dict()
        if self._modules_with_hidden_hooks.get(stateful):
            vars(state)["is_without_hooks"] = True
        return state

    @contextmanager
    def loading(self, module: nn.Module, state: Any) -> Generator[None]:
        """Let a module load a state in this context, into its masters if it has any.

        Hooks that were hidden when the state was taken are hidden again.
        """
        hooked = [module] if migrate.is_without_hooks(state) else []
        with self.hooks_hidden(*hooked), showing_masters([module], are_written=True):
            yield

    @contextmanager
    def hooks_hidden(self, *modules: nn.Module) -> Generator[None]:
        """Remove in this context the `state_dict()` and loading hooks that `probe` has found in these modules."""
        submodules = {submodule for module in modules for submodule in self._modules_with_hidden_hooks.get(module, ())}
        originals = [
            (submodule, hook_attribute, getattr(submodule, hook_attribute))
            for submodule in submodules
            for hook_attribute in HOOK_ATTRIBUTES
        ]
        for submodule, hook_attribute, hooks in originals:
            hidden = _non_torch_hooks(submodule, hook_attribute)
            setattr(
                submodule, hook_attribute, OrderedDict((key, hook) for key, hook in hooks.items() if key not in hidden)
            )
        try:
            yield
        finally:
            for submodule, hook_attribute, hooks in originals:
                setattr(submodule, hook_attribute, hooks)


def _non_torch_hooks(module: nn.Module, hook_attribute: str) -> set[int]:
    """Return the ids of the hooks that aren't torch's own, in the module's attribute named `hook_attribute`."""
    hooks = getattr(module, hook_attribute).items()
    return {key for key, hook in hooks if not str(getattr(hook, "__module__", "")).startswith("torch.")}


def _sharded_storage_keys(state: dict[str, Any]) -> set[object]:
    """Return keys that identify the memory of each sharded tensor in a state."""
    return {storage_key_of(value) for value in state.values() if is_sharded(value)}
