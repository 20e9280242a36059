"""Follows the result of a running call through the source, by a static taint analysis.

Whatever is computed from the result, or under a condition on it, is tainted. It may be logged, be kept in variables
that no other code sees, and pass through functions whose source shows the same. Every other use is an escape.

## Limits (replacements): What counts as logging a result

Logging is a call of `print`, `logging`, `json`, `csv`, a file, tqdm, TensorBoard, W&B, MLflow, Comet, Trackio, or the
`log` of a framework. A module's `self.log` counts unless a scheduler, `EarlyStopping` or a hook of the script
reads that metric. The script may also return the result, and keep it in lists, dicts or meters that no other function
reads.
"""

import ast
import io
import os
from collections import ChainMap
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager
from types import FrameType, FunctionType
from typing import Any

from elaswave.base.user_code import behind_relays
from elaswave.script.assigned import assigned
from elaswave.script.uses.callees import UNKNOWN, Callee, Effect, callee_of, effect_of, object_of
from elaswave.script.uses.scopes import NESTED, Scope, scope_of

DEPTH_MAX = 3  # of the calls that are followed
INLINE_FRAMES = ("<listcomp>", "<dictcomp>", "<setcomp>", "<genexpr>")
ADDING = ("append", "extend", "add", "update")
VIEWS = ("detach", "to", "cpu", "cuda", "float", "contiguous", "view", "reshape", "flatten", "squeeze", "unsqueeze")
READING = (
    *VIEWS,
    *("abs", "all", "any", "argmax", "clamp", "clear", "clone", "copy", "dim", "div", "double", "exp", "format", "get"),
    *("int", "isfinite", "isnan", "item", "items", "keys", "log", "long", "max", "mean", "median", "min", "mul"),
    *("nanmean", "norm", "numel", "numpy", "repeat", "round", "size", "sqrt", "std", "sum", "tolist", "values"),
    *("zero_", "div_"),
)
"""Methods of tensors, arrays and containers that affect no other object."""
LITERALS = (ast.Constant, ast.List, ast.Dict, ast.Set, ast.ListComp, ast.DictComp, ast.JoinedStr)
IsMonitored = Callable[[str | None], bool]  # given the name of a metric, if it is known


class Escape(Exception):
    """A tainted value is used for more than logging, or can't be followed. The message is the file and line."""

    def __init__(self, path: str, line: int) -> None:
        super().__init__(f"{os.path.basename(path)}:{line}")


def first_escape(frame: FrameType, *, num_outputs: int, is_monitored: IsMonitored) -> str:
    """Return the file and line at which the script uses the result of a frame's running call for more than logging.

    The result is empty if it is only logged. The call also writes to its first `num_outputs` arguments. `is_monitored`
    tells by a metric's name whether the framework acts on it.
    """
    try:
        _follow_upwards(frame, num_outputs, is_monitored)
    except Escape as escape:
        return str(escape)
    return ""


def _follow_upwards(frame: FrameType, num_outputs: int, is_monitored: IsMonitored) -> None:
    """Raise Escape if the result of a frame's running call escapes there, or in the callers that it reaches."""
    outer = behind_relays(frame, lambda inner: inner.f_code.co_name in INLINE_FRAMES)
    scope = scope_of(outer.f_code)
    if scope is None or (source := scope.running_call(frame)) is None:
        raise Escape(frame.f_code.co_filename, frame.f_lineno)
    present = outer.f_locals
    settled = scope.bound_before(source.lineno)
    # What has stayed unbound or None, such as another rank's tracker, is never called on this worker.
    absent = {name: None if name in settled else UNKNOWN for name in scope.bindings if present.get(name) is None}
    variables = ChainMap(absent, present, outer.f_globals, outer.f_builtins)
    flow = Flow(scope, variables, is_monitored, source=source, num_outputs=num_outputs)
    flow.run()
    order = [parameter.arg for parameter in scope.signature.args] if scope.signature else []
    written = flow.written_parameters
    if flow.holders & scope.parameters or not written.issubset(order):
        raise Escape(scope.path, flow.line_of_change)
    if (flow.returns_taint or written) and outer.f_back is not None:
        _follow_upwards(outer.f_back, max((order.index(name) + 1 for name in written), default=0), is_monitored)


