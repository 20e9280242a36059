"""All values that the script can reach, by path, with digests that are the same in processes that hold the same."""

import hashlib
import marshal
import weakref
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
import torch
from torch.optim import Optimizer

from elaswave.errors import ConfigError
from elaswave.script.variables import objects
from elaswave.script.variables.objects import ARRAYS, LONG_CONTAINER, Key, Reached, Roots
from elaswave.script.variables.undo import is_plain
from elaswave.state import rng_resharding, states
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.numerics.digests import digest
from elaswave.state.states import is_immutable

PARTS_MAX = 30_000
READ_MAX = 256 << 20  # of a larger tensor or array, a sample is read
SAMPLE = 1 << 14  # elements
ENTRIES_MAX = 1 << 20  # of a longer container, too
UNKNOWN = 0  # in place of a digest: the value isn't compared by this path
UNSENDABLE = sentinel("UNSENDABLE")
HOOK_OPTIONS = ("_hooks_with_kwargs", "_hooks_always_called")  # a module's tables, by numbers that each process counts


@dataclass(slots=True)
class Value:
    """What a path leads to, and how its holder has it; a root has no holder."""

    thing: Any
    holder: Reached | None
    name: str | Key
    digest: int = UNKNOWN


class Baseline(NamedTuple):
    """What the script held when its first loop began; it keeps nothing of that alive."""

    digests: Mapping[str, int]
    arrays: Mapping[int, weakref.ref[Any]]

    def has_array(self, array: Any) -> bool:
        return id(array) in self.arrays and self.arrays[id(array)]() is array


NO_BASELINE = Baseline({}, {})


class Values:
    """The values of one process at one moment.

    An object counts by the first path that leads to it. Its own digest tells its class, and the keys of a container;
    its parts have theirs. A long container of simple values is one value.

    Args:
        left_out: ids of the objects to skip.
        read_max: the size above which only a sample of a tensor or array is read.
        reads_optimizers: whether to read optimizers' states; without this, the digest of an optimizer never changes.
        reads_results: whether to read tensors that are part of a graph, too, such as the outputs of a model.
    """

    def __init__(
        self,
        roots: Roots,
        left_out: Collection[int] = (),
        baseline: Baseline = NO_BASELINE,
        read_max: int = READ_MAX,
        *,
        reads_optimizers: bool = True,
        reads_results: bool = False,
    ) -> None:
        """Walk all that the script's `roots` lead to, and compute a digest of each value, for comparisons by path.

        `baseline` is what the script held when its first loop began; see the class for the other arguments.
        """
        self.by_path: dict[str, Value] = {}
        self._roots = roots
        self.left_out = left_out
        self._baseline = baseline
        self._read_max = read_max
        self._reads_optimizers = reads_optimizers
        self._reads_results = reads_results
        self._whole: set[int] = set()  # ids of the objects that are one value
        is_early = baseline.digests.__contains__ if baseline.digests else lambda _: True
        for reached in objects.walk(roots, PARTS_MAX, left_out, self._is_entered, is_early):
            self._add(reached)
        self._leave_out_addresses()

    def with_imports_of(self, paths: Iterable[str]) -> Values:
        """Return these values, read anew if another process's `paths` lead through lazy imports that were due."""
        if not objects.resolve_lazy_imports(paths, self._roots):
            return self
        return Values(
            objects.with_script_modules(self._roots),
            self.left_out,
            self._baseline,
            self._read_max,
            reads_optimizers=self._reads_optimizers,
            reads_results=self._reads_results,
        )

    def _leave_out_addresses(self) -> None:
        """Exclude the dicts whose keys are `id()`s from comparison, as they mean nothing in another process.

        A framework may have such a dict of its metrics.
        """
        addresses = {id(value.thing) for value in self.by_path.values()}
        for value in self.by_path.values():
            if type(value.name) is Key and type(value.name.key) is int and value.name.key in addresses:
                assert value.holder is not None
                value.digest = UNKNOWN
                self.by_path[value.holder.path].digest = UNKNOWN

    def changed(self) -> dict[str, Value]:
        """Return the values that are new since the first loop began, or have another digest, by path."""
        before = self._baseline.digests
        return {path: value for path, value in self.by_path.items() if value.digest not in (UNKNOWN, before.get(path))}

    def was_at_baseline(self, path: str) -> bool:
        return path in self._baseline.digests

    def as_baseline(self) -> Baseline:
        """Return these values' digests, and weak references to the arrays, as the baseline for later changes."""
        things = [value.thing for value in self.by_path.values()]
        arrays = {id(thing): weakref.ref(thing) for thing in things if issubclass(type(thing), ARRAYS)}
        return Baseline({path: value.digest for path, value in self.by_path.items()}, arrays)

    def _is_entered(self, reached: Reached) -> bool:
        return id(reached.thing) not in self._whole

    def _add(self, reached: Reached) -> None:
        """Store the digest of an object that the walk has reached, and add its parts, unless it counts as one value."""
        value = self.by_path.setdefault(reached.path, Value(reached.thing, None, ""))
        leaf_digest = self._digest_of_leaf(reached)
        if leaf_digest is not None:
            self._whole.add(id(reached.thing))
            value.digest = leaf_digest
            return
        value.digest = short_digest(_shape_of(reached)) if value.holder else UNKNOWN
        for count, (path, name, part) in enumerate(reached.parts()):
            if count >= PARTS_MAX:
                break
            self.by_path[path] = Value(part, reached, name, short_digest(repr(part)) if is_immutable(part) else UNKNOWN)

    def _digest_of_leaf(self, reached: Reached) -> int | None:
        """Return the digest of an object that counts as one value, such as a tensor; None for other objects."""
        thing = reached.thing
        if reached.path.endswith(HOOK_OPTIONS):
            return UNKNOWN
        if issubclass(type(thing), ARRAYS):
            if self._reads_results and type(thing) is torch.Tensor:
                thing = thing.detach()
            return digest_of_array(thing, self._read_max) if is_plain(thing) else UNKNOWN
        if issubclass(type(thing), rng_resharding.GENERATOR_TYPES):
            return short_digest(rng_resharding.state_text(thing)) if has_state(thing) else UNKNOWN
        if issubclass(type(thing), Optimizer):  # whose state has tensors for keys
            if not self._reads_optimizers:
                return short_digest("")
            return _digest_of_optimizer(thing, self._read_max, self.left_out)
        if is_immutable(thing):
            return short_digest(repr(thing))
        if isinstance(reached.entries, list) and issubclass(type(thing), set | frozenset):
            return short_digest(repr(sorted(map(repr, filter(is_immutable, reached.entries)))))
        return _digest_of_entries(reached.entries) if len(reached.entries or ()) > LONG_CONTAINER else None


