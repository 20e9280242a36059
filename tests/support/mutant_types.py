"""Runs the type checker for mutmut, and keeps only the errors that a mutant has caused in its own function.

All mutants of a class stand side by side, so one that sets an attribute to None widens its inferred type for all. That
gives errors in code without mutants, at which mutmut stops, and in mutants that are well typed by themselves.

python -P tests/support/mutant_types.py pyrefly check --output-format=json
"""

import ast
import json
import subprocess
import sys
from functools import cache
from pathlib import Path

MARK = "__mutmut_"
ORIGINAL = "orig"


@cache
def variants_in(path: str) -> list[ast.FunctionDef]:
    """The mutants and originals of the mutated functions in a file."""
    text = Path(path).read_text()
    nodes = ast.walk(ast.parse(text)) if MARK in text else ()
    return [node for node in nodes if isinstance(node, ast.FunctionDef) and MARK in node.name]


def variant_with(error: dict) -> tuple[str, str]:
    """The function in which an error is, and which variant of it: a mutant's number, or `ORIGINAL`."""
    around = (node.name for node in variants_in(error["path"]) if node.lineno <= error["line"] <= node.end_lineno)
    function, _, variant = next(around, MARK + ORIGINAL).rpartition(MARK)
    return function, variant


def caused_by_mutants(errors: list[dict]) -> list[dict]:
    """The errors in mutants that their originals don't have."""
    placed = [(error, *variant_with(error)) for error in errors]
    in_originals = {
        (error["path"], function, error["concise_description"])
        for error, function, variant in placed
        if variant == ORIGINAL
    }
    return [
        error
        for error, function, _ in placed
        if (error["path"], function, error["concise_description"]) not in in_originals
    ]


if __name__ == "__main__":
    report = json.loads(subprocess.run(sys.argv[1:], stdout=subprocess.PIPE, check=False).stdout)
    json.dump({"errors": caused_by_mutants(report["errors"])}, sys.stdout)
