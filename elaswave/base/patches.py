"""Declares where ElasWave replaces or looks into code that is not its own: torch, a framework, Python, the script.

A module that does so has a `Patch` at its top, and calls `check` before it acts. Its arguments are literals, so that
`elaswave doctor` and the manual can list all patches without applying them. What a whole engine or adapter relies on is
declared in a file named `internals.py`.
"""

import ast
import sys
from collections.abc import Container, Iterator, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path

from elaswave.base import tried_sources
from elaswave.base.foreign_code import exists, source_digest
from elaswave.base.releases import as_chosen, distribution_of, install_advice, installed, is_tested
from elaswave.errors import NotElastic

PACKAGE = Path(__file__).parents[1]
UNTESTED = "has untested changes"
TRY_IT = "to make it elastic, run `elaswave doctor SCRIPT` once on each host"

in_use: dict[str, Patch] = {}  # by name, the patches of this process


@dataclass(frozen=True, slots=True, kw_only=True)
class Patch:
    """One way in which ElasWave depends on the inside of foreign code.

    Attributes:
        replaces: the names that the patch assigns to, such as `torch:Tensor.item`; `torch.optim:*.step` for all classes
            of a module.
        reads: private names and internals that it relies on, in the same form; `Class.{_a, _b}` stands for several.
            An attribute of instances is named with the class or function that assigns it.
        rewrites: methods in whose place our own code runs, each with the digests of its tested sources.
        reason: what would go wrong without the patch.
        tested: the package that it depends on, a key of `releases.all_tested`.
        switch: how to turn it off, and what that costs.
    """

    name: str
    replaces: tuple[str, ...] = ()
    reads: tuple[str, ...] = ()
    rewrites: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    reason: str
    tested: str
    switch: str

    @property
    def package(self) -> str:
        return self.tested

    @property
    def remedy(self) -> str:
        return install_advice(self.tested)

    @property
    def targets(self) -> Iterator[str]:
        """The names of all that the patch rewrites, replaces or reads, with groups in braces expanded."""
        return map(as_chosen, _expanded(*self.rewrites, *self.replaces, *self.reads))

    def for_classes(self, names: Container[str]) -> Patch:
        """Return a copy of the patch that requires the private names of only these classes, the ones in use.

        A patch declares which private names of another library elaswave relies on.
        """

        def is_wanted(target: str) -> bool:
            return target.partition(":")[2].partition(".")[0] in names

        return replace(self, reads=tuple(filter(is_wanted, self.reads)))

    def is_tested_with(self, version: str) -> bool:
        return is_tested(self.tested, version)

    def problem(self) -> str | None:
        """Return why the installed release doesn't fit the patch, or None. This may import the targets' modules."""
        for target in self.targets:
            if not exists(target):
                if installed(self.package) is None:
                    return f"is not installed, but elaswave's patch {self.name} needs it"
                return f"has no {target.replace(':', '.')}, which elaswave's patch {self.name} needs"
        return self.changed_source()

    def changed_source(self) -> str | None:
        """Return a message if the installed library has changed a method that elaswave replaces whole, or else None.

        A change that has passed `elaswave doctor SCRIPT` doesn't count. This part of `problem` imports nothing.
        """
        for target in self.rewrites:
            if source_digest(as_chosen(target)) is None:
                return f"has no {target.replace(':', '.')}, which elaswave replaces"
        return None if all(map(tried_sources.is_allowed, self.untested_sources())) else UNTESTED

    def untested_sources(self) -> list[str]:
        """Return `METHOD-DIGEST` for each method in `rewrites` whose installed source is not a tested one."""
        installed_digests = {target: source_digest(as_chosen(target)) for target in self.rewrites}
        untested = [target for target, digests in self.rewrites.items() if installed_digests[target] not in digests]
        return [f"{target.replace(':', '.')}-{installed_digests[target]}" for target in untested]

    def error(self, problem: str) -> NotElastic:
        remedy = TRY_IT if problem == UNTESTED else self.remedy
        return NotElastic(distribution_of(self.package), installed(self.package), problem, remedy)

    def check(self) -> None:
        """Raise ConfigError if the installed release doesn't fit; from now on the patch counts as in use."""
        # An interpreter that shuts down still closes generators, but imports nothing, so every target seems missing.
        if in_use.get(self.name) is self or sys.is_finalizing():
            return
        if problem := self.problem():
            raise self.error(problem)
        in_use[self.name] = self


def _expanded(*groups: str) -> Iterator[str]:
    """Yield the single targets of some groups: `Class.{_a, _b}` gives `Class._a` and `Class._b`."""
    for group in groups:
        owner, _, names = group.removesuffix("}").partition("{")
        yield from (owner + name.strip() for name in names.split(","))


def declared_patches() -> Iterator[tuple[Path, Patch]]:
    """Yield every declared patch, after the path of its file within the package. No module is imported."""
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        for statement in ast.parse(source).body if "= Patch(\n" in source else ():
            match statement:
                case ast.Assign(value=ast.Call(func=ast.Name(id="Patch"), keywords=keywords)):
                    arguments = {str(keyword.arg): ast.literal_eval(keyword.value) for keyword in keywords}
                    yield path.relative_to(PACKAGE), Patch(**arguments)
