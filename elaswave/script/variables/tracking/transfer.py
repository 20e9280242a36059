"""Encodes what a script has changed since its baseline as plain values, and makes these changes in another process.

All objects that the changes lead to are rows of one table, so what is shared stays shared. A row names an object that
every process has, or describes a new one; a `Patch` fills it. No code is sent, and no method of a class runs.

In place of an object that can't be described, the receiver gets a `Lacking`. So it counts only if it is used.
"""

import random
import weakref
from bisect import bisect_right
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from decimal import Decimal
from enum import Enum
from functools import partial
from operator import itemgetter
from types import CellType, FrameType, FunctionType, LazyImportType, MethodType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch import nn
from torch.utils.hooks import RemovableHandle

from elaswave.base.lazy_imports import module_named
from elaswave.errors import ElasWaveError
from elaswave.script.variables import names, objects
from elaswave.script.variables.kinds import has_native_state
from elaswave.script.variables.library_objects import is_of_process
from elaswave.script.variables.objects import SIMPLE_TYPES, Key, path_of_part, readable
from elaswave.script.variables.operands import cells_of
from elaswave.script.variables.tracking.nodes import (
    CLASS,
    UNREAD,
    Array,
    Content,
    Entries,
    Generator,
    Holder,
    Node,
    Uncopied,
    is_mark,
)
from elaswave.script.variables.tracking.tracker import Snapshot, Tracker
from elaswave.script.variables.undo import is_plain
from elaswave.state.states import IMMUTABLE_TYPES

Reference = Any  # a value that can't change, or a list with the number of a row
SHELLS = (OrderedDict, defaultdict, dict, list, deque, set, SimpleNamespace, partial, tuple, frozenset, frozendict)
SHELLS += (int, float, str, Decimal, object)
"""The classes that make a new object, without the code of the class that derives from them."""
GENERATORS = {"Random": random.Random, "RandomState": np.random.RandomState}
BIT_GENERATORS = {name: getattr(np.random, name) for name in ("PCG64", "PCG64DXSM", "MT19937", "Philox", "SFC64")}
OPERATIONS = """getattr call iter next len getitem setitem contains bool int float index eq lt le gt ge neg add radd sub
rsub mul rmul truediv rtruediv matmul str format enter exit"""


class Patch(NamedTuple):
    """The changes of one object.

    Attributes:
        entries: for a dict, a list for each key in their order, with the value if that has changed.
        removed: the attributes that are gone, and the keys.
    """

    target: Reference
    attributes: dict[str, Reference]
    entries: Any
    removed: tuple[list[str], list[Reference]]


class Lacking:
    """Stands for an object that could not be passed to this process; any use of it ends the job in words."""

    def __init__(self, refuse: Callable[[], None]) -> None:
        self._refuse = refuse

    def _use(self, *arguments: object, **_: object) -> NoReturn:
        if not (arguments and type(arguments[0]) is str and arguments[0].startswith("__")):  # as `copy` asks for
            vars(self).get("_refuse", tuple)()
        raise AttributeError(*arguments[:1])


for _name in OPERATIONS.split():
    setattr(Lacking, f"__{_name}__", Lacking._use)


def _shell_of(kind: type) -> Any:
    """Return the one of `SHELLS` that makes the objects of a class; None if they have more state than that."""
    shell = next(shell for shell in SHELLS if issubclass(kind, shell))
    is_whole = shell is Decimal or not (has_native_state(kind) or hasattr(kind, "__del__") or hasattr(kind, "n_fields"))
    return shell if is_whole else None


def _only_serves_process(node: Node) -> bool:
    """Return whether each process has its own of an object, such as a file, or a script's writer without a state."""
    if node.is_changed or objects.base_of(type(node.thing)) or not is_of_process(node.thing, ()):
        return False
    parts = objects.attributes_of(node.thing).values() if objects.class_of_script(node.thing) else ()
    return all(objects.is_immutable(part) or is_of_process(part, ()) for part in parts)


def _cells_of(thing: Any) -> dict[str, CellType]:
    if type(thing) is FunctionType:
        return dict(zip(thing.__code__.co_freevars, thing.__closure__ or (), strict=True))
    return cells_of(thing) if type(thing) is FrameType else {}