class Flow:
    """The analysis of one scope. Its methods raise Escape.

    Attributes:
        holders: names of the objects that take in a tainted value. These count as tainted from their creation on.
        written_parameters: the function's parameters that the source overwrites in place.
    """

    def __init__(
        self,
        scope: Scope,
        variables: Mapping[str, Any],
        is_monitored: IsMonitored,
        *,
        source: ast.Call | None = None,
        num_outputs: int = 0,
        depth: int = 0,
    ) -> None:
        """Prepare the analysis of a scope.

        Args:
            variables: the objects that the scope's names refer to, by which called functions are found.
            source: the call whose result is tainted; None in a function that was entered from another scope.
            num_outputs: how many of that call's first arguments it writes to.
            depth: the number of calls that were followed to get here.
        """
        self._scope = scope
        self._variables = dict(variables)
        self._is_monitored = is_monitored
        self._source = source
        self._num_outputs = num_outputs
        self._depth = depth
        self._tainted = set[str]()
        self._at_jumps = set[str]()  # tainted at a `break` or `continue`
        self._ever_tainted = set[str]()
        self._is_conditional = False  # the present code runs under a condition on a tainted value
        self._line = 0
        self.holders = set[str]()
        self.written_parameters = set[str]()
        self.line_of_change = 0  # the line that has last modified one of the function's parameters
        self.returns_taint = False

    def run(self, tainted: Iterable[str] = (), *, is_conditional: bool = False) -> None:
        """Propagate taint through the scope's statements from these `tainted` names, until a fixed point is reached."""
        holders = None
        while holders != self.holders:
            holders = {*self.holders}
            self._tainted = set()
            for name in tainted:
                self._taint(name)
            with self._depending(is_conditional):
                self._block(self._scope.body)

    def _require(self, is_shown: bool) -> None:
        """Raise Escape at the present line, unless the use is shown to be harmless."""
        if not is_shown:
            raise Escape(self._scope.path, self._line)

    def _depending(self, is_tainted: bool) -> AbstractContextManager[None]:
        """Treat the code in this context as running under a tainted condition, if `is_tainted`."""
        return assigned(self, _is_conditional=self._is_conditional or is_tainted)

    # -- statements --------------------------------------------------------------------------------------------

    def _block(self, statements: Iterable[ast.stmt]) -> None:
        for statement in statements:
            self._line = statement.lineno
            self._statement(statement)

    def _statement(self, node: ast.stmt) -> None:
        """Update the tainted names by one statement, and raise Escape if it uses a tainted value in a forbidden way."""
        match node:
            case ast.Assign(targets, value):
                self._assign(targets, self._value(value))
            case ast.AnnAssign(target, _, value) if value is not None:
                self._assign([target], self._value(value))
            case ast.AugAssign(target, _, value):
                if not isinstance(target, ast.Name):
                    self._assign([target], self._value(value))
                elif self._value(value) or self._is_conditional:
                    self._change(target)
            case ast.If(test, body, otherwise):
                self._branches(self._value(test), [body, otherwise])
            case ast.For() | ast.While():
                self._loop(node)
            case ast.With():
                self._with(node)
            case ast.Try():
                self._try(node)
            case ast.Return() | ast.Break() | ast.Continue() | ast.Raise():
                self._require(not self._is_conditional)
                self.returns_taint |= self._parts(node)
                self._at_jumps |= self._tainted
            case ast.Expr() | ast.Assert():
                self._parts(node)
            case _ if not isinstance(node, NESTED):
                self._require(not self._parts(node))

    def _branches(self, is_tainted: bool, blocks: Iterable[Sequence[ast.stmt]]) -> None:
        """Analyse alternative blocks under a condition. A name is tainted afterwards if it is so after any of them."""
        before = self._tainted
        after = set[str]()
        for block in blocks:
            self._tainted = {*before}
            with self._depending(is_tainted):
                self._block(block)
            after |= self._tainted
        self._tainted = after

    def _loop(self, node: ast.For | ast.While) -> None:
        """Analyse a loop's body again and again, until the set of tainted names stops growing."""
        outer_jumps = self._at_jumps
        self._at_jumps = set()
        before = None
        is_tainted = False
        while before != self._tainted:
            before = {*self._tainted}
            self._line = node.lineno
            is_tainted = self._value(node.iter if isinstance(node, ast.For) else node.test)
            if isinstance(node, ast.For):
                self._assign([node.target], is_tainted)
            self._branches(is_tainted, [node.body])
            self._tainted |= before | self._at_jumps
        self._at_jumps = outer_jumps
        self._branches(is_tainted, [node.orelse, []])

    def _with(self, node: ast.With) -> None:
        """Analyse a `with` statement. A file from `open` counts as a log, so tainted values may be written to it."""
        for item in node.items:
            self._require(not self._value(item.context_expr))
            match item:
                case ast.withitem(ast.Call(opener), ast.Name(name)) if object_of(opener, self._variables) is open:
                    self._variables[name] = io.StringIO()
        self._block(node.body)

    def _try(self, node: ast.Try) -> None:
        """Analyse a `try` statement.

        A handler may begin after any statement, so it sees all names that were ever tainted in the body.
        """
        earlier = self._ever_tainted
        self._ever_tainted = {*self._tainted}
        self._block(node.body)
        self._tainted |= self._ever_tainted
        self._ever_tainted |= earlier
        self._branches(False, [node.orelse, *(handler.body for handler in node.handlers)])
        self._block(node.finalbody)

    # -- variables ---------------------------------------------------------------------------------------------

    def _taint(self, name: str) -> None:
        """Mark a variable as holding a tainted value. Raises Escape if another scope can see that variable."""
        self._require(name not in self._scope.shared)
        self._tainted.add(name)
        self._ever_tainted.add(name)

    def _assign(self, targets: Iterable[ast.expr], is_tainted: bool) -> None:
        """Taint or clear the targets of an assignment; for an attribute or item, taint the object that holds it.

        Whatever is assigned under a tainted condition is tainted.
        """
        is_tainted |= self._is_conditional
        for target in targets:
            match target:
                case ast.Name(name) if is_tainted:
                    self._taint(name)
                case ast.Name(name):
                    self._tainted.discard(name)
                case ast.Tuple(parts) | ast.List(parts):
                    self._assign(parts, is_tainted)
                case ast.Starred(part):
                    self._assign([part], is_tainted)
                case ast.Attribute(holder) if is_tainted:
                    self._change(holder)
                case ast.Subscript(holder, key) if self._value(key) or is_tainted:
                    self._change(holder)

    def _change(self, holder: ast.expr) -> None:
        """Record that a tainted value is stored in an object, such as a list that it is appended to.

        Raises Escape unless the object is new or a caller's, so that all its readers are known.
        """
        if isinstance(holder, ast.Subscript):  # its entries must be new, too
            holder = holder.value
            values = self._scope.bindings[self._own_name(holder)]
            self._require(bool(values) and all(map(_is_literal, values)))
        name = self._own_name(holder)
        self._require(name not in self._scope.shared and all(map(self._is_new, self._scope.bindings[name])))
        self.holders.add(name)

    def _own_name(self, node: ast.expr) -> str:
        """Return the name of a parameter or of a variable that this scope binds. Any other expression escapes."""
        name = node.id if isinstance(node, ast.Name) else ""
        if name in self._scope.parameters:
            self.line_of_change = self._line
        else:
            self._require(bool(self._scope.bindings[name]))
        return name

    def _is_new(self, node: ast.expr) -> bool:
        """Return whether an expression makes a new object, which no other code can hold."""
        if not isinstance(node, ast.Call):
            return isinstance(node, (*LITERALS, ast.BinOp, ast.UnaryOp))
        callee = callee_of(node, self._variables)
        is_class = issubclass(type(callee.function), type)
        is_apart = is_class and all(isinstance(argument, ast.Constant) for argument in _arguments_of(node))
        return is_apart or node is self._source or effect_of(callee) is Effect.COMPUTES

    def _overwrite(self, output: ast.expr, seen: frozenset[str] = frozenset()) -> None:
        """Taint a tensor that the analysed call writes to in place, and all tensors of which it is a view.

        Raises Escape unless this scope has computed it or was given it. `seen` has the names that were followed
        already.
        """
        match output:
            case ast.Call(ast.Attribute(base, method)) if method in VIEWS:
                self._overwrite(base, seen)
            case ast.Attribute(base, "data"):
                self._overwrite(base, seen)
            case ast.Attribute(ast.Name(name) as base) if self._is_result(name):
                self._overwrite(base, seen)
            case ast.Name(name, ast.Load()):
                self._taint(self._own_name(output))
                self.written_parameters |= {name} & self._scope.parameters
                for value in () if name in seen else self._scope.bindings[name]:
                    self._overwrite(value, seen | {name})
            case _:
                self._require(isinstance(output, ast.Call) or self._is_new(output))

    def _is_result(self, name: str) -> bool:
        """Return whether a variable only holds what calls have returned, such as the outputs of a model."""
        return {*map(type, self._scope.bindings[name])} == {ast.Call}

    # -- expressions; each method returns whether the value is tainted -----------------------------------------

    def _value(self, node: ast.AST) -> bool:
        """Analyse an expression, and return whether its value is tainted."""
        match node:
            case ast.Name(name):
                return name in self._tainted or name in self.holders
            case ast.Call():
                return self._call(node)
            case ast.NamedExpr(target, value) | ast.comprehension(target, value):
                is_tainted = self._value(value)
                if is_tainted or self._is_conditional:
                    self._assign([target], True)
                return self._in_turn(getattr(node, "ifs", ())) or is_tainted
            case ast.ListComp() | ast.SetComp() | ast.DictComp() | ast.GeneratorExp():
                return self._in_turn([*node.generators, *ast.iter_child_nodes(node)])
            case ast.IfExp() | ast.BoolOp():
                return self._in_turn(ast.iter_child_nodes(node))
            case ast.Yield() | ast.YieldFrom() | ast.Await() | ast.Lambda():
                self._require(not (self._parts(node) or self._is_conditional))
                return False
        return self._parts(node)

    def _parts(self, node: ast.AST) -> bool:
        """Analyse all children of a node, and return whether any is tainted."""
        return any([*map(self._value, ast.iter_child_nodes(node))])  # a list, so that `any` skips no child

    def _in_turn(self, parts: Iterable[ast.AST]) -> bool:
        """Return whether any part is tainted, where each part may decide whether the later ones are evaluated."""
        is_tainted = False
        for part in parts:
            with self._depending(is_tainted):
                is_tainted |= self._value(part)
        return is_tainted

    def _call(self, node: ast.Call) -> bool:
        """Return whether a call's result is tainted. Raises Escape if the call may let a tainted value escape."""
        callee = callee_of(node, self._variables)
        receiver = node.func.value if isinstance(node.func, ast.Attribute) else node.func
        arguments = _arguments_of(node)
        tainted = [part for part in (receiver, *arguments) if self._value(part)]
        if not (tainted or self._is_conditional or node is self._source):
            # `locals()` and the like expose all variables, including the tainted ones.
            return not arguments and any(callee.function is reader for reader in (locals, globals, vars))
        effect = effect_of(callee)
        if effect is Effect.LOGS_METRIC:
            self._require(not any(map(self._is_monitored, _metric_names(node))))
        elif node is self._source:
            for output in arguments[: self._num_outputs]:
                self._overwrite(output)
        elif effect is not Effect.UNKNOWN or callee.function is None:
            self._require(not any(keyword.arg in ("out", "key") for keyword in node.keywords))
        elif callee.name in READING and receiver in tainted and not self._is_own_method(callee, receiver):
            pass
        elif type(callee.function) is FunctionType:
            self._enter(node, callee, receiver, tainted)
        else:
            self._require(callee.name in ADDING)
            self._change(receiver)
        return True

    def _is_own_method(self, callee: Callee, receiver: ast.expr) -> bool:
        """Return whether a call is of a Python method of an object that has taken in a tainted value.

        Its source is then analysed, even if it has the name of a harmless method in `READING`.
        """
        return type(callee.function) is FunctionType and getattr(receiver, "id", "") in self.holders

    def _enter(self, node: ast.Call, callee: Callee, receiver: ast.expr, tainted: Sequence[ast.expr]) -> None:
        """Analyse the source of a called function, with the parameters tainted that get the `tainted` arguments.

        Raises Escape at the call if a value escapes there, or the function can't be followed.
        """
        function = callee.function
        scope = scope_of(function.__code__) if self._depth < DEPTH_MAX else None
        if scope is None or scope.signature is None:
            raise Escape(self._scope.path, self._line)
        given = _bind(scope.signature, [receiver, *node.args] if callee.is_method else node.args, node.keywords)
        variables = {**function.__builtins__, **function.__globals__}
        variables |= dict.fromkeys([*scope.bindings, *scope.parameters, *function.__code__.co_freevars], UNKNOWN)
        variables |= {name: object_of(parts[0], self._variables) for name, parts in given.items() if len(parts) == 1}
        inner = Flow(scope, variables, self._is_monitored, depth=self._depth + 1)
        names = [name for name, parts in given.items() if any(part in tainted for part in parts)]
        try:
            inner.run(names, is_conditional=self._is_conditional)
        except Escape:
            raise Escape(self._scope.path, self._line) from None
        for name in inner.holders & scope.parameters:
            self._require(bool(given.get(name)))  # a default value outlives the call
            for argument in given[name]:
                self._change(argument)


