"""Small wrong changes of a module, to see whether the tests notice: `python -m support.mutants --seed 1 --mutants 60`.

Every mutant runs in a forked process in which one module has another source; nothing on the disk is changed.
"""

import argparse
import ast
import contextlib
import importlib.abc
import importlib.util
import os
import random
import resource
import sys
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType

ROOT = Path(__file__).parents[2]
DECISIONS = ("node", "primary")
MODULES = (
    *(
        ".".join(path.relative_to(ROOT).with_suffix("").parts)
        for room in DECISIONS
        for path in sorted((ROOT / "elaswave/launch" / room).glob("[!_]*.py"))
    ),
    "elaswave.control.detector",
    "elaswave.launch.node_client",
    "elaswave.control.protocol.messages",
    "elaswave.core.views",
    "elaswave.links.inbox",
)
QUICK = (
    *("unit/control/test_*.py", "unit/links/test_*.py", "unit/*/test_views.py", "unit/*/test_replacement.py"),
    *("simulation/test_decisions.py", "multiprocess/test_node_client.py"),
)
TESTS = (
    *(path for each in QUICK for path in sorted(ROOT.glob(f"tests/{each}")) if "subprocess" not in path.read_text()),
    *(ROOT / f"tests/simulation/test_{name}.py" for name in ("found", "partitions", "seeds")),
)
"""The quick ones first: most mutants do not get any further."""
ELSEWHERE = "not same_run_in_every_process"
"""A test that compares with another process would notice any change at all, as the mutant is only in this one."""
OPTIONS = (
    *("-x", "-q", "-p", "no:cacheprovider", "--no-header", "--timeout=0", "-k", ELSEWHERE),
    *("-W", "ignore::pytest.PytestAssertRewriteWarning"),
)
TIMEOUT_S = 60
"""Of CPU time, so that a busy machine makes no difference; several times what the tests take."""
SURVIVED = 0
PROGRESS = 10

_COMPARISONS: dict[type[ast.cmpop], type[ast.cmpop]] = {
    ast.Lt: ast.LtE,
    ast.LtE: ast.Lt,
    ast.Gt: ast.GtE,
    ast.GtE: ast.Gt,
    ast.Eq: ast.NotEq,
    ast.NotEq: ast.Eq,
    ast.Is: ast.IsNot,
    ast.IsNot: ast.Is,
    ast.In: ast.NotIn,
    ast.NotIn: ast.In,
}
_OPERATORS: dict[type[ast.operator], type[ast.operator]] = {
    ast.Add: ast.Sub,
    ast.Sub: ast.Add,
    ast.Mult: ast.Add,
    ast.Div: ast.Mult,
    ast.BitOr: ast.BitAnd,
    ast.BitAnd: ast.BitOr,
}


@dataclass(frozen=True, slots=True)
class Mutant:
    """One change: what it is, where, and the whole source with it."""

    module: str
    line: int
    what: str
    source: str

    def __str__(self) -> str:
        return f"{self.module}:{self.line}: {self.what}"


def count(source: str) -> int:
    """How many mutants a module has."""
    return sum(1 for _ in _changes(ast.parse(source)))


def mutant(module: str, source: str, index: int) -> Mutant:
    """One of them, by its number."""
    tree = ast.parse(source)
    line, what = list(_changes(tree, index))[index]
    return Mutant(module, line, what, ast.unparse(tree))


def _changes(tree: ast.Module, wanted: int = -1) -> Iterator[tuple[int, str]]:
    """Every possible change; the one with the number `wanted` is made."""
    number = -1
    for node in _nodes(tree):
        for what, make in _of(node):
            number += 1
            if number == wanted:
                before = ast.unparse(node)
                make()
                yield (
                    getattr(node, "lineno", 0),
                    f"{what}: {before.splitlines()[0]} -> {ast.unparse(node).splitlines()[0]}",
                )
            else:
                yield getattr(node, "lineno", 0), what


def _nodes(tree: ast.Module) -> Iterator[ast.AST]:
    """Nodes inside functions, without their annotations and docstrings; texts for people are left alone."""
    for function in ast.walk(tree):
        if isinstance(function, ast.FunctionDef):
            for statement in function.body:
                if isinstance(statement, ast.FunctionDef):
                    continue
                yield from _below(statement)


def _below(node: ast.AST) -> Iterator[ast.AST]:
    if isinstance(node, ast.JoinedStr | ast.FunctionDef):
        return
    yield node
    for name, value in ast.iter_fields(node):
        if name == "annotation":
            continue
        for child in value if isinstance(value, list) else [value]:
            if isinstance(child, ast.AST):
                yield from _below(child)