class Encoder:
    """Describes some snapshots of a tracker, oldest first. Each after the first has only what has changed since.

    Attributes:
        rows: the objects that the patches refer to.
        origins: the changed parts that have led to the rows: the number of a first row, and a path.
    """

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self.rows = list[Any]()
        self.origins = [(0, "")]
        self._numbers = dict[int, tuple[int, Any]]()  # by id, each row's number with its object
        self._sent = dict[int, Content]()
        self._contents = dict[int, tuple[Node, Content]]()
        self._unfilled = deque[tuple[Node, Content, str]]()
        self._path = ""  # of the changed part that has led to the present object
        holders = (node.thing for node in tracker.nodes.values() if node.paths)
        self._cells = {id(cell): (holder, name) for holder in holders for name, cell in _cells_of(holder).items()}

    def encode(self, snapshot: Snapshot) -> list[Any]:
        """Return the patches for a snapshot, what it is `unsure` of, and the paths of changes that can't be made."""
        self._contents = self._tracker.contents_at(snapshot)
        patches = list[Patch]()
        lost = list[str]()
        for key, (node, content) in self._contents.items():
            is_new_module = type(node.thing) is ModuleType and type(node) is Holder and node.born > 0
            is_due = self._sent[key] is not content if key in self._sent else node.paths and not content.is_first
            if is_new_module and (is_due or key not in self._sent):
                patches.append(self._patch(node, content, content.attributes, (), ""))
            elif is_due and node.is_changed:
                patches.append(self._patch(node, content, node.names, node.keys, ""))
                lost += [readable(node.path)] * (node.has_other_entries and patches[-1].entries is None)
            while self._unfilled:
                new, content, path = self._unfilled.popleft()
                is_dict = type(content.entries) is Entries and type(content.entries.items) is dict
                patches.append(
                    self._patch(new, content, content.attributes, content.entries.items if is_dict else (), path)
                )
        unsure = [self._refer(node.thing) for node in snapshot.unsure if id(node.thing) in self._numbers or node.paths]
        return [[*map(tuple, patches)], unsure, lost]

    def _patch(self, node: Node, content: Content, changed: Collection[str], keys: Collection[Any], path: str) -> Patch:
        """Describe these attributes and keys of an object. `path`: of the part that has led to a new one."""

        def refer(name: str | Key, part: Any) -> Reference:
            self._path = path or path_of_part(node.path, name)
            return self._refer(part)

        earlier = self._sent.get(id(node.thing), UNREAD)
        self._sent[id(node.thing)] = content
        attributes = {
            name: refer(name, part)
            for name, part in content.attributes.items()
            if name in changed and not is_mark(name, part) and not (path and name == CLASS)
        }
        removed = [name for name in changed if name not in content.attributes], []
        entries = None
        self._path = path or node.path
        if content.entries is earlier.entries or not (path or node.has_other_entries):
            entries = None if content.entries is None else False
        elif type(node) is Holder and node.is_cleared:
            entries = []
        elif type(content.entries) is not Entries:
            entries = self._state_of(node, content)
        elif type(items := content.entries.copy()) is list:
            entries = items if SIMPLE_TYPES.issuperset(map(type, items)) else [*map(self._refer, items)]
        else:
            pairs = ((key, part) for key, part in items.items() if not is_mark(key, part))
            entries = {
                "items": [[self._refer(key), *([refer(Key(key), part)] if key in keys else ())] for key, part in pairs]
            }
            removed[1].extend(self._refer(key) for key in keys if key not in items)
        return Patch(self._refer(node.thing), attributes, entries, removed)

    def _state_of(self, node: Node, content: Content) -> Any:
        """Return the state of an array or a generator, which later changes leave as it is; None if it isn't known."""
        if type(content.entries) is not Uncopied:
            return content.entries
        if type(node) is not Array or content.entries is not node.content.entries:
            return None
        return node.thing.detach().to("cpu", copy=True) if isinstance(node.thing, torch.Tensor) else node.copy()

    def _refer(self, thing: Any) -> Reference:
        if (type(thing) in IMMUTABLE_TYPES and type(thing) is not slice) or issubclass(type(thing), np.generic):
            return thing
        if id(thing) not in self._numbers:
            number = len(self.rows)
            self._numbers[id(thing)] = number, thing
            self.origins += [(number, self._path)] * (self._path != self.origins[-1][1])
            self.rows.append(None)
            self.rows[number] = self._row(thing)
        return [self._numbers[id(thing)][0]]

    def _row(self, thing: Any) -> list[Any]:
        """Return how another process finds an object, or makes it."""
        kind = type(thing)
        node, content = self._contents.get(id(thing)) or (self._tracker.node_of(thing), UNREAD)
        name = names.name_of(thing)
        if kind is ModuleType:
            return ["module", thing.__name__, node.is_changed]
        if name is not None and not (node.paths and node.is_changed):
            return ["name", *name]
        if node.paths:
            return ["path", node.paths, kind.__name__]
        if (row := self._row_of_value(thing)) is not None:
            return row
        if kind is Lacking:
            return ["lacking"]
        if _only_serves_process(node) or (objects.is_elaswave_class(kind) and names.name_of(kind) is None):
            return ["own"]
        if type(node) is Node and (kind is FunctionType or objects.is_elaswave_class(kind)):
            node = Holder(thing)  # a library's closure, or an event
        content = content if content.attributes or content.entries is not None else node.read()
        node.content = content if node.content is UNREAD else node.content
        if (row := self._row_of_shell(node, content)) is None:
            return ["lacking"]
        self._unfilled.append((node, content, self._path or node.path or "?"))
        return row

    def _row_of_value(self, thing: Any) -> list[Any] | None:
        """Return the row of an object that needs no patch; None for others."""
        kind = type(thing)
        if issubclass(kind, Enum):
            return ["member", self._refer(kind), self._refer(thing._value_)]
        if kind is MethodType:
            return ["method", self._refer(thing.__func__), self._refer(thing.__self__)]
        if kind is weakref.ref and thing() is not None:
            return ["weak", self._refer(thing())]
        if kind is CellType:
            return ["cell", *map(self._refer, self._cells.get(id(thing), ()))]
        if kind is slice:
            return ["slice", *map(self._refer, (thing.start, thing.stop, thing.step))]
        if kind is torch.Tensor and thing.grad_fn is not None and is_plain(thing.detach()):
            return ["result", thing.detach().to("cpu", copy=True), not thing.is_cpu]
        return ["value", thing] if kind is not tuple and objects.is_immutable(thing) else None

    def _refer_to_class(self, kind: type) -> Reference | None:
        return self._refer(kind) if names.name_of(kind) or self._tracker.node_of(kind).paths else None

    def _row_of_shell(self, node: Node, content: Content) -> list[Any] | None:
        """Return the row of a new object that a patch fills; None if it can't be made."""
        thing = node.thing
        kind = type(thing)
        if type(node) is Array:
            is_known = type(content.entries) is not Uncopied or content.entries is node.content.entries
            return ["array", kind.__name__, node.is_on_device] if is_known else None
        if type(node) is Generator:
            name = type(thing.bit_generator).__name__ if kind is np.random.Generator else kind.__name__
            return ["generator", name, kind is torch.Generator and thing.device.type != "cpu"]
        if kind is FunctionType:
            parts = thing.__name__, thing.__defaults__, thing.__closure__, thing.__kwdefaults__
            return ["function", names.name_of_code(thing), *map(self._refer, parts)]
        shell = _shell_of(kind) if type(node) is Holder or kind is Decimal else None
        if shell is None or issubclass(kind, type) or (reference := self._refer_to_class(kind)) is None:
            return None
        return ["object", reference, *map(self._refer, _arguments_of(thing, shell))]


