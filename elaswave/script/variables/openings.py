"""What a script opens on the main worker alone, as in `if job.is_main: writer = SummaryWriter()`.

The successor of a lost main worker has run past these statements. It runs their assignments then, sealed, as far as
they set something that it lacks or that is None. Nothing else of them runs: it might load weights, or send a message.
"""

import ast
import linecache
import sys
from collections import deque
from collections.abc import Callable, Iterator
from functools import lru_cache
from inspect import CO_OPTIMIZED
from traceback import walk_stack
from types import FrameType
from typing import Any

from elaswave.launch import arrival, seal
from elaswave.script.variables import objects
from elaswave.state import rng

STATEMENTS_MAX = 32

_skipped: deque[tuple[FrameType, ast.stmt]] = deque(maxlen=STATEMENTS_MAX)
_is_noting = True


def note_until_batches(*, is_on: bool) -> None:
    """Only what comes before the first batch of a training counts: later the main worker evaluates, and saves."""
    global _is_noting
    _is_noting = is_on


def note_answer(is_main: bool) -> bool:
    """The script has asked whether this is the main worker, and gets this answer."""
    if is_main and _skipped:
        _run_skipped_statements()
    elif not is_main and _is_noting:
        _note_skipped_statement()
    return is_main


class NotMain(int):
    """False, for a framework's attribute that scripts read in place of asking."""

    def __bool__(self) -> bool:
        return note_answer(False)


def _note_skipped_statement() -> None:
    frames = (frame for frame, _ in walk_stack(sys._getframe()))
    frame = next((frame for frame in frames if objects.is_of_script(frame.f_globals.get("__name__", ""))), None)
    if frame is None:
        return
    source = "".join(linecache.getlines(frame.f_code.co_filename, frame.f_globals))
    statement = _asking_statement(source, frame.f_lineno)
    if statement is not None and any(_assignments([statement], lambda _: True)) and (frame, statement) not in _skipped:
        _skipped.append((frame, statement))


@lru_cache(maxsize=STATEMENTS_MAX)
def _asking_statement(source: str, line: int) -> ast.stmt | None:
    """The `if` whose condition is in a line, or the assignment that chooses by it."""
    try:
        statements = [*ast.walk(ast.parse(source))]
    except SyntaxError:  # the file has changed since
        return None
    for statement in statements:
        choice = statement.value if isinstance(statement, ast.Assign | ast.AnnAssign) else statement
        is_choice = isinstance(choice, ast.If | ast.IfExp) and isinstance(statement, ast.stmt)
        if is_choice and choice.test.lineno <= line <= (choice.test.end_lineno or 0):
            return statement
    return None


def _assignments(statements: list[ast.stmt], is_lacking: Callable[[ast.expr], bool]) -> Iterator[ast.stmt]:
    """Of some statements, the assignments to what is lacking, with their conditions and imports."""
    for statement in statements:
        if isinstance(statement, ast.If):
            body, otherwise = ([*_assignments(branch, is_lacking)] for branch in (statement.body, statement.orelse))
            if body or otherwise:
                yield ast.copy_location(ast.If(statement.test, body or [ast.Pass()], otherwise), statement)
        elif isinstance(statement, ast.Assign | ast.AnnAssign):
            if all(map(is_lacking, statement.targets if isinstance(statement, ast.Assign) else [statement.target])):
                yield statement
        elif isinstance(statement, ast.Import | ast.ImportFrom):
            yield statement


def _run_skipped_statements() -> None:
    skipped = [*_skipped]
    _skipped.clear()
    made = list[str]()
    seal.begin(arrival.job_paths())
    try:
        with rng.restoring(rng.GLOBAL_GENERATORS):
            for frame, statement in skipped:
                source_line = f"{frame.f_code.co_filename}:{statement.lineno}"
                try:
                    if names := _run_assignments(frame, statement):
                        made.append(f"{names} ({source_line})")
                except Exception as error:  # of the script's code
                    seal.print_line(
                        f"the new main worker lacks what {source_line} opens: {type(error).__name__}: {error}"
                    )
    finally:
        seal.end()
    seal.move_to_ends()
    if made:
        seal.print_line(
            f"the new main worker makes {'; '.join(made)} anew: what the failed one held there is gone. "
            "Make it on all workers if the training needs it, as with an average of the weights"
        )


def _run_assignments(frame: FrameType, statement: ast.stmt) -> str:
    """Returns the targets of the assignments that have set something."""
    is_function = frame.f_code.co_flags & CO_OPTIMIZED
    variables: dict[str, Any] = frame.f_globals | (objects.attributes_of(frame) if is_function else {})
    before = dict(variables)

    def is_lacking(target: ast.expr, namespace: dict[str, Any] = before) -> bool:
        if isinstance(target, ast.Tuple | ast.List):
            return all(is_lacking(part, namespace) for part in target.elts)
        try:
            return eval(ast.unparse(target), dict(namespace)) is None
        except (NameError, AttributeError, LookupError):
            return True

    module = ast.fix_missing_locations(ast.Module([*_assignments([statement], is_lacking)], []))
    exec(compile(module, frame.f_code.co_filename, "exec"), variables)
    local_names = (
        {*frame.f_code.co_varnames, *frame.f_code.co_cellvars, *frame.f_code.co_freevars} if is_function else ()
    )
    for name, value in variables.items():
        if before.get(name) is None and value is not None:
            if name in local_names:
                objects.set_attribute(frame, name, value)
            else:
                frame.f_globals[name] = value
    stored = [node for node in ast.walk(module) if isinstance(getattr(node, "ctx", None), ast.Store)]
    targets = [node for node in stored if isinstance(node, ast.Name | ast.Attribute | ast.Subscript)]
    comprehensions = [node.target for node in ast.walk(module) if isinstance(node, ast.comprehension)]
    inner = {part for target in comprehensions for part in ast.walk(target)}
    were_set = [target for target in targets if target not in inner and not is_lacking(target, variables)]
    return ", ".join(dict.fromkeys(map(ast.unparse, were_set)))
