"""Finds the private names in a module that are not its own."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

DOCUMENTED = {"_replace", "_asdict", "_fields", "_make", "_exit"}  # of named tuples, and `os._exit`
SELF = ("self", "cls")


def private_parts(text: str) -> set[str]:
    if "_" not in text:
        return set()
    return {part for part in re.split("[.:]", text) if re.fullmatch(r"_[A-Za-z]\w*", part)} - DOCUMENTED


class OwnClasses:
    """The members that classes define or assign, by their names."""

    def __init__(self, trees: Iterable[ast.Module]) -> None:
        self._by_name = defaultdict(list)
        self._members = {}
        for tree in trees:
            for node in tree.body:
                if isinstance(node, ast.ClassDef):
                    self._by_name[node.name].append(node)

    def inherited(self, kind: ast.ClassDef) -> set[str]:
        names = [ast.unparse(base).partition("[")[0] for base in kind.bases]
        bases = [base for name in names for base in self._by_name[name] if base is not kind]
        return {member for base in bases for member in self.members(base)}

    def members(self, kind: ast.ClassDef) -> set[str]:
        if kind in self._members:
            return self._members[kind]
        members = self._members[kind] = {kind.name, *self.inherited(kind)}
        updated = set()
        for node in ast.walk(kind):
            match node:
                case ast.AugAssign(target=target):
                    updated.add(target)
                case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.Name(id=name, ctx=ast.Store()):
                    members.add(name)
                case ast.Attribute(value=ast.Name(id="self" | "cls"), ctx=ast.Store()) if node not in updated:
                    members.add(node.attr)
        return members


def foreign_names(node: ast.AST, classes: OwnClasses, members=frozenset(), inherited=frozenset()) -> Iterator[str]:
    """Attributes, keywords and strings by their names; what is imported as `module:name`."""
    children = ast.iter_child_nodes(node)
    match node:
        case ast.Name() | ast.Load():
            return
        case ast.ClassDef():
            members, inherited = classes.members(node), classes.inherited(node)
        case ast.Call(func=ast.Name(id="Patch" | "Requirement")) | ast.Assign(targets=[ast.Name(id="__slots__")]):
            return
        case ast.Call(func=ast.Name(id="assigned"), args=[ast.Name(id="self")], keywords=keywords):
            children = (keyword.value if keyword.arg in members else keyword for keyword in keywords)
        case ast.JoinedStr():
            children = (child for child in children if not isinstance(child, ast.Constant))
        case ast.Attribute(value=ast.Name(id=owner)) if owner in SELF:
            yield from private_parts(node.attr) - members
        case ast.Attribute(value=ast.Call(func=ast.Name(id="super"))):
            yield from private_parts(node.attr) - inherited
        case ast.Attribute(attr=name) | ast.keyword(arg=str(name)):
            yield from private_parts(name)
        case ast.Constant(value=str(text)) if re.fullmatch(r"[\w.]+", text) and "elaswave" not in text:
            yield from private_parts(text) - members
        case ast.Import():
            yield from (part for alias in node.names for part in private_parts(alias.name))
        case ast.ImportFrom(module=str(module)) if not module.startswith("elaswave"):
            yield from filter(private_parts, (f"{module}:{alias.name}" for alias in node.names))
    for child in children:
        yield from foreign_names(child, classes, members, inherited)