def _arguments_of(thing: Any, shell: type) -> Sequence[Any]:
    """Return what an object needs at its making, as that can't be set later."""
    if shell in (tuple, frozenset):
        return [*(objects.entries_of(thing) or ())]
    if shell is frozendict:
        return [*objects.items_of(thing)]
    if shell is partial:
        return thing.func, thing.args, *thing.keywords.items()
    if shell in (deque, defaultdict):
        return [thing.maxlen if shell is deque else thing.default_factory]
    if shell is dict:
        return [True] * (objects.vars_of(thing) is thing)
    makers = {int: int.__index__, float: float.__float__, str: str.__str__, Decimal: Decimal.__str__}
    return [makers[shell](thing)] if shell in makers else []


def _make_object(kind: Any, *arguments: Any) -> Any:
    """Return an object of a class, from what `_arguments_of` has returned."""
    shell = _shell_of(kind)
    if shell in (tuple, frozenset, frozendict):
        return shell.__new__(kind, arguments)
    if shell is partial:
        return partial.__new__(kind, arguments[0], *arguments[1], **dict(arguments[2:]))
    thing = shell.__new__(kind, *arguments)
    if shell in (deque, defaultdict):
        shell.__init__(thing, *([()] if shell is deque else []), *arguments)
    elif shell is dict and arguments:  # its entries are its attributes
        object.__setattr__(thing, "__dict__", thing)
    return thing