def _of(node: ast.AST) -> list[tuple[str, object]]:
    """Changes of one node, each with what makes it."""

    def change(name: str, value: object) -> object:
        return lambda: setattr(node, name, value)

    match node:
        case ast.Compare(ops=[op]) if type(op) in _COMPARISONS:
            return [("comparison", change("ops", [_COMPARISONS[type(op)]()]))]
        case ast.BoolOp(op=ast.And()):
            return [("and to or", change("op", ast.Or()))]
        case ast.BoolOp(op=ast.Or()):
            return [("or to and", change("op", ast.And()))]
        case ast.UnaryOp(op=ast.Not()):
            return _negation(node)
        case ast.BinOp(op=op) if type(op) in _OPERATORS:
            return [("operator", change("op", _OPERATORS[type(op)]()))]
        case ast.Constant(value=bool(value)):
            return [("constant", change("value", not value))]
        case ast.Constant(value=int(value) | float(value)):
            return [("constant", change("value", value + 1))]
        case ast.If(test=test):
            return [("condition", change("test", ast.UnaryOp(ast.Not(), test)))]
        case ast.Expr(value=ast.Call()) | ast.AugAssign():
            return [("statement dropped", _drop(node))]
        case ast.Assign(targets=[ast.Attribute() | ast.Subscript(), *_]):
            return [("statement dropped", _drop(node))]
        case _:
            return []


def _negation(node: ast.UnaryOp) -> list[tuple[str, object]]:
    def make() -> None:
        node.operand = ast.UnaryOp(ast.Not(), node.operand)

    return [("not dropped", make)]


def _drop(node: ast.stmt) -> object:
    def make() -> None:
        line = node.lineno, node.end_lineno
        node.__class__ = ast.Pass  # type: ignore[assignment]
        node.lineno, node.end_lineno = line

    return make


class _Loader(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Gives one module another source."""

    def __init__(self, mutant: Mutant) -> None:
        self._mutant = mutant

    def find_spec(self, name: str, path: object = None, target: object = None) -> object:
        return importlib.util.spec_from_loader(name, self) if name == self._mutant.module else None

    def create_module(self, spec: object) -> ModuleType | None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        exec(compile(self._mutant.source, str(self._mutant), "exec"), module.__dict__)


def killed(mutant: Mutant, tests: Sequence[Path] = TESTS) -> bool:
    """Whether any test fails, or does not end, with this mutant; to be asked where no module of ours is imported."""
    child = os.fork()
    if child == 0:
        _run_in_child(mutant, tests)
    _, status = os.waitpid(child, 0)
    return os.waitstatus_to_exitcode(status) != SURVIVED


def check_tests(tests: Sequence[Path] = TESTS) -> None:
    """Raise RuntimeError unless the tests pass with a module that is loaded as mutants are, and unchanged."""
    if killed(Mutant(MODULES[0], 0, "nothing", source_of(MODULES[0])), tests):
        raise RuntimeError("the tests fail without any mutant")


def _run_in_child(mutant: Mutant, tests: Sequence[Path]) -> None:
    import pytest

    code = 1
    resource.setrlimit(resource.RLIMIT_CPU, (TIMEOUT_S, TIMEOUT_S))
    try:
        nothing = os.open(os.devnull, os.O_WRONLY)
        os.dup2(nothing, 1)
        os.dup2(nothing, 2)
        sys.meta_path.insert(0, _Loader(mutant))
        code = int(pytest.main([*OPTIONS, *(str(ROOT / test) for test in tests)]))
    except BaseException:
        code = 1
    finally:
        os._exit(code)


def sample(seed: int, number: int) -> list[Mutant]:
    """Mutants of all modules, drawn evenly over all that can be changed."""
    found = [(name, index) for name in MODULES for index in range(count(source_of(name)))]
    drawn = random.Random(seed).sample(found, min(number, len(found)))
    return [mutant(name, source_of(name), index) for name, index in drawn]


def source_of(module: str) -> str:
    return (ROOT / Path(*module.split("."))).with_suffix(".py").read_text()


def preload() -> None:
    """What every mutant needs and none changes."""
    for name in (
        "torch",
        "pytest",
        "hypothesis",
        "hypothesis.strategies",
        "numpy",
        "pydantic",
        "_pytest.assertion.rewrite",
    ):
        with contextlib.suppress(ImportError):
            importlib.import_module(name)


def campaign(seed: int, number: int, first: int = 0, limit_s: float = 1e9) -> None:
    """Try some mutants, from the `first` on; prints survivors, how far it is, and the share that was killed."""
    preload()
    check_tests()
    start, dead, seen = time.monotonic(), 0, 0
    for one in sample(seed, number)[first:]:
        if time.monotonic() - start > limit_s:
            break
        seen += 1
        noticed = killed(one)
        dead += noticed
        if not noticed:
            sys.stdout.write(f"survived: {one}\n")
        if seen % PROGRESS == 0:
            sys.stdout.write(f"{dead} of {seen}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{dead} of {seen} mutants killed, {time.monotonic() - start:.0f} s\n")


def main() -> int:
    """The command."""
    parser = argparse.ArgumentParser(description="See whether tests notice small wrong changes of the protocol.")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--mutants", type=int, default=60)
    parser.add_argument("--first", type=int, default=0, help="leave out those before, to go on with a campaign")
    parser.add_argument("--limit-s", type=float, default=1e9)
    arguments = parser.parse_args()
    campaign(arguments.seed, arguments.mutants, arguments.first, arguments.limit_s)
    return 0


if __name__ == "__main__":
    sys.exit(main())
