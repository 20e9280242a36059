"""Judges by its source whether the `for` loop of a generator only passes batches on (pure).

The variables of a suspended generator are not restored after a batch that was repeated. So it must not end its loop by
itself, and the script must not notice how many batches it has had.
"""

import ast
import linecache
from collections.abc import Iterable, Iterator
from functools import lru_cache
from types import CodeType

from elaswave.base.user_code import is_user_code

GENERATOR_EXPRESSION = "<genexpr>"  # Python's name for the code of one; it has no statements, and so keeps nothing


@lru_cache(maxsize=256)
def why_it_counts(code: CodeType, line: int) -> str:
    """Return why the loop in this line of a generator may notice a repeated batch; empty if it can't."""
    if code.co_name == GENERATOR_EXPRESSION:
        return ""
    loop = _loop_at(code.co_filename, line)
    if loop is None:
        return "its source can't be read"
    nodes = [*_nodes_of(loop.body)]
    if exits := [node for node in nodes if isinstance(node, ast.Break | ast.Return)]:
        return f"it may end its loop in line {exits[0].lineno}"
    item = _bound_names(loop.target)
    if is_user_code(code.co_filename):
        variables = {*code.co_varnames, *code.co_cellvars}
        carried = _carried_names(loop.body, item, _changed_names(loop.body) & variables)
    else:  # a progress bar counts, but a library reaches the script only by what it yields
        yields = [node for node in nodes if isinstance(node, ast.Yield | ast.YieldFrom)]
        carried = _used_names(yields) & _changed_names(loop.body) - item
    return f"it carries `{min(carried)}` from one batch to the next" if carried else ""


def _loop_at(path: str, line: int) -> ast.For | None:
    """Return the syntax tree of the `for` loop whose header is in this line of a file; None if there is none."""
    try:
        tree = ast.parse("".join(linecache.getlines(path)))
    except SyntaxError, ValueError:
        return None
    loops = (node for node in ast.walk(tree) if isinstance(node, ast.For))
    return next((loop for loop in loops if loop.lineno <= line <= (loop.iter.end_lineno or loop.lineno)), None)


def _carried_names(statements: Iterable[ast.stmt], fresh: set[str], changed: set[str]) -> set[str]:
    """Return the variables through which a loop's body carries a value from one batch to the next.

    These are the `changed` variables that `statements` read before assigning them. `fresh` has the variables that are
    certainly assigned for the present batch, and is extended in place.
    """
    carried = set[str]()
    for statement in statements:
        if isinstance(statement, ast.If):
            carried |= _used_names([statement.test]) & changed - fresh
            if_true = set(fresh)
            if_false = set(fresh)
            carried |= _carried_names(statement.body, if_true, changed)
            carried |= _carried_names(statement.orelse, if_false, changed)
            fresh |= if_true & if_false
            continue
        carried |= _used_names([statement]) & changed - fresh
        if isinstance(statement, ast.Assign):
            fresh.update(*map(_bound_names, statement.targets))
    return carried


def _changed_names(statements: Iterable[ast.stmt]) -> set[str]:
    """Return the variables that statements assign, or whose objects they may mutate.

    A mutation is setting an attribute or an entry, or a call whose result is unused. A comprehension's own variables
    are left out, as they last only as long as it does.
    """
    nodes = [*_nodes_of(statements)]
    private = {id(name) for node in nodes if isinstance(node, ast.comprehension) for name in ast.walk(node.target)}
    targets = [node for node in nodes if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del)]
    calls = [node.value.func for node in nodes if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call)]
    return {name for node in (*targets, *calls) if id(node) not in private and (name := _root_name(node))}


def _used_names(trees: Iterable[ast.AST]) -> set[str]:
    nodes = [*_nodes_of(trees)]
    loaded = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
    return loaded | {_root_name(node.target) for node in nodes if isinstance(node, ast.AugAssign)}


def _bound_names(target: ast.AST) -> set[str]:
    return {node.id for node in ast.walk(target) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}


def _root_name(node: ast.AST) -> str:
    """Return the variable that an expression begins with, such as `rows` for `rows[0].seen`; empty if none."""
    while isinstance(node, ast.Attribute | ast.Subscript):
        node = node.value
    return node.id if isinstance(node, ast.Name) else ""


def _nodes_of(trees: Iterable[ast.AST]) -> Iterator[ast.AST]:
    return (node for tree in trees for node in ast.walk(tree))