class Decoder:
    """Makes the changes that an `Encoder` has described.

    Attributes:
        restored: the paths of the parts that have been set.
        lost: those of the changes that could not be made, although the training depends on them.
    """

    def __init__(
        self,
        tracker: Tracker,
        encoded: Mapping[str, Any],
        device: torch.device,
        lacking: Callable[[str], Lacking | None],
    ) -> None:
        """`lacking` returns what stands for the object of a path that can't be made; None to keep the own value."""
        self._tracker = tracker
        self._rows = encoded["rows"]
        self._origins = encoded["origins"]
        self._device = device
        self._lacking = lacking
        self._by_path = {path: node.thing for node in tracker.nodes.values() for path in node.paths}
        self._vocabulary = names.Vocabulary(lambda: [node.thing for node in tracker.nodes.values()])
        self._made = dict[int, Any]()
        self.restored = list[str]()
        self.lost = list[str]()

    def apply(self, encoded: Sequence[Any]) -> list[Any]:
        """Make the changes for one result of `Encoder.encode`, and return the objects that it was unsure of."""
        rows, unsure, lost = encoded
        patches = [*map(Patch._make, rows)]
        self.lost += lost
        for patch in patches:
            if self._rows[patch.target[0]][0] == "array" and patch.target[0] not in self._made:
                self._made[patch.target[0]] = self._make_array(patch.entries, *self._rows[patch.target[0]][1:])
        nodes = [*map(self._node_for, patches)]
        for write in (self._write_attributes, self._write_entries):  # the hash of a key may need its attributes
            for node, patch in zip(nodes, patches, strict=True):
                try:
                    write(node, patch)
                except ElasWaveError:
                    raise
                except Exception:  # as for an object that is another one in this version of the script
                    self.lost.append(readable(node.path or self._path_of(patch.target[0])))
        return [*map(self._get, unsure)]

    def _node_for(self, patch: Patch) -> Node:
        node = self._tracker.node_of(self._get(patch.target))
        is_made = self._rows[patch.target[0]][0] in ("object", "function") and type(node.thing) is not Lacking
        return Holder(node.thing) if is_made and node.thing is not None and type(node) is not Holder else node

    def _write_attributes(self, node: Node, patch: Patch) -> None:
        how, *arguments = self._rows[patch.target[0]]
        if how == "module" and arguments[1] and type(node) is not Holder:
            self.lost.append(f"{arguments[0]}:")
        values = {name: self._get_variable(name, part) for name, part in patch.attributes.items()}
        variables = vars(node.thing) if type(node.thing) is ModuleType else {}
        for name, part in patch.attributes.items():
            is_lazy = type(values[name]) is Lacking and type(variables.get(name)) is LazyImportType
            if (
                self._is_own(patch, part, values[name])
                or is_lazy
                or (type(node.thing) is partial and name in vars(partial))
            ):
                del values[name]
        if type(values.get(CLASS)) is Lacking:
            raise TypeError("the class is missing")
        node.write_attributes(values, [*values, *patch.removed[0]])
        self.restored += [path_of_part(node.path, name) for name in values if node.paths]

    def _write_entries(self, node: Node, patch: Patch) -> None:
        entries = patch.entries
        keys = {*map(self._get, patch.removed[1])}
        if entries is None or entries is False or type(node) is Node or node.thing is entries:
            return
        if type(node) is Holder and type(entries) is dict:
            items = {self._get(key): self._get(part[0]) if part else None for key, *part in entries["items"]}
            changed = ((self._get(key), *part) for key, *part in entries["items"] if part)
            keys.update(key for key, part in changed if not self._is_own(patch, part, items[key]))
            entries = Entries(items, len(items))
        elif type(node) is Holder:
            entries = Entries([*map(self._get, entries)], len(entries))
        self._tracker.write_entries(node, entries, keys)
        self.restored += [node.path] * bool(node.paths)

    def _is_own(self, patch: Patch, reference: Reference, thing: Any) -> bool:
        """Return whether this process keeps its own value in place of the `thing` that it has got for a reference."""
        if type(reference) is not list or type(thing) not in (Lacking, type(None)):
            return False
        how, *arguments = self._rows[reference[0]]
        is_of_process = how == "own" or (how == "module" and module_named(arguments[0]) is None)
        return thing is None or (is_of_process and self._rows[patch.target[0]][0] in ("path", "module"))

    def _path_of(self, number: int) -> str:
        return self._origins[bisect_right(self._origins, number, key=itemgetter(0)) - 1][1]

    def _get(self, reference: Reference) -> Any:
        """Return the object that a reference stands for; it is made when it is first needed."""
        if type(reference) is not list:
            return reference
        (number,) = reference
        if number not in self._made:
            how, *arguments = self._rows[number]
            try:
                self._made[number] = self._make(how, *arguments)
            except Exception:  # this process lacks it, or a part of it
                self._made[number] = self._lacking(readable(self._path_of(number)))
        return self._made[number]

    def _get_variable(self, name: str, reference: Reference) -> Any:
        """Return the value of a variable or attribute. It may be a module of Python, if the script imports that."""
        match self._rows[reference[0]] if type(reference) is list else ():
            case "module", module, _ if not names.may_be_moved(found := module_named(module)):
                return found if self._vocabulary.is_import(name, found) else self._get(reference)
        return self._get(reference)

    def _get_class(self, reference: Reference) -> type:
        """Return the class of a new object, which need not be one that a variable may hold."""
        how, *arguments = self._rows[reference[0]]
        kind = names.look_up(*arguments) if how == "name" else self._at_paths(*arguments)
        if not self._vocabulary.allows_objects_of(kind):
            raise LookupError(kind)
        return kind

    def _at_paths(self, paths: Iterable[str], name: str) -> Any:
        """Return the first object of the baseline at these paths whose class has this name."""
        return next(self._by_path[path] for path in paths if type(self._by_path.get(path)).__name__ == name)

    def _make(self, how: str, *arguments: Any) -> Any:
        """Find or make the object of a row; raise an exception if that is impossible."""
        match how, *arguments:
            case "value", value:
                return value
            case "path", paths, name if names.may_be_moved(found := self._at_paths(paths, name)):
                return found
            case "name", module, name:
                return self._vocabulary.find(module, name)
            case "module", name, _ if self._vocabulary.allows(module := module_named(name)):
                if objects.is_of_script(name):
                    self._tracker.add_roots({f"{name}:": module})
                return module
            case "result", tensor, is_on_device:
                return self._make_array(tensor, "Tensor", is_on_device)
            case "generator", "Generator", is_on_device:
                return torch.Generator(self._device if is_on_device else "cpu")
            case "generator", name, _:
                return GENERATORS[name]() if name in GENERATORS else np.random.Generator(BIT_GENERATORS[name]())
            case "function", code, *parts:
                return FunctionType(*self._vocabulary.find_code(*code), *self._get_all(parts))
            case "object", kind, *parts:
                return _make_object(self._get_class(kind), *self._get_all(parts))
            case "member" | "method" | "weak" | "cell" | "slice", *parts:
                return _make_of(how, self._get_all(parts))
        raise LookupError(how)

    def _get_all(self, references: Iterable[Reference]) -> list[Any]:
        return [*map(self._get, references)]

    def _make_array(self, values: Any, kind: str, is_on_device: bool) -> Any:
        if isinstance(values, np.ndarray):
            return values.copy(order="K")
        tensor = values.to(self._device if is_on_device else "cpu", copy=True)
        return nn.Parameter(tensor, requires_grad=False) if kind == "Parameter" else tensor


