"""Finds by name what higher layers add: the parts that a config names, and the facts about frameworks.

It also finds modules under the names that they had in earlier releases.
"""

import importlib
import importlib.util
import inspect
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cache
from importlib.abc import InspectLoader, Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import CodeType, ModuleType
from typing import Any, TypeVar

from elaswave.base.add_on import AddOn
from elaswave.base.spelling import did_you_mean
from elaswave.errors import ConfigError

LAB = "elaswave.lab"
"""Package of benchmarks, the simulator and research. The product doesn't import it: its `catalogue` lists its parts."""
ADD_ON = "elaswave.integrations"
"""Package of the add-on for frameworks, which the product doesn't import either."""

Plugin = TypeVar("Plugin")


@cache
def _catalogue(package: str) -> ModuleType | None:
    """Return the module in which an optional package registers what it adds; None if that package isn't installed."""
    name = f"{package}.catalogue"
    return importlib.import_module(name) if find_spec(package) and find_spec(name) else None


def lab_table(table: str) -> Mapping[str, Any]:
    """Return the table of this name from the lab's `catalogue`, such as `PARTS` or `COMMANDS`."""
    return getattr(_catalogue(LAB), table, {})


@cache
def add_on() -> AddOn:
    """Return what the add-on for frameworks has registered.

    A config's job doesn't load it, so the modules that such a job imports call this only in functions.
    """
    return getattr(_catalogue(ADD_ON), "ADD_ON", AddOn())


def add_on_part(name: str) -> Any:
    """Import and return the add-on's module that is registered under this name; None without the add-on."""
    return importlib.import_module(add_on().parts[name]) if add_on().parts else None


class Registry(Mapping[str, Plugin]):
    """A mapping of names to parts of one kind: the product's, and the lab's, which are imported on first use."""

    def __init__(self, kind: str, builtin: Mapping[str, Plugin]) -> None:
        self._builtin: Mapping[str, Plugin] = builtin
        self._from_lab: Mapping[str, str] = lab_table("PARTS").get(kind, {})

    def __getitem__(self, name: str) -> Plugin:
        if name in self._builtin:
            return self._builtin[name]
        module, _, attribute = self._from_lab[name].partition(":")
        return getattr(importlib.import_module(module), attribute)

    def __iter__(self) -> Iterator[str]:
        yield from self._builtin
        yield from self._from_lab

    def __len__(self) -> int:
        return len(self._builtin) + len(self._from_lab)


def import_named(key: str, value: str, known: Iterable[str]) -> Any:
    """Import the object that the setting `key` names by its `value`, `package.module:Class`.

    Raises ConfigError if that fails. For a value without a colon, the error lists the `known` built-in names.
    """
    module, colon, name = value.partition(":")
    if not colon:
        names = sorted(known)
        listed = f"use one of {', '.join(names)}, or" if names else "write"
        raise ConfigError(key, value, f"{did_you_mean(value, names)}{listed} package.module:Class")
    try:
        imported = importlib.import_module(module)
    except Exception as error:  # the user's module may raise anything
        raise ConfigError(key, value, f"cannot be imported: {_describe_import_error(error)}") from error
    if not name or not hasattr(imported, name):
        public = [
            other
            for other, attribute in vars(imported).items()
            if getattr(attribute, "__module__", "") == imported.__name__
        ]
        problem = f"cannot be imported: {module} has no {name!r}; {did_you_mean(name, public)}"
        raise ConfigError(key, value, problem.rstrip("; "))
    return getattr(imported, name)


NEEDS_HF = "needs a package: pip install '.[hf]' in ElasWave's clone"


def import_optional(module: str, key: str, value: str, why: str = NEEDS_HF) -> Any:
    """Import a module that the setting `key` needs for its `value`; raise ConfigError with `why` if that fails."""
    try:
        return importlib.import_module(module)
    except ImportError as error:
        raise ConfigError(key, value, f"{why} ({error})") from error


def call_factory(key: str, value: str, factory: Callable[..., Any], *arguments: object) -> Any:
    """Call the user's class or function with these arguments, or with as many of the first ones as it accepts.

    `key` and `value` are the setting that has named it, for the ConfigError if no number of arguments fits.
    """
    problem: Exception | None = None
    for number in range(len(arguments), -1, -1):
        try:
            inspect.signature(factory).bind(*arguments[:number])
        except (TypeError, ValueError) as error:
            problem = problem or error
            continue
        return factory(*arguments[:number])
    wanted = "(config, seed), (config) or nothing" if len(arguments) > 1 else "(config) or nothing"
    raise ConfigError(key, value, f"must take {wanted}: {problem}") from problem


