"""Finds the parts that a config names, and modules under the names that they had in earlier releases."""

import importlib
import importlib.util
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType
from typing import Any, TypeVar

from elaswave.base.encoding import meant
from elaswave.errors import ConfigError

LAB = "elaswave.lab"
"""Package of benchmarks, the simulator and research. The product doesn't import it: its `catalogue` lists its parts."""

Part = TypeVar("Part")


def lab_adds(table: str) -> Mapping[str, Any]:
    return getattr(importlib.import_module(f"{LAB}.catalogue"), table)


class Registry(Mapping[str, Part]):
    """Parts by name: those of the product, and those of the lab, which are imported on first use."""

    def __init__(self, kind: str, own: Mapping[str, Part]) -> None:
        self._own: Mapping[str, Part] = own
        self._more: Mapping[str, str] = lab_adds("PARTS").get(kind, {})

    def __getitem__(self, name: str) -> Part:
        if name in self._own:
            return self._own[name]
        module, _, attribute = self._more[name].partition(":")
        return getattr(importlib.import_module(module), attribute)

    def __iter__(self) -> Iterator[str]:
        yield from self._own
        yield from self._more

    def __len__(self) -> int:
        return len(self._own) + len(self._more)


def named(key: str, value: str, known: Iterable[str]) -> Any:
    """Import the object that `package.module:Class` names; the error also lists the `known` built-in names."""
    module, colon, name = value.partition(":")
    if not colon:
        names = sorted(known)
        listed = f"use one of {', '.join(names)}, or" if names else "write"
        raise ConfigError(key, value, f"{meant(value, names)}{listed} package.module:Class")
    try:
        found = importlib.import_module(module)
    except Exception as error:  # the user's module may raise anything
        raise ConfigError(key, value, f"cannot be imported: {_described(error)}") from error
    if not name or not hasattr(found, name):
        public = [other for other, thing in vars(found).items() if getattr(thing, "__module__", "") == found.__name__]
        problem = f"cannot be imported: {module} has no {name!r}; {meant(name, public)}"
        raise ConfigError(key, value, problem.rstrip("; "))
    return getattr(found, name)


def made(key: str, value: str, make: Callable[..., Any], *arguments: object) -> Any:
    """Call the user's class or function with these arguments, or with as many of the first ones as it accepts."""
    problem: Exception | None = None
    for number in range(len(arguments), -1, -1):
        try:
            inspect.signature(make).bind(*arguments[:number])
        except (TypeError, ValueError) as error:
            problem = problem or error
            continue
        return make(*arguments[:number])
    wanted = "(config, seed), (config) or nothing" if len(arguments) > 1 else "(config) or nothing"
    raise ConfigError(key, value, f"must take {wanted}: {problem}") from problem


def _described(error: Exception) -> str:
    place = traceback.extract_tb(error.__traceback__)[-1]
    kind = "" if isinstance(error, ImportError) else f"{type(error).__name__}: "
    where = "" if "importlib" in place.filename else f" ({place.filename}, line {place.lineno})"
    return f"{kind}{error}{where}"


# Old names of modules, which configs, pickles and scripts of earlier releases use. Importing one returns the module
# itself, not a copy.

MOVED: Mapping[str, str] = {
    "elaswave.bench": "elaswave.lab.bench",
    "elaswave.coordination": "elaswave.launch",
    "elaswave.data": "elaswave.engines.layers.data",
    "elaswave.dvfs": "elaswave.engines.layers.dvfs",
    "elaswave.events": "elaswave.run.events",
    "elaswave.lab.bench.learning": "elaswave.lab.bench",
    "elaswave.lab.bench.learning.restyling_job": "elaswave.lab.bench.styles",
    "elaswave.lab.optim": "elaswave.lab.continual",
    "elaswave.lab.optim.fields": "elaswave.lab.continual.binary",
    "elaswave.models": "elaswave.engines.layers.models",
    "elaswave.models.binary": "elaswave.lab.images",
    "elaswave.models.build": "elaswave.engines.layers.models.based",
    "elaswave.models.dropout": "elaswave.engines.layers.models.transformer",
    "elaswave.models.mixer": "elaswave.lab.images",
    "elaswave.models.perceptron": "elaswave.lab.images",
    "elaswave.monitor": "elaswave.run.monitor",
    "elaswave.optim": "elaswave.state.zero",
    "elaswave.optim.classp": "elaswave.lab.continual.classp",
    "elaswave.optim.elastic": "elaswave.lab.continual.ewc",
    "elaswave.optim.fields": "elaswave.lab.continual.binary",
    "elaswave.planner": "elaswave.engines.layers.planner",
    "elaswave.rng": "elaswave.state.rng",
    "elaswave.runtime": "elaswave.engines.layers",
}


def keep_old_names() -> None:
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _Finder())  # first, as the old folder may still exist with its __pycache__


def new_name(name: str) -> str | None:
    above = name
    rest = ""
    while above:
        if above in MOVED:
            return MOVED[above] + rest
        above, dot, last = above.rpartition(".")
        rest = f"{dot}{last}{rest}"
    return None


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        name = new_name(fullname) if fullname.startswith("elaswave.") else None
        found = name and importlib.util.find_spec(name)
        if not name or not found:
            return None
        return ModuleSpec(fullname, _Loader(name), is_package=found.submodule_search_locations is not None)


class _Loader(Loader):
    def __init__(self, name: str) -> None:
        self._name = name

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._name)  # which `import` returns

    def get_code(self, fullname: str) -> CodeType | None:
        found = importlib.util.find_spec(self._name)
        return found.loader.get_code(self._name) if found and isinstance(found.loader, InspectLoader) else None
