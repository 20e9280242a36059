"""Names that a module has imported with `lazy`, and hasn't used yet. Its namespace has a placeholder for each."""

import importlib
import sys
from contextlib import suppress
from types import LazyImportType, ModuleType
from typing import Any


def without_import(value: Any) -> Any:
    """Return what a placeholder stands for, if that has been imported elsewhere; otherwise the value itself."""
    if type(value) is not LazyImportType:
        return value
    name = repr(value).split("'")[1]
    if name in sys.modules:
        return value.resolve()
    module, _, attribute = name.rpartition(".")
    target = getattr(sys.modules.get(module), "__dict__", {}).get(attribute, value)
    return target if target is value else without_import(target)


def module_named(name: str) -> ModuleType | None:
    """Return a module that another process names, or None. It is imported only if code here has said `lazy import`."""
    if name not in sys.modules and name in sys.lazy_modules:
        with suppress(Exception):  # as for a module that this process lacks
            importlib.import_module(name)
    return sys.modules.get(name)
