"""A worker's script: what it imports at its top, its text at the start of the job, and running that as Python would.

`python -u -m elaswave.launch.launcher.started_script WORDS...` does what `python -u WORDS...` does, with the
script's original text, even if the user has edited the file since: a replacement must compute the same as the others.
"""

import ast
import builtins
import contextlib
import importlib
import linecache
import logging
import os
import re
import runpy
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from importlib.machinery import PathFinder, SourceFileLoader
from pathlib import Path
from types import ModuleType

from elaswave.config.loading import load_command
from elaswave.errors import ConfigError
from elaswave.launch import arrival
from elaswave.launch.late_compiler import COMPILER
from elaswave.launch.launch_settings import TRAINER

PYTHON = (sys.executable, "-u")
FILES_MAX = 100
SOURCE_BYTES_MAX = 1 << 20
INSTALLED = frozenset({"site-packages", "dist-packages"})
RANK_AT_IMPORT = frozenset({"lightning", "lightning_fabric", "pytorch_lightning", "torchmetrics"})
"""Packages that read their rank when they are imported, so that each worker has to import them itself."""
UNKNOWN = "*"  # stands for variables whose names are not in the text
_USES_COMPILER = re.compile(
    rb"torch\.compile\b|torch\.utils\.checkpoint\b|torch\.utils import .*\bcheckpoint\b"
    rb"|\b(?:DistributedDataParallel|FullyShardedDataParallel|fully_shard|deepspeed\.initialize)\b"
)
"""torch imports its compiler when something is compiled, but also when activations are recomputed, and for these."""
_OF_GROUPS = frozenset({"LOCAL_RANK", "MASTER_ADDR", "MASTER_PORT", "RANK", "WORLD_SIZE"})
"""Variables for process groups, which scripts set for processes of their own; no import depends on them."""
IMPORTS_ELASWAVE = re.compile(rb"^[ \t]*(?:from[ \t]+elaswave\b|import\b.*\belaswave\b)", re.MULTILINE)
_IMPORTS_ACCELERATE = re.compile(
    rb"^[ \t]*(?:from[ \t]+accelerate\b(?!\.(?:logging|utils)\b)|import\b.*\baccelerate\b)", re.MULTILINE
)
_CREATES_GROUP = re.compile(rb"\b(?:init_process_group|init_device_mesh|deepspeed\.init\w*)\b")
_SETS_NAMED = frozenset({"setdefault", "pop", "putenv", "unsetenv"})
_SETS_ANY = frozenset({"update", "clear", "load_dotenv"})


@dataclass(frozen=True, slots=True)
class ScriptImports:
    modules: tuple[str, ...] = ()  # installed modules that it imports, in order
    # environment variables that it sets before it imports torch; `UNKNOWN` for computed names
    variables: frozenset[str] = frozenset()
    elastic: bool = False  # it or a module of the user's imports elaswave, perhaps in a function
    accelerate: bool = False  # the same for accelerate and more than its tools
    has_group: bool = False  # its own text creates torch's process group


def read(words: Sequence[str], paths: Sequence[str]) -> ScriptImports:
    """Read what `python WORDS...` imports; `paths`: where Python looks for modules, the folder of the script first."""
    reader = _Reader(paths)
    if words[0] == "-m":
        reader.import_module(words[1])
        reader.modules = [name for name in reader.modules if name != words[1]]  # it runs as `__main__`
        if words[1] == TRAINER:
            reader.modules += _modules_of_trainer(words[2:])
    else:
        reader.file(Path(words[0]), "")
    if reader.compiles and not reader.changed and not reader.in_functions:  # variables may set how it compiles
        reader.modules.append(COMPILER)
    variables = reader.variables if reader.has_torch else reader.variables | reader.in_functions
    found = reader.elastic, reader.accelerate, reader.has_group
    return ScriptImports(tuple(dict.fromkeys(reader.modules)), frozenset(variables), *found)


def _modules_of_trainer(words: Sequence[str]) -> Iterator[str]:
    """Modules that the trainer imports only with some settings. Wrong settings are ignored: the worker reports them."""
    with contextlib.suppress(ConfigError, SystemExit):
        config = load_command(words, TRAINER)
        if config.checkpoint.every_steps:
            yield "elaswave.state.checkpoint.tensors"
        if config.training.activation_checkpointing:
            yield COMPILER