def _describe_import_error(error: Exception) -> str:
    frame = traceback.extract_tb(error.__traceback__)[-1]
    kind = "" if isinstance(error, ImportError) else f"{type(error).__name__}: "
    where = "" if "importlib" in frame.filename else f" ({frame.filename}, line {frame.lineno})"
    return f"{kind}{error}{where}"


# Old names of modules, which configs, pickles and scripts of earlier releases use. Importing one returns the module
# itself, not a copy.

MOVED: Mapping[str, str] = {
    "elaswave.bench": "elaswave.lab.bench",
    "elaswave.coordination": "elaswave.launch",
    "elaswave.data": "elaswave.engines.pipeline.data",
    "elaswave.dvfs": "elaswave.engines.pipeline.dvfs",
    "elaswave.engines.layers": "elaswave.engines.pipeline",
    "elaswave.engines.layers.pipeline": "elaswave.engines.pipeline.execution",
    "elaswave.engines.layers.pipeline.mirror": "elaswave.engines.pipeline.execution.script_parameters",
    "elaswave.events": "elaswave.run.events",
    "elaswave.lab.bench.accelerator_parts": "elaswave.lab.bench.parts.accelerator_checks",
    "elaswave.lab.bench.forked": "elaswave.lab.bench.harness.forked",
    "elaswave.lab.bench.learning": "elaswave.lab.bench",
    "elaswave.lab.bench.learning.restyling_job": "elaswave.lab.bench.styles",
    "elaswave.lab.bench.paced": "elaswave.lab.bench.workloads.fixed_time_layers",
    "elaswave.lab.continual": "elaswave.continual",
    "elaswave.lab.optim": "elaswave.continual",
    "elaswave.lab.optim.fields": "elaswave.continual.binary",
    "elaswave.launch.unedited.frameworks": "elaswave.integrations.unedited.frameworks",
    "elaswave.models": "elaswave.engines.pipeline.models",
    "elaswave.models.binary": "elaswave.lab.images",
    "elaswave.models.dropout": "elaswave.engines.pipeline.models.transformer",
    "elaswave.models.mixer": "elaswave.lab.images",
    "elaswave.models.perceptron": "elaswave.lab.images",
    "elaswave.monitor": "elaswave.reports",
    "elaswave.optim": "elaswave.state.zero",
    "elaswave.optim.classp": "elaswave.continual.classp",
    "elaswave.optim.elastic": "elaswave.continual.ewc",
    "elaswave.optim.fields": "elaswave.continual.binary",
    "elaswave.planner": "elaswave.engines.pipeline.planner",
    "elaswave.rng": "elaswave.state.rng_resharding",
    "elaswave.run.monitor": "elaswave.reports",
    "elaswave.runtime": "elaswave.engines.pipeline",
    "elaswave.state.rng": "elaswave.state.rng_resharding",
}


def keep_old_names() -> None:
    """Install the import hook that makes moved modules importable under their old names."""
    if not any(isinstance(finder, _MovedModuleFinder) for finder in sys.meta_path):
        sys.meta_path.insert(0, _MovedModuleFinder())  # first, as the old folder may still exist with its __pycache__


def new_name(name: str) -> str | None:
    """Return the present name of a module that has moved, alone or with its package; None if it hasn't moved."""
    package = name
    rest = ""
    while package:
        if package in MOVED:
            return MOVED[package] + rest
        package, dot, last = package.rpartition(".")
        rest = f"{dot}{last}{rest}"
    return None


class _MovedModuleFinder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Return a spec that imports a moved module when its old name is asked for; None for any other name."""
        name = new_name(fullname) if fullname.startswith("elaswave.") else None
        spec = name and importlib.util.find_spec(name)
        if not name or not spec:
            return None
        return ModuleSpec(fullname, _MovedModuleLoader(name), is_package=spec.submodule_search_locations is not None)


class _MovedModuleLoader(Loader):
    def __init__(self, name: str) -> None:
        self._name = name

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = importlib.import_module(self._name)  # which `import` returns

    def get_code(self, fullname: str) -> CodeType | None:
        """Return the code of the module under its new name, so that `python -m` works with the old name."""
        spec = importlib.util.find_spec(self._name)
        return spec.loader.get_code(self._name) if spec and isinstance(spec.loader, InspectLoader) else None