def short_digest(text: str | bytes) -> int:
    """Return a digest that fits into an int64, and is never `UNKNOWN`."""
    data = text.encode("utf-8", "surrogatepass") if isinstance(text, str) else text
    return int.from_bytes(hashlib.blake2b(data, digest_size=7).digest()) | 1


def has_state(generator: Any) -> bool:
    """Return whether a random number generator has a state that can be saved and restored."""
    try:
        rng_resharding.state_of(generator)
    except NotImplementedError:  # it draws from the operating system
        return False
    return True


def _shape_of(reached: Reached) -> str:
    """Return a text with an object's class, its number of entries and its keys.

    The keys of functions don't count: those of hooks are numbers that each process counts for itself.
    """
    entries = reached.entries.items() if isinstance(reached.entries, dict) else ()
    keys = [key if is_immutable(key) and not callable(value) else None for key, value in entries]
    return f"{type(reached.thing).__qualname__} {len(reached.entries or ())} {keys}"


def _digest_of_entries(entries: Any) -> int | None:
    """Return one digest for the entries of a long container, or None if it holds objects."""
    listed = [*entries.items()] if isinstance(entries, dict) else entries
    try:
        # Version 2 of the format has no back references, so the bytes don't depend on which objects are shared.
        return short_digest(marshal.dumps([len(listed), listed[:: 1 + len(listed) // ENTRIES_MAX]], 2))
    except ValueError, BufferError:
        return None


def digest_of_array(array: Any, read_max: int) -> int:
    """Return a digest of an array's shape, dtype and bytes; above `read_max` bytes, of evenly spaced elements only."""
    form = f"{tuple(array.shape)} {array.dtype}"
    count = array.numel() if isinstance(array, torch.Tensor) else array.size
    if array.nbytes > read_max and count > SAMPLE:
        indices = np.unravel_index(np.arange(0, count, count // SAMPLE), tuple(array.shape))
        array = array[tuple(map(torch.from_numpy, indices))] if isinstance(array, torch.Tensor) else array[indices]
    if isinstance(array, np.ndarray):
        data = np.ascontiguousarray(array).reshape(-1).view(np.uint8)
        array = torch.from_numpy(data if data.flags.writeable else data.copy())
    flat = bytes_of(array.detach().cpu())
    return short_digest(f"{form} {digest(((0, flat.numel()),), {'': flat})}")


def _digest_of_optimizer(optimizer: Optimizer, read_max: int, left_out: Collection[int]) -> int:
    """Return the digest of an optimizer's state, or `UNKNOWN` if that isn't compared.

    A wrapper that adds nothing to the state of a kept optimizer isn't, as new workers get that state anyway.
    """
    tensors = list[torch.Tensor]()
    try:
        state = optimizer.state_dict()
        if state.keys() == {"state", "param_groups"} and id(getattr(optimizer, "state", optimizer)) in left_out:
            return UNKNOWN
        skeleton = states.pack(state, tensors)
    except ConfigError, AttributeError:
        return UNKNOWN
    return _digest_of_packed(skeleton, tensors, read_max) if all(map(is_plain, tensors)) else UNKNOWN


def digest_of_state(state: Any) -> int:
    """Return the digest of a `state_dict()`. Tensors that aren't plain count only by their form."""
    tensors = list[torch.Tensor]()
    skeleton = states.pack(state, tensors)
    return _digest_of_packed(skeleton, [*filter(is_plain, tensors)], READ_MAX)


def _digest_of_packed(skeleton: Any, tensors: list[torch.Tensor], read_max: int) -> int:
    return short_digest(repr([skeleton, [digest_of_array(tensor, read_max) for tensor in tensors]]))


def digest_of(roots: Roots) -> str:
    """Return a quick digest that tells whether some objects have changed in this process.

    What random generators have drawn doesn't count.
    """
    values = Values(roots, read_max=0).by_path
    digests = [
        (path, value.digest)
        for path, value in values.items()
        if not issubclass(type(value.thing), rng_resharding.GENERATOR_TYPES)
    ]
    tensors = [value.thing for value in values.values() if type(value.thing) is torch.Tensor]
    return f"{short_digest(repr([digests, [tensor._version for tensor in tensors if not tensor.is_inference()]])):016x}"


# -- from one process to another -------------------------------------------------------------------------------------


def to_send(thing: Any, kept: Collection[int]) -> Any:
    """Return a serializable form of a script's value for another process, such as an optimizer's `state_dict()`.

    Returns `UNSENDABLE` if that would take pickle, or if the value contains an object whose id is in `kept`.
    """
    if issubclass(type(thing), rng_resharding.GENERATOR_TYPES):
        return rng_resharding.state_of(thing)
    if issubclass(type(thing), Optimizer):
        thing = thing.state_dict()
    data = _data_of(thing, kept)
    return data if data is not UNSENDABLE and states.is_storable(data) else UNSENDABLE


def _data_of(thing: Any, kept: Collection[int], depth: int = 16) -> Any:
    """Return a copy of a value for sending, or `UNSENDABLE`.

    The value must hold nothing but numbers, texts and plain tensors, and not itself. Only its containers are copied: a
    thread of the script may put something else into them before they are sent.
    """
    if is_immutable(thing):  # even if it is kept: the script shares objects such as None with the job
        return thing
    if id(thing) in kept:
        return UNSENDABLE
    if issubclass(type(thing), ARRAYS):
        return thing if is_plain(thing.detach() if isinstance(thing, torch.Tensor) else thing) else UNSENDABLE
    entries = objects.entries_of(thing)
    if entries is None or depth == 0 or (isinstance(entries, dict) and not all(map(is_immutable, entries))):
        return UNSENDABLE
    if not set(map(type, entries.values() if isinstance(entries, dict) else entries)) <= objects.SIMPLE_TYPES:
        for key, part in entries.items() if isinstance(entries, dict) else enumerate(entries):
            if (data := _data_of(part, kept, depth - 1)) is UNSENDABLE:
                return UNSENDABLE
            entries[key] = data
    return objects.with_entries(thing, entries)


def assign(value: Value, sent: Any, baseline: Baseline) -> None:
    """Set the script's `value` to what another process has `sent`; objects stay the same ones where they can.

    Only an array that is in the `baseline` is overwritten in its memory, as a newer one may be a view of other data.
    """
    thing = value.thing
    kind = type(value.thing)
    if issubclass(kind, rng_resharding.GENERATOR_TYPES):
        rng_resharding.set_state(thing, sent)
    elif issubclass(kind, Optimizer):
        thing.load_state_dict(sent)
    elif issubclass(kind, torch.Tensor) and thing.is_inference() and not torch.is_inference_mode_enabled():
        with torch.inference_mode():  # outside of it, such a tensor can't be written, and other data makes it unusable
            assign(value, sent.clone() if isinstance(sent, torch.Tensor) else sent, baseline)
    elif issubclass(kind, ARRAYS) and _fits(thing, sent) and baseline.has_array(thing):
        (thing.data if isinstance(thing, torch.Tensor) else thing)[...] = sent
    elif issubclass(kind, torch.Tensor) and isinstance(sent, torch.Tensor) and thing.dtype == sent.dtype:
        thing.data = sent.to(thing.device)  # a newer tensor may be a view, as a batch is of its data set
    elif any(issubclass(kind, base) and isinstance(sent, base) for base in (dict, list, deque, set)):
        objects.set_entries(thing, sent)
    else:
        assert value.holder is not None
        objects.set_part(value.holder.thing, value.name, sent)


def _fits(array: Any, sent: Any) -> bool:
    is_same_kind = isinstance(sent, torch.Tensor if isinstance(array, torch.Tensor) else np.ndarray)
    return is_same_kind and array.shape == sent.shape and array.dtype == sent.dtype
