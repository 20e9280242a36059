"""Finds by name what higher layers add: the parts that a config names, and the facts about frameworks."""

import importlib
import importlib.util
import traceback
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from importlib.util import find_spec
from types import ModuleType
from typing import Any

from elaswave.base.add_on import AddOn
from elaswave.errors import ConfigError
lazy from elaswave.base.foreign_code import signature_of
lazy from elaswave.base.spelling import did_you_mean

LAB = "elaswave.lab"
"""Package of benchmarks, the simulator and research. The product doesn't import it: its `catalogue` lists its parts."""
ADD_ON = "elaswave.integrations"
"""Package of the add-on for frameworks, which the product doesn't import either."""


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


class Registry[Plugin](Mapping[str, Plugin]):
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
            signature_of(factory).bind(*arguments[:number])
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
