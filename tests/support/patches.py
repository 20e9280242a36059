"""Finds what elaswave has changed in the foreign modules of this process, and notes when it looks into a script."""

import sys
from functools import partial
from types import FunctionType, ModuleType

from elaswave.base import patches
from elaswave.base.foreign_code import resolve

INSPECTIONS = (
    "sys._getframe",
    "sys._current_frames",
    "sys.settrace",
    "sys.setprofile",
    "sys.monitoring.register_callback",
)
OWN_PACKAGES = ("elaswave", "__main__", "__mp_main__", "support")
HOOKS = {("sys", "excepthook")}  # Python offers them


def is_ours(value):
    """Whether it runs code of elaswave; a wrapper has the names of the function that it wraps."""
    kind = type(value)
    if kind in (property, partial, staticmethod, classmethod):
        return is_ours(value.fget if kind is property else value.func if kind is partial else value.__func__)
    if kind is FunctionType:
        return value.__code__.co_filename.startswith(f"{patches.PACKAGE}/")
    return str(getattr(value if issubclass(kind, type) else kind, "__module__", "")).startswith("elaswave.")


def changed_attributes():
    """Name and value of every attribute of a foreign module or class that is elaswave's now."""
    for name, module in [*sys.modules.items()]:
        if not issubclass(type(module), ModuleType) or name.partition(".")[0] in OWN_PACKAGES:
            continue
        for attribute, value in [*object.__getattribute__(module, "__dict__").items()]:
            if is_ours(value):
                if (name, attribute) not in HOOKS:
                    yield f"{name}:{attribute}", value
            elif issubclass(type(value), type) and value.__module__ == name:
                members = [*vars(value).items()]
                yield from ((f"{name}:{attribute}.{key}", member) for key, member in members if is_ours(member))


def in_use():
    return sorted(patches.in_use)


def undeclared_changes():
    declared = [thing for patch in patches.in_use.values() for target in patch.replaces for thing in resolve(target)]
    return [name for name, value in changed_attributes() if not any(value is target for target in declared)]


def note_inspections():
    """Returns a set that gets the functions of elaswave which ask for frames or trace, from now on."""
    functions = set()
    is_asking = False

    def on_event(event, _):
        nonlocal is_asking
        if event in INSPECTIONS and not is_asking:
            is_asking = True
            code = sys._getframe(1).f_code
            is_asking = False
            if code.co_filename.startswith(f"{patches.PACKAGE}/"):
                functions.add(code.co_qualname)

    sys.addaudithook(on_event)
    return functions
