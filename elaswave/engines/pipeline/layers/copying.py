"""Copies a script's module for computation. The copy shares every object that holds no module, weight or buffer.

So what the script writes into options, lists or a model's config takes effect by itself.
"""

import copy
import gc
import inspect
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from types import BuiltinFunctionType, FrameType, FunctionType, ModuleType
from typing import Any

import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from elaswave.engines.pipeline.layers.attributes import HOOKS, MODULE_TABLES, SIMPLE
from elaswave.engines.pipeline.layers.contents import ORIGIN
from elaswave.engines.pipeline.layers.module_copies import ABSENT
from elaswave.engines.pipeline.layers.spec import FROZEN, ShellLayer
from elaswave.errors import ConfigError

NOT_COPIED = (*SIMPLE, type, ModuleType, FunctionType, BuiltinFunctionType, FrameType)
OBJECTS_MAX = 100_000  # beside modules and their attributes; further ones are taken to hold no module


def copy_of(module: nn.Module, replace: Callable[[nn.Parameter], nn.Parameter], *, shares_buffers: bool = False) -> Any:
    """Return a copy of a module, which also gets later hooks; `replace` gives the copy's parameters."""
    memo = shared_parts(module) | {id(original): replace(original) for original in module.parameters()}
    for part in module.modules():
        for name, buffer in part.named_buffers(recurse=False):
            if shares_buffers or name in vars(part).get(FROZEN, ()):
                memo[id(buffer)] = buffer if shares_buffers else buffer.data
    originals = [*module.modules(), *(module.around if isinstance(module, ShellLayer) else ())]
    copied = copy.deepcopy(module, memo)
    note_origins(memo)
    for original in originals:
        _compile_alike(original, memo.get(id(original), original))
    for part in copied.modules():
        if part._is_full_backward_hook is None:  # so that a full backward hook works if one is registered later
            part._is_full_backward_hook = True
    return copied


def note_origins(memo: dict[int, Any]) -> None:
    """Tag each module that `deepcopy` has made with `memo` with its original's id, and clear its `ABSENT` flag."""
    for original in memo.get(id(memo), ()):
        if isinstance(original, nn.Module):
            vars(memo[id(original)]).pop(ABSENT, None)
            vars(memo[id(original)]).setdefault(ORIGIN, id(original))


def shared_parts(root: object, skipped: Sequence[nn.Module] = ()) -> dict[int, Any]:
    """Return a `deepcopy` memo of what a copy shares with `root`: all that reaches no module, weight or buffer."""
    things = {id(root): root} | {id(module): module for module in skipped}
    holders = defaultdict(list)
    private = [*map(id, skipped)]  # ids of what is not shared; the `skipped` modules aren't searched
    inside = {*map(id, root.modules())} if isinstance(root, nn.Module) else set()
    queue: list[Any] = [root]
    for thing in queue:
        parts = []
        if issubclass(type(thing), nn.Module):
            tables = [vars(thing)[name] for name in (*MODULE_TABLES, "_non_persistent_buffers_set")]
            private += map(id, (thing, *tables, *tables[MODULE_TABLES.index("_buffers")].values()))
            hooks = [vars(thing)[name] for name in HOOKS]
            things |= {id(x): x for table in hooks for x in (table, *table.values())}
            bound = [(table, hook) for table in hooks for hook in table.values() if inside & bound_to(hook)]
            private += [id(x) for pair in bound for x in pair]
            parts = [*vars(thing).values(), *thing._modules.values()]
            queue += [hook for _, hook in bound]
        elif issubclass(type(thing), nn.Parameter):
            private.append(id(thing))
        elif not issubclass(type(thing), torch.Tensor | RemovableHandle) and len(things) < OBJECTS_MAX:
            parts = gc.get_referents(thing)
        for part in parts:
            if not issubclass(type(part), NOT_COPIED):
                holders[id(part)].append(id(thing))
                if id(part) not in things:
                    things[id(part)] = part
                    queue.append(part)
    while private:  # whatever holds a private object is private, too
        things.pop(key := private.pop(), None)
        private += holders.pop(key, ())
    return {key: x.detach() if type(x) is torch.Tensor and x.grad_fn is not None else x for key, x in things.items()}


def is_shared(value: object) -> bool:
    """Return whether a module's copy would share `value` with the original, instead of copying it."""
    return issubclass(type(value), NOT_COPIED) or id(value) in shared_parts(value)


def bound_to(hook: object) -> set[int]:
    """Return the ids of the objects that a hook refers to: a method's object, or a partial function's arguments."""
    if isinstance(hook, partial):
        return {id(value) for value in (*hook.args, *hook.keywords.values())} | bound_to(hook.func)
    return {id(getattr(hook, "__self__", None))}


def _compile_alike(module: nn.Module, copied: nn.Module) -> None:
    """Compile the copy of a module on which `compile()` was called, with the same options; `deepcopy` drops that."""
    compiled = module._compiled_call_impl
    if not inspect.isfunction(compiled) or copied._compiled_call_impl is not None:
        return
    # torch keeps the options only in the decorator that has wrapped the module's call.
    decorator = inspect.getclosurevars(compiled).nonlocals.get("self")
    if not callable(decorator):
        why = (
            "its compile() can't be repeated for a copy with this release of torch; list torch.compile(module) instead"
        )
        raise ConfigError("model", type(module).__name__, why)
    copied._compiled_call_impl = decorator(copied._call_impl)  # type: ignore[bad-assignment]
