"""Declares where ElasWave replaces or looks into code that is not its own: torch, a framework, Python, the script.

A module that does so has a `Patch` at its top, and calls `check` before it acts. Its arguments are literals, so that
`elaswave doctor` and the manual can list all patches without applying them.
"""

import ast
from collections.abc import Iterator
from dataclasses import dataclass
from importlib import import_module
from operator import attrgetter
from pathlib import Path

from elaswave.base.releases import TESTED, installed, release_of
from elaswave.errors import ConfigError

PACKAGE = Path(__file__).parents[1]

in_use: dict[str, "Patch"] = {}  # by name, the patches of this process


@dataclass(frozen=True, slots=True, kw_only=True)
class Patch:
    """One way in which ElasWave depends on the inside of foreign code.

    Attributes:
        replaces: what it assigns to, such as `torch:Tensor.item`; `torch.optim:*.step` for all classes of a module.
        reads: private names and internals that it relies on, in the same form.
        reason: what would go wrong without it.
        tested: the key of `releases.TESTED` with the releases that it was tested with.
        switch: how to turn it off, and what that costs.
    """

    name: str
    replaces: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    reason: str
    tested: str
    switch: str

    @property
    def package(self) -> str:
        return self.tested.split()[0]

    @property
    def remedy(self) -> str:
        releases = TESTED[self.tested]
        if self.package == "python":
            return f"use Python {releases}"
        return f"pip install '{releases.requirement(self.package)}'"

    def is_tested_with(self, version: str) -> bool:
        return TESTED[self.tested].include(release_of(version))

    def missing_target(self) -> str | None:
        """Imports the modules of the targets."""
        for target in (*self.replaces, *self.reads):
            if not resolve(target):
                return target.replace(":", ".")
        return None

    def check(self) -> None:
        """Raise ConfigError if the installed release lacks a target; from now on the patch counts as in use."""
        if self.name in in_use:
            return
        if (target := self.missing_target()) is not None:
            why = f"has no {target}, which elaswave's patch {self.name} needs: {self.remedy}"
            raise ConfigError(self.package, installed(self.package), why)
        in_use[self.name] = self


def resolve(target: str) -> list[object]:
    """What a target is now; nothing if it is missing."""
    module, _, path = target.partition(":")
    try:
        if path.startswith("*."):
            classes = [thing for thing in vars(import_module(module)).values() if isinstance(thing, type)]
            return [vars(kind)[path[2:]] for kind in classes if path[2:] in vars(kind)]
        return [attrgetter(path)(import_module(module))]
    except (ImportError, AttributeError):
        return []


def declared_patches() -> Iterator[tuple[Path, Patch]]:
    """Every patch with its file, relative to the package; no module is imported."""
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for statement in ast.parse(source).body if "= Patch(\n" in source else ():
            match statement:
                case ast.Assign(value=ast.Call(func=ast.Name(id="Patch"), keywords=keywords)):
                    arguments = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in keywords}
                    yield path.relative_to(PACKAGE), Patch(**arguments)
