"""The source of a function or module: where it binds its names, and which of them other functions can see."""

import ast
import linecache
from collections import defaultdict
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from types import CodeType, FrameType

NESTED = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)


class Scope:
    """The source of one function or module, with the places where it binds its names.

    Attributes:
        bindings: by name, the expressions that are assigned to it, or the name itself where it is bound otherwise.
        shared: names that other functions read, or that belong to another scope.
    """

    def __init__(self, node: ast.Module | ast.FunctionDef, path: str) -> None:
        """Index the AST of a function or module: what is assigned to each name, and which names other scopes see."""
        self.path = path
        self.body = node.body
        self.signature = node.args if isinstance(node, ast.FunctionDef) else None
        self.parameters = _parameters_in(self.signature) if self.signature else set[str]()
        self._nodes = [part for statement in node.body for part in _walk(statement)]
        self.shared = {name for part in self._nodes for name in _shared_by(part)}
        self.bindings = defaultdict[str, list[ast.expr]](list)
        assigned = dict(pair for part in self._nodes for pair in _assignments_of(part))
        for part in self._nodes:
            if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store) and (value := assigned.get(part, part)):
                self.bindings[part.id].append(value)

    def running_call(self, frame: FrameType) -> ast.Call | None:
        """Return the call in the source that a frame is executing; None if it isn't found."""
        # There is one position for each instruction of 2 bytes. A call is identified by where it ends.
        _, line, _, column = next(islice(frame.f_code.co_positions(), frame.f_lasti // 2, None))
        calls = (part for part in self._nodes if isinstance(part, ast.Call))
        return next((call for call in calls if (call.end_lineno, call.end_col_offset) == (line, column)), None)

    def loops_around(self, line: int) -> list[int]:
        """Return the first line of each loop that contains a line."""
        loops = (part for part in self._nodes if isinstance(part, ast.For | ast.While))
        return [loop.lineno for loop in loops if loop.lineno <= line <= (loop.end_lineno or line)]

    def bound_before(self, line: int) -> set[str]:
        """Return the names that can't be bound any more, once this line runs."""
        first = min(self.loops_around(line), default=line)
        return {name for name, values in self.bindings.items() if values and all(at.lineno < first for at in values)}


def scope_of(code: CodeType) -> Scope | None:
    """Return the scope of a code object; None if its source can't be read."""
    path = code.co_filename
    tree = _parsed("".join(linecache.getlines(path)))
    if tree is None:
        return None
    if code.co_name == "<module>":
        return Scope(tree, path)
    for node in ast.walk(tree):
        if not isinstance(node, ast.FunctionDef) or node.name != code.co_name:
            continue
        if min(part.lineno for part in (node, *node.decorator_list)) == code.co_firstlineno:
            return Scope(node, path)
    return None


@lru_cache(maxsize=4)
def _parsed(source: str) -> ast.Module | None:
    try:
        return ast.parse(source) if source else None
    except (SyntaxError, ValueError):
        return None


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    """Yield a node and its descendants, without entering nested functions and classes."""
    yield node
    for child in () if isinstance(node, NESTED) else ast.iter_child_nodes(node):
        yield from _walk(child)


def _parameters_in(node: ast.AST) -> set[str]:
    return {part.arg for part in ast.walk(node) if isinstance(part, ast.arg)}


def _shared_by(node: ast.AST) -> set[str]:
    """Return the names that a node shares with another scope: declared ones, or those that a nested scope uses."""
    if isinstance(node, ast.Global | ast.Nonlocal):
        return {*node.names}
    if not isinstance(node, NESTED):
        return set()
    parts = [part for child in ast.iter_child_nodes(node) for part in _walk(child)]
    names = [part for part in parts if isinstance(part, ast.Name)]
    used = {name.id for name in names}.union(*map(_shared_by, parts))
    if isinstance(node, ast.ClassDef):
        return used
    local_names = {name.id for name in names if isinstance(name.ctx, ast.Store)} | _parameters_in(node.args)
    return (used - local_names).union(*(part.names for part in parts if isinstance(part, ast.Global | ast.Nonlocal)))


def _assignments_of(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr | None]]:
    """Yield targets with their values; None where the target keeps its object."""
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
            yield from zip(targets, values, strict=True)
        case ast.Assign(targets, value) if len(targets) == 1 or isinstance(value, ast.Constant):
            yield from ((target, value) for target in targets)
        case ast.AnnAssign():
            yield node.target, node.value
        case ast.AugAssign():
            yield node.target, None