class _Reader:
    """Reads statements in the order in which Python runs them, also those of the user's own modules."""

    def __init__(self, paths: Sequence[str]) -> None:
        self.modules: list[str] = []
        self.variables: set[str] = set()
        self.in_functions: set[str] = set()
        self.has_torch = self.compiles = self.elastic = self.accelerate = self.has_group = False
        self.changed = False  # whether later imports may depend on what the script has done
        self._paths = list(paths)
        self._seen = set[Path]()

    def import_module(self, name: str) -> None:
        """`import a.b`, or `from a import b`, where b may be an attribute."""
        root, *rest = name.split(".")
        if root in sys.stdlib_module_names or root == "elaswave":
            return
        try:
            spec = PathFinder.find_spec(root, self._paths)
        except (ImportError, ValueError):
            return
        if spec is None:
            return
        folders = [Path(folder) for folder in spec.submodule_search_locations or ()]  # a package may have no file
        files = [Path(spec.origin)] if spec.origin else folders
        if root == "torch" or any(INSTALLED & set(file.parts) for file in files):
            self.has_torch = self.has_torch or root == "torch"
            if not self.changed and root not in RANK_AT_IMPORT:
                self.modules.append(name)
            return
        if spec.origin:
            self.file(files[0], root if folders else "")
        for folder in folders:
            for depth, part in enumerate(rest, 1):
                self.file(folder / f"{part}.py", ".".join([root, *rest[: depth - 1]]))
                folder /= part
                self.file(folder / "__init__.py", ".".join([root, *rest[:depth]]))

    def file(self, path: Path, package: str) -> None:
        """Read a file of the user's, a module of `package`. Errors are ignored: the worker reports them."""
        if path in self._seen or len(self._seen) >= FILES_MAX or not path.is_file():
            return
        self._seen.add(path)
        try:
            if path.stat().st_size > SOURCE_BYTES_MAX:
                self.variables.add(UNKNOWN)
                return
            text = path.read_bytes()
            body = ast.parse(text).body
        except (OSError, SyntaxError, ValueError):
            return
        self.compiles |= _USES_COMPILER.search(text) is not None
        self.elastic |= IMPORTS_ELASWAVE.search(text) is not None
        self.accelerate |= _IMPORTS_ACCELERATE.search(text) is not None
        self.has_group |= len(self._seen) == 1 and _CREATES_GROUP.search(text) is not None
        for statement in body:
            self._statement(statement, package)

    def _statement(self, statement: ast.stmt, package: str) -> None:
        if isinstance(statement, ast.Import):
            for alias in statement.names:
                self.import_module(alias.name)
        elif isinstance(statement, ast.ImportFrom):
            parts = package.split(".")
            base = parts[: len(parts) - statement.level + 1] if statement.level else []
            for alias in statement.names:
                self.import_module(".".join([*base, *filter(None, (statement.module,)), alias.name]).removesuffix(".*"))
        elif isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            self.in_functions |= set(_variables_set(statement)) - _OF_GROUPS
        elif isinstance(statement, ast.Try | ast.If | ast.With):
            handlers = [inner for handler in getattr(statement, "handlers", ()) for inner in handler.body]
            ends = (*getattr(statement, "orelse", ()), *getattr(statement, "finalbody", ()))
            for inner in (*statement.body, *handlers, *ends):
                self._statement(inner, package)
        else:
            names = set(_variables_set(statement)) - _OF_GROUPS
            self.changed = self.changed or bool(names) or "sys.path" in ast.unparse(statement)
            if not self.has_torch:
                self.variables |= names


def _variables_set(code: ast.AST) -> Iterator[str]:
    for node in ast.walk(code):
        if isinstance(node, ast.Subscript) and not isinstance(node.ctx, ast.Load) and _name(node.value) == "environ":
            yield _text(node.slice)
        elif isinstance(node, ast.AugAssign) and _name(node.target) == "environ":
            yield UNKNOWN
        elif isinstance(node, ast.Call):
            function = node.func
            of_environment = isinstance(function, ast.Attribute) and _name(function.value) in {"environ", "os"}
            if _name(function) in _SETS_NAMED and of_environment:
                yield _text(node.args[0]) if node.args else UNKNOWN
            elif _name(function) == "load_dotenv" or (_name(function) in _SETS_ANY and of_environment):
                yield UNKNOWN


