"""Looks for names in other libraries, and takes signatures and digests of their functions.

A target is written `package.module:Class.name`. A module that the script hasn't imported is read as text if that
suffices: an import may take seconds, and changes the process.
"""

import ast
import hashlib
import inspect
import re
import sys
from annotationlib import Format
from collections.abc import Callable, Iterator
from functools import lru_cache
from importlib import import_module
from importlib.util import find_spec
from operator import attrgetter
from pathlib import Path

IGNORED_FIELDS = ("annotation", "returns", "is_lazy")
DIGEST_LENGTH = 8
NEXT_DEFINITION = r"\n {0,%d}(?:def |async def |class |@)"


def resolve(target: str) -> list[object]:
    """Import the module of a target `package.module:Class.name`, and return what it names; an empty list if missing.

    `package.module:*.name` gives that attribute of each class of the module that defines it.
    """
    module, _, path = target.partition(":")
    try:
        if path.startswith("*."):
            classes = [value for value in vars(import_module(module)).values() if isinstance(value, type)]
            return [vars(cls)[path[2:]] for cls in classes if path[2:] in vars(cls)]
        return [attrgetter(path)(import_module(module))]
    except ImportError, AttributeError:
        return []


def exists(target: str) -> bool:
    """Return whether the installed library has a target, a name that is written `package.module:Class.name`.

    An attribute of instances exists if the source of the named function, class or one of its bases assigns it.
    """
    module, _, path = target.partition(":")
    owner, _, name = path.rpartition(".")
    if module not in sys.modules:
        source = _source_of(module, owner)
        if _defines(source, name):
            return True
        if source.startswith(f"\nclass {owner}:"):  # it has no base to inherit the name from
            return False
    if resolve(target):
        return True
    bases = [base for kind in resolve(f"{module}:{owner}") if isinstance(kind, type) for base in kind.__mro__]
    definitions = [(base.__module__, base.__qualname__) for base in bases] or [(module, owner)]
    return bool(owner) and any(_assigns(_source_of(*definition), name) for definition in definitions)


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return a function's signature, even if its annotations have names that only a type checker imports."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251


def source_digest(target: str) -> str | None:
    """Return a digest of the source of the function `package.module:Class.name`; None if its file lacks it.

    Patches use it to notice that a library has changed a method that they replace. The file is read, so it doesn't
    matter what has replaced the function since. Comments, docstrings, annotations, formatting and the release of Python
    don't count.
    """
    module, _, path = target.partition(":")
    source = _source_of(module, path)
    try:  # within a block, as a method is indented
        nodes = ast.walk(ast.parse(f"if True:{source}" if "." in path else source))
    except SyntaxError:
        return None
    function = next((node for node in nodes if isinstance(node, ast.FunctionDef)), None)
    if function is None:
        return None
    return hashlib.sha256(" ".join(_words_of(function)).encode()).hexdigest()[:DIGEST_LENGTH]


def _words_of(node: object) -> Iterator[str]:
    """Yield the words of a syntax tree that count for its digest.

    `ast.dump` and `ast.unparse` won't do: they differ between releases of Python, above all for f-strings.
    """
    match node:
        case ast.Expr(value=ast.Constant(value=str())) | ast.Constant(value=""):  # docstrings and empty strings
            pass
        case ast.AST():
            yield type(node).__name__
            for field, value in sorted(ast.iter_fields(node)):
                if field not in IGNORED_FIELDS and value not in (None, []):
                    yield from (field, *_words_of(value))
            yield "end"
        case list():
            for item in node:
                yield from _words_of(item)
        case _:
            yield ascii(node)


def _lines_with(source: str, name: str) -> Iterator[str]:
    """Yield the lines of `source` that contain `name`, without their comments.

    The pattern begins with plain text, as such a pattern is found much faster than any other.
    """
    for match in re.finditer(rf"{re.escape(name)}\b.*", source):
        yield source[source.rfind("\n", 0, match.start()) + 1 : match.end()].partition("#")[0]


def _assigns(source: str, name: str) -> bool:
    """Return whether `source` assigns the attribute `name`.

    It may do so as in `self.name = `, `self.name: int = `, `self.name, other = `, or the `name: int` of a field.
    """
    pattern = r"\.(\w+)(?=(?:, [\w.]+)*(?:: [^=]+)? = )|^ +(\w+): "
    return any(name in groups for line in _lines_with(source, name) for groups in re.findall(pattern, line))


def _defines(source: str, name: str) -> bool:
    """Return whether `source` defines `name` as a function, class, variable or attribute."""
    pattern = r"^ *(?:def|class) (\w+)|^(?:    )?(\w+)(?: =|:) "
    is_defined = any(name in groups for line in _lines_with(source, name) for groups in re.findall(pattern, line))
    return is_defined or _assigns(source, name)


@lru_cache(maxsize=8)
def _source_of(module: str, path: str) -> str:
    """Return the text of a definition up to the next definition, or the module's whole text if `path` is empty.

    The text is searched, as parsing all of it would take long. A missing definition gives an empty text.
    """
    if not path:
        return "\n" + _text_of(module)
    outer, _, name = path.rpartition(".")
    source = _source_of(module, outer)
    starts = {}  # by indentation; of overloads the last one counts
    for keyword in ("class", "def"):
        for match in re.finditer(rf"{keyword} {re.escape(name)}\b", source):
            start = source.rfind("\n", 0, match.start())
            if source[start : match.start()].isspace():
                starts[match.start() - start - 1] = start
    if not starts:
        return ""
    indentation, start = min(starts.items())
    end = re.compile(NEXT_DEFINITION % indentation).search(source, start + 1)
    return source[start : end and end.start()]


def _text_of(module: str) -> str:
    """Return the source text of a module without importing it; empty if it has no Python file."""
    package, *inner = module.split(".")
    try:
        spec = find_spec(package)  # for an inner module it would import the outer ones
    except ImportError, ValueError:
        return ""
    if spec is None:
        return ""
    stems = [Path(folder, *inner) for folder in spec.submodule_search_locations or ()]
    paths = [path for stem in stems for path in (stem / "__init__.py", stem.with_suffix(".py"))]
    for path in paths or [Path(spec.origin or "")]:
        if path.suffix == ".py" and path.is_file():
            return path.read_text(encoding="utf-8", errors="replace")
    return ""