def _is_literal(node: ast.expr) -> bool:
    return not any(isinstance(part, ast.Name) for part in ast.walk(node))


def _arguments_of(call: ast.Call) -> list[ast.expr]:
    return [*call.args, *(keyword.value for keyword in call.keywords)]


def _metric_names(call: ast.Call) -> list[str | None]:
    """Return the metric names in a call of a framework's `log` or `log_dict`; None for one that is no constant."""
    first = call.args[0] if call.args else None
    names = first.keys if isinstance(first, ast.Dict) else [first]
    return [str(name.value) if isinstance(name, ast.Constant) else None for name in names]


def _bind(
    signature: ast.arguments, positional: Sequence[ast.expr], keywords: Sequence[ast.keyword]
) -> dict[str, list[ast.expr]]:
    """Return, by parameter, the arguments that it may get. One whose parameter isn't plain to see goes to all."""
    order = [parameter.arg for parameter in (*signature.posonlyargs, *signature.args)]
    given = {part.arg: list[ast.expr]() for part in ast.iter_child_nodes(signature) if isinstance(part, ast.arg)}
    if any(isinstance(argument, ast.Starred) for argument in positional):
        order = []
    pairs = [(order[index] if index < len(order) else None, part) for index, part in enumerate(positional)]
    for name, argument in (*pairs, *((keyword.arg, keyword.value) for keyword in keywords)):
        for parts in [given[name]] if name in given else given.values():
            parts.append(argument)
    return given
