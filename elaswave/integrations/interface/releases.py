"""Checks a framework before an adapter uses it, and warns of a release that is not tested."""

import inspect
from collections.abc import Collection, Iterator
from functools import cache
from inspect import Parameter

from elaswave.base.foreign_code import signature_of
from elaswave.base.log import log
from elaswave.base.patches import Patch, in_use
from elaswave.base.releases import installed, requirement
from elaswave.base.tried_sources import has_passed
from elaswave.launch.worker.arrival import starts_as_main


def check_releases(internals: Patch, classes: Collection[type] = (), own_methods: Collection[str] = ()) -> None:
    """Check that the installed framework has the private names that `internals` declares.

    An untested release must also have the public methods that our `classes` override. If one was renamed, ours would
    never be called, and each worker might train alone on all data. The framework is not expected to have `own_methods`.
    """
    internals.check()
    version = installed(internals.package)
    if version is None or (internals.is_tested_with(version) and not internals.untested_sources()):
        return
    for kind in classes:
        for problem in _incompatibilities(kind, own_methods):
            raise internals.error(f"{problem}, which elaswave replaces")
    _warn_once(internals.package, version)


@cache
def _warn_once(package: str, version: str) -> None:
    """Log that a release is not tested, and either that it has passed the doctor, or which releases are tested."""
    sources = [source for patch in in_use.values() if patch.package == package for source in patch.untested_sources()]
    is_tried = any(map(has_passed, sources))
    advice = "it has passed `elaswave doctor`" if is_tried else f"{requirement(package)} is"
    if starts_as_main():
        log.warning(f"{package} {version} is not tested with this release; {advice}")


def _incompatibilities(kind: type, own_methods: Collection[str]) -> Iterator[str]:
    """Yield a message for each method of our class `kind` that the framework's base lacks, or calls in another way.

    `own_methods` are those that override nothing.
    """
    our_bases = [base for base in kind.__mro__ if base.__module__.startswith("elaswave.")]
    their_bases = [base for base in kind.__mro__ if base not in our_bases]
    attributes = [attribute for base in our_bases for attribute in vars(base).values()]
    for method in filter(inspect.isfunction, attributes):
        name = method.__name__
        if name in own_methods or name.startswith("__") or name == "<lambda>":
            continue
        replaced = next((vars(base)[name] for base in their_bases if name in vars(base)), None)
        if replaced is None:
            yield f"has no {kind.__name__}.{name}"
            continue
        passed = signature_of(replaced).parameters
        parameters = signature_of(method).parameters.values()
        needed = [parameter for parameter in parameters if parameter.default is Parameter.empty]
        by_name = {parameter.name for parameter in needed if parameter.kind is Parameter.KEYWORD_ONLY}
        by_position = [parameter for parameter in needed if parameter.kind is Parameter.POSITIONAL_OR_KEYWORD]
        if by_name - passed.keys() or len(by_position) > len(passed):
            yield f"calls {kind.__name__}.{name} in another way"