def _make_of(how: str, parts: Sequence[Any]) -> Any:
    """Return the object of a row that consists of other objects."""
    match how, *parts:
        case "member", kind, value if issubclass(kind, Enum):
            return kind(value)
        case "cell", holder, name:
            return _cells_of(holder)[name]
    return {"method": MethodType, "weak": weakref.ref, "cell": CellType, "slice": slice}[how](*parts)


def encode(tracker: Tracker, snapshots: Iterable[Snapshot]) -> dict[str, Any]:
    """Return what `Decoder` needs to go through some snapshots, in values that `states` can send and store."""
    tracker.scan(is_thorough=True)
    encoder = Encoder(tracker)
    changes = [*map(encoder.encode, snapshots)]
    return {"rows": encoder.rows, "origins": encoder.origins, "changes": changes, "num_hooks": RemovableHandle.next_id}


def paths_in(encoded: dict[str, Any]) -> list[str]:
    """Return the paths of the baseline's parts that a result of `encode` changes."""
    patches = (Patch._make(patch) for changes in encoded["changes"] for patch in changes[0])
    rows = ((encoded["rows"][patch.target[0]], patch) for patch in patches)
    holders = ((row[1][0] if row[0] == "path" else "", patch) for row, patch in rows if row[0] in ("path", "module"))
    return [
        path for holder, patch in holders for path in [path_of_part(holder, x) for x in patch.attributes] or [holder]
    ]
