"""No warning tells of a wrong result: `warnings.toml` says for each one why results stay right.

What is lost or may be wrong is refused, or goes through `note_left_out`, which gives the job the status 1.
"""

import ast
import re
import tomllib
from collections import Counter
from collections.abc import Collection, Mapping
from functools import cache
from pathlib import Path
from typing import NamedTuple

PACKAGE = Path(__file__).parents[2] / "elaswave"
LISTED = tomllib.loads(Path(__file__).with_name("warnings.toml").read_text())
OPEN = "OPEN: "  # begins the entry of a warning whose result may still be wrong
OPEN_MAX = 5  # may only fall
SINKS = {"warning", "warn", "_warn", "Warn", "tell"}  # `logging`, `warnings`, the control plane, and callbacks
FAILS_JOB = "note_left_out"
WORDS_OF_WRAPPER_MAX = 2


class Use(NamedTuple):
    """A call, or a function that is handed on as an argument, within the function `holder`."""

    name: str
    arguments: list[ast.expr]
    holder: ast.FunctionDef | None
    is_call: bool = True


def name_of(node: ast.AST) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


@cache
def uses_in(source: str) -> list[Use]:
    uses = []
    stack: list[tuple[ast.AST, ast.FunctionDef | None]] = [(ast.parse(source), None)]
    while stack:
        node, holder = stack.pop()
        if isinstance(node, ast.FunctionDef):
            holder = node
        elif isinstance(node, ast.Call):
            arguments = [*node.args, *(keyword.value for keyword in node.keywords)]
            uses.append(Use(name_of(node.func), arguments, holder))
            uses += [Use(name, [], holder, is_call=False) for name in map(name_of, arguments) if name]
        stack += [(child, holder) for child in ast.iter_child_nodes(node)]
    return uses


def warning_uses(source: str, sinks: Collection[str]) -> list[Use]:
    """Return a file's uses that give warnings. Most files have no such name, and aren't parsed."""
    spellings = ["WARNING", *(f"{name}(" if name in SINKS else name for name in sinks)]
    if not any(spelling in source for spelling in spellings):
        return []
    return [use for use in uses_in(source) if is_warning(use, sinks)]


def is_warning(use: Use, sinks: Collection[str]) -> bool:
    """Return whether a use gives a warning, by its name or its level. A file's `tell` has no arguments."""
    if not use.is_call:  # a parameter or a text with such a name is none of the package's functions
        return use.name in sinks and use.name not in SINKS
    levels = {
        node.attr
        for argument in use.arguments
        for node in (argument, *ast.iter_child_nodes(argument))
        if isinstance(node, ast.Attribute) and name_of(node.value) in ("Severity", "logging")
    }
    return "WARNING" in levels or (use.name in sinks and bool(use.arguments) and not levels)


def is_passed_on(use: Use) -> bool:
    """Return whether a warning's text is a parameter of its function, with hardly a word added."""
    if use.holder is None:
        return False
    parameters = (*use.holder.args.args, *use.holder.args.kwonlyargs)
    texts = {given.arg for given in parameters if given.annotation and name_of(given.annotation) == "str"}
    parts = [
        part for given in use.arguments for part in (given.values if isinstance(given, ast.JoinedStr) else [given])
    ]
    words = [word for part in parts if isinstance(part, ast.Constant) for word in re.findall(r"\w+", str(part.value))]
    has_text = any(name_of(part.value if isinstance(part, ast.FormattedValue) else part) in texts for part in parts)
    return has_text and len(words) <= WORDS_OF_WRAPPER_MAX and not constant_of(use)


def constant_of(use: Use) -> str:
    """Return the name of the constant that is a warning's text or its template; empty if there is none."""
    texts = [given.func if isinstance(given, ast.Call) else given for given in use.arguments[:2]]
    names = [name_of(text.value if name_of(text) == "format" else text) for text in texts]
    return next((name for name in names if name.isupper() and name != "WARNING"), "")


def warnings_in(sources: Mapping[str, str]) -> set[tuple[str, str]]:
    """Return the file of each warning, with its constant or else its function; a repeated key gets a number.

    A function that passes on its caller's text is no place itself, but each of its uses is.
    """
    private = {file: set[str]() for file in sources}
    public = {*SINKS}
    while True:
        found = [(file, use) for file, text in sources.items() for use in warning_uses(text, public | private[file])]
        wrappers = {(file, use.holder.name) for file, use in found if is_passed_on(use)}
        new = {(file, name) for file, name in wrappers if name not in {FAILS_JOB, *public, *private[file]}}
        if not new:
            break
        for file, name in new:
            (private[file] if name.startswith("_") else public).add(name)
    counts = Counter(
        (file, constant_of(use) or (use.holder.name if use.holder else "module"))
        for file, use in found
        if not is_passed_on(use)
    )
    return {(file, f"{key}-{n + 1}" if n else key) for (file, key), count in counts.items() for n in range(count)}


@cache
def warnings_of_package() -> set[tuple[str, str]]:
    paths = (path for path in PACKAGE.rglob("*.py") if PACKAGE / "lab" not in path.parents)
    return warnings_in({str(path.relative_to(PACKAGE)): path.read_text() for path in paths})


def listed() -> dict[tuple[str, str], str]:
    return {(file, key): reason for file, reasons in LISTED.items() for key, reason in reasons.items()}


def test_every_warning_has_a_reason_why_results_stay_right():
    assert sorted(warnings_of_package() - {place for place, reason in listed().items() if reason}) == []


def test_no_reason_is_stale():
    assert sorted(listed().keys() - warnings_of_package()) == []


def test_the_warnings_whose_results_may_be_wrong_only_get_fewer():
    assert sum(reason.startswith(OPEN) for reason in listed().values()) == OPEN_MAX


def test_no_wrapper_hides_a_text():
    wrappers = """
def complain(text: str): log.warning(f"rank {rank}: {text}")
def _grumble(text: str): complain(text)
def slow(): _grumble(SLOW.format(x=1)); _grumble("a"); _grumble("b"); file.tell()
def later(): run(_grumble); emit(Event, severity=Severity.WARNING); tell(Event, severity=Severity.INFO)
"""
    found = warnings_in({"a": wrappers, "b": "def other(): a.complain('c'); _grumble('of another file')"})
    assert found == {("a", "SLOW"), ("a", "slow"), ("a", "slow-2"), ("a", "later"), ("a", "later-2"), ("b", "other")}