def _name(node: ast.AST) -> str:
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def _text(node: ast.AST) -> str:
    return node.value if isinstance(node, ast.Constant) and isinstance(node.value, str) else UNKNOWN


SCRIPT_TEXT = "ELASWAVE_SCRIPT_TEXT"  # path of the script's original text, set when the script's file has changed
BYTES_MAX = 16 << 20
UNEDITED = "elaswave.launch.unedited.frameworks"
"""Makes scripts elastic that don't import elaswave. Found by name, as it stands above this package."""


class StartedScript:
    def __init__(self, words: Sequence[str]) -> None:
        self._copy = -1
        is_script = len(words) > 1 and words[0] == "-u" and not words[1].startswith("-")
        self._path = Path(words[1]) if is_script else None
        self._text = _read(self._path)

    @cached_property
    def imports_elaswave(self) -> bool:
        """Whether the script or a module of the user's does, and it creates no process group."""
        if self._path is None:
            return False
        imports = read([str(self._path)], [os.path.dirname(os.path.realpath(self._path)), *sys.path[1:]])
        return imports.elastic and not imports.has_group

    def tell(self, environment: dict[str, str]) -> None:
        """Add the path of the original text to a replacement's environment, if the script has changed."""
        environment.pop(SCRIPT_TEXT, None)
        if self._path is None or self._text is None or _read(self._path) == self._text:
            return
        if self._copy < 0:
            self._copy = os.memfd_create(self._path.name)  # in memory, so that no file is left when the agent is killed
            with open(self._copy, "wb", closefd=False) as file:
                file.write(self._text)
        environment[SCRIPT_TEXT] = f"/proc/{os.getpid()}/fd/{self._copy}"

    def close(self) -> None:
        if self._copy >= 0:
            os.close(self._copy)
            self._copy = -1


def _read(path: Path | None) -> bytes | None:
    try:
        return path.read_bytes() if path is not None and path.stat().st_size <= BYTES_MAX else None
    except OSError:
        return None


def run(words: Sequence[str]) -> None:
    logging.getLogger("__main__").setLevel(logging.NOTSET)  # torchrun's, in a fork of its process
    arrival.seal_if_late()
    if words[0] != "-m":
        sys.argv = list(words)
        _run_script(words[0])
        return
    sys.argv = ["-m", *words[2:]]
    main = sys.modules["__main__"] = ModuleType("__main__")
    main.__annotations__ = {}
    if not words[1].startswith("elaswave."):
        importlib.import_module(UNEDITED).install(words[:2])
    runpy._run_module_as_main(words[1])  # type: ignore[attr-defined]


def _run_script(script: str) -> None:
    path = os.path.abspath(script)
    original = os.environ.get(SCRIPT_TEXT)
    try:
        text = Path(original or path).read_bytes()
    except OSError as error:
        sys.stderr.write(f"{PYTHON[0]}: can't open file {path!r}: [Errno {error.errno}] {error.strerror}\n")
        sys.exit(2)
    if original:
        lines = text.decode(errors="replace").splitlines(keepends=True)
        linecache.cache[path] = (len(text), None, lines, path)  # for tracebacks
    sys.path[0] = os.path.dirname(os.path.realpath(script))
    module = sys.modules["__main__"] = ModuleType("__main__")
    loader = SourceFileLoader("__main__", path)
    vars(module).update(__file__=path, __loader__=loader, __builtins__=builtins, __cached__=None, __annotations__={})
    if not IMPORTS_ELASWAVE.search(text):
        importlib.import_module(UNEDITED).install([script])
    try:
        exec(compile(text, path, "exec"), vars(module))
    except Exception as error:
        trace = error.__traceback__
        while trace is not None and trace.tb_frame.f_code.co_filename != path:  # skips the frames above the script
            trace = trace.tb_next
        sys.last_value = error  # as Python sets it; a job that ends at the exit looks for it
        sys.excepthook(type(error), error.with_traceback(trace), trace)
        sys.exit(1)


if __name__ == "__main__":
    run(sys.argv[1:])
