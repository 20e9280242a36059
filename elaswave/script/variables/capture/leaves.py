"""Nodes for the objects that are one value: tensors, arrays, generators, sets, and what can't be copied."""

import array
import ctypes
import json
import random
import weakref
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from torch import nn

from elaswave.script.variables.capture.nodes import BASELINE, Node, Scan, name_of_class
from elaswave.script.variables.capture.records import (
    CONTENTS,
    UNKNOWN,
    VALUE_BYTES_MAX,
    Change,
    Staged,
    address_of_data,
    data_of,
    texts_of,
)
from elaswave.script.variables.library_objects import Outline
from elaswave.script.variables.objects import container_length
from elaswave.script.variables.undo import is_plain
from elaswave.state import rng_resharding
from elaswave.state.states import is_immutable

READ_EVERY = 8  # scans between two reads of a large array's sample, or of one of many arrays in a container
FAR_BYTES_MAX = 1 << 10  # of a larger sample of a data set, only some elements are noted
SAMPLED_PER_AXIS = {1: 64, 2: 8, 3: 4}  # by the number of axes
BYTES_PER_WORK = 256
MEMBERS_MAX = 8_192  # of a set that changes: new members are found only by looking at all
MEMBERS_PER_SCAN = 1_024


class Array(Node):
    """The node for a tensor or a numpy array.

    A tensor's version tells of most changes. Those through `.data`, and those of numpy, show only in the bytes.

    Attributes:
        content: the bytes that the array is known to have; of a large one, those of some elements.
        probe: the oldest read from a device whose result the node hasn't seen.
        memory: the address of `content`, if that is all of a tensor on the host, byte for byte.
        hides_changes: the array has changed without a new version, so each scan reads it.
    """

    __slots__ = (
        *("content", "head", "hides_changes", "is_reported", "is_sampled", "memory", "probe", "reference", "version"),
    )

    @property
    def is_compared_in_part(self) -> bool:
        """Whether a limited scan may miss a change of an array without a version; else see `may_hide_changes`."""
        return self.version is None and self._is_rarely_read

    @property
    def may_hide_changes(self) -> bool:
        """Whether a change through `.data` may be found late, or never."""
        may_be_in_quiet_branch = self.parent.parent is not None
        return not self.is_given_up and (self._is_rarely_read or may_be_in_quiet_branch)

    @property
    def _is_rarely_read(self) -> bool:
        """Whether scans read the array's bytes only now and then: it is large, or one of many in a container."""
        return self.is_sampled or (self.parent.base is not None and len(self.parent.children) > READ_EVERY)

    def watches(self, thing: Any) -> bool:
        return self.reference() is thing

    def begin(self, thing: Any, scan: Scan) -> None:
        """Start to watch an array: only note its bytes if it was there at the first scan, and otherwise report it."""
        self.reference = weakref.ref(thing)
        self.version = version_of(thing)
        self.hides_changes = False
        self.is_reported = False
        self.is_sampled = thing.nbytes > (FAR_BYTES_MAX if self.is_far else VALUE_BYTES_MAX)
        self.probe: Staged | None = None
        self.content: bytes | Staged | None = None
        self.head = ""
        self.memory = 0
        if self.born == BASELINE:
            self._compare(thing, scan)
        else:
            self._report(thing, scan)

    def check(self, thing: Any, scan: Scan) -> None:
        """Report the array if it has changed, judged by a tensor's version counter or, when due, by its bytes."""
        if self.is_given_up:
            return
        if (version := version_of(thing)) != self.version:
            self.version = version
            is_known = type(self.content) is bytes and not self.is_sampled and _is_on_host(thing)
            if (
                not is_known or self._compare(thing, scan) or _head_of_array(thing) != self.head
            ):  # all views of a tensor have one version
                self.is_lasting = True
                self._report(thing, scan)
        elif self.hides_changes and not _is_on_host(thing):
            self._report(thing, scan)
        elif self._is_due(scan) and self._compare(thing, scan):
            self.is_lasting = self.hides_changes = self.parent.hides_changes = True
            self._report(thing, scan)

    def refuse(self, scan: Scan) -> None:
        """Leave the array out of a capture that has no room for it, and cancel its copy from the device."""
        if isinstance(self.content, Staged):
            self.content.is_wanted = False
        super().refuse(scan)

    def give_up(self, scan: Scan) -> None:
        self.content = None
        super().give_up(scan)

    def _is_due(self, scan: Scan) -> bool:
        """Return whether this scan compares the tensor's bytes, to find writes that its version counter misses."""
        if self.is_sampled and not self.has_outlasted_step(scan) and self.path not in scan.unique:
            return False
        if self.parent.hides_changes or self.is_far or scan.is_in_turn or not scan.is_limited:
            return True
        return not self._is_rarely_read or (scan.number + hash(self.step)) % READ_EVERY == 0

    def _compare(self, thing: Any, scan: Scan) -> bool:
        """Return whether a watched tensor or array has other bytes than at the last read; the first call notes them.

        A tensor on a GPU is only queued for a later copy to the host, so its change shows in a later call.
        """
        content = self.content
        if type(content) is bytes and not self.is_sampled:
            if (
                self.memory
                and thing.data_ptr() == self.memory
                and thing.nbytes == len(content)
                and thing.is_contiguous()
            ):
                return ctypes.string_at(self.memory, len(content)) != content
            if _has_data_on_host(thing):
                return _data_of(thing) != content
        if not is_readable(thing):
            return False
        if self.probe is not None and self.probe.is_different:
            return True
        head = _head_of_array(thing)
        if self.content is not None and head != self.head:
            return True
        part = _sample_of(thing) if self.is_sampled else thing
        if self.content is None:
            self.head = head
            self._read(part, scan)
            return False
        if isinstance(self.content, bytes):
            return _data_of(part) != self.content
        probe = Staged(part.nbytes, self.content, is_optional=not self.is_reported)
        if self.probe is None or self.probe.data is not None:
            self.probe = probe
        scan.on_device.append((part, probe))
        if not self.is_sampled and not self.refusals:
            scan.changes[self.path] = Change(self.address, True, head, data=probe)
            scan.nodes[self.path] = self
        return False

    def _report(self, thing: Any, scan: Scan) -> None:
        """Add the array with its bytes to the scan's changes, so that another process can restore it.

        It is left out if it is too large or can't be read, unless it goes to a file. A large one that lasts beyond a
        step isn't watched any more, except by a selective watch, which must first learn who changes it.
        """
        self.probe = None
        self.content = None
        self.is_reported = True
        is_unique = self.path in scan.unique and is_readable(thing)
        self.is_sampled = is_unique or thing.nbytes > VALUE_BYTES_MAX
        if self.is_sampled and (is_unique or self.hides_changes) and _is_on_host(thing):
            self._compare(thing, scan)  # notes the sample, so that the very next change shows
        if is_unique:
            self.report_as_file(scan)
        elif not self.is_sampled and is_readable(thing):
            scan.work.amount += thing.nbytes // BYTES_PER_WORK
            self.head = _head_of_array(thing)
            self.report(scan, Change(self.address, self.is_lasting, self.head, data=self._read(thing, scan)))
        elif self.is_sampled and self.is_lasting and self.has_outlasted_step(scan) and not scan.splits_dicts:
            self.give_up(scan)
        else:
            self.leave_out(scan)

    def report_as_file(self, scan: Scan, name: str = "") -> None:
        if self.is_given_up:
            self.is_given_up = False
            self.parent.wake()
        super().report_as_file(scan, name)

    def head_in_file(self) -> str:
        return "[]" if (array := self.reference()) is None else _head_of_array(array)

    def _read(self, part: Any, scan: Scan) -> bytes | Staged:
        """Remember and return an array's bytes; for a GPU tensor, a `Staged` placeholder that a later copy fills."""
        self.memory = 0
        if type(part) is np.ndarray:
            self.content = part.tobytes()
        elif not part.is_cpu:
            self.content = Staged(part.nbytes)
            scan.on_device.append((part, self.content))
        else:
            self.memory = address_of_data(part)
            self.content = ctypes.string_at(self.memory, part.nbytes) if self.memory else data_of(part)
        return self.content


def is_readable(array: Any) -> bool:
    """Return whether a tensor's or array's bytes can be copied: it is dense and has all its numbers here."""
    try:
        return is_plain(array.detach() if isinstance(array, torch.Tensor) and array.grad_fn is not None else array)
    except RuntimeError:  # such as a tensor within `vmap`
        return False


def version_of(array: Any) -> int | None:
    return array._version if isinstance(array, torch.Tensor) and not array.is_inference() else None


def _is_on_host(array: Any) -> bool:
    return type(array) is np.ndarray or array.is_cpu


def _has_data_on_host(array: Any) -> bool:
    """Return whether an array that was readable still has memory on the host; libraries free gathered weights."""
    return type(array) is np.ndarray or (array.is_cpu and array.untyped_storage().nbytes() > 0)


def _sample_of(array: Any) -> Any:
    """Return a few evenly spaced elements along each axis, by which a large array is checked for changes."""
    count = SAMPLED_PER_AXIS.get(array.ndim, 2)
    array = array.detach() if isinstance(array, torch.Tensor) else array
    return array[tuple(slice(None, None, 1 + size // count) for size in array.shape)]


def _head_of_array(array: Any) -> str:
    """Return the JSON that describes an array in its record: all that a restore needs besides the bytes."""
    if type(array) is np.ndarray:
        return _head_of_numpy(array.dtype, array.shape, array.flags.fnc)
    is_trained = array.requires_grad and array.is_leaf
    return _head_of_tensor(array.dtype, array.shape, not array.is_cpu, type(array) is nn.Parameter, is_trained)


@lru_cache(maxsize=256)
def _head_of_numpy(dtype: np.dtype, *form: Any) -> str:
    return json.dumps(["array", np.lib.format.dtype_to_descr(dtype), *form])


@lru_cache(maxsize=256)
def _head_of_tensor(dtype: torch.dtype, *form: Any) -> str:
    return json.dumps(["tensor", str(dtype).removeprefix("torch."), *form])


def _data_of(array: Any) -> bytes:
    return array.tobytes() if type(array) is np.ndarray else data_of(array)


class Generator(Node):
    """The node for a random generator, which it compares by its state."""

    __slots__ = ("state",)

    def begin(self, thing: Any, scan: Scan) -> None:
        """Start to watch a random generator, and report its state unless it was there at the first scan."""
        self.state = _comparable_state(thing) if self.born == BASELINE else None
        self.check(thing, scan)

    def check(self, thing: Any, scan: Scan) -> None:
        """Report the random generator's state if it has changed, so that another process can go on from there."""
        if (state := _comparable_state(thing)) == self.state:
            return
        self.state = state
        if isinstance(thing, random.Random):  # in general form, its 625 numbers would take longer than all else
            version, numbers, gaussian = state
            details, data = [version, gaussian], array.array("I", numbers).tobytes()
        elif isinstance(thing, torch.Generator):
            details, data = thing.device.type != "cpu", state
        else:
            details, data = rng_resharding.state_of(thing), b""
        head = json.dumps(["generator", *name_of_class(self.kind), details], default=lambda part: part.tolist())
        self.report(scan, Change(self.address, True, head, data=data))


def _comparable_state(generator: Any) -> Any:
    if isinstance(generator, torch.Generator):
        return data_of(generator.get_state())
    return generator.getstate() if isinstance(generator, random.Random) else rng_resharding.state_text(generator)


class Uncopied(Node):
    """The node for a library's object that isn't plain, and so isn't copied.

    A change gives it a record that can't be restored, so that a restore names the object.

    The object's own path has no record, so a new worker still gets what is the same in it on all others.
    """

    __slots__ = ("outline",)

    @property
    def is_compared_in_part(self) -> bool:
        return self.outline is not None

    def begin(self, thing: Any, scan: Scan) -> None:
        """Start to watch an object that can't be copied; one that was made after the first scan counts as changed."""
        self.outline = Outline(thing) if self.born == BASELINE else None
        if self.outline is None:
            self._report(scan)

    def check(self, thing: Any, scan: Scan) -> None:
        """Report once that the object's attributes have changed since the first scan."""
        if self.outline is not None and self.outline.differs_from(thing):
            self.outline = None
            self._report(scan)

    def drop(self, scan: Scan) -> None:
        scan.set(f"{self.path}.{CONTENTS}", None)
        super().drop(scan)

    def _report(self, scan: Scan) -> None:
        """Add a change without a value to the scan, which says that this object has changed but can't be copied.

        A process that takes over the rank's variables can then warn that it lacks the object's contents.
        """
        scan.set(f"{self.path}.{CONTENTS}", Change(f'{self.address},"{CONTENTS}"', False, f'["value",{UNKNOWN}]'))


class Members(Node):
    """The node for a set. Its record has the members in the order in which they were found, which means nothing."""

    __slots__ = ("is_recorded", "members")

    @property
    def is_compared_in_part(self) -> bool:
        return len(self.members) >= MEMBERS_PER_SCAN

    def begin(self, thing: Any, scan: Scan) -> None:
        """Start to watch a set: note its members if it was there at the first scan, and otherwise report them.

        A set of the first scan that holds mutable objects isn't watched.
        """
        self.is_recorded = False
        self.members: set[Any] = set()
        if self.born != BASELINE:
            self._report(thing, scan)
        elif all(map(is_immutable, members := set(thing))):
            self.members = members
        else:
            self.is_given_up = True  # not reported, as another process could not identify the members

    def check(self, thing: Any, scan: Scan) -> None:
        """Report the set if its members have changed; those of a large set of equal length are compared less often."""
        if self.is_given_up:
            return
        is_due = scan.number % (1 + len(self.members) // MEMBERS_PER_SCAN) == 0 or not scan.is_limited
        if container_length(thing) != len(self.members) or (is_due and not self.members.issuperset(thing)):
            self.is_lasting = True
            self._report(thing, scan)

    def forget(self) -> None:
        self.is_recorded = False

    def _report(self, thing: Any, scan: Scan) -> None:
        """Report the set's new members, or all of them if one was removed.

        A set that is too large or holds objects isn't copied.
        """
        if container_length(thing) > MEMBERS_MAX:
            self.members = set()
            self.is_lasting |= self.has_outlasted_step(scan)
            (self.give_up if self.is_lasting else self.leave_out)(scan)
            return
        members = set(thing)
        reported = self.members if self.is_recorded and self.members <= members else set()
        added = [*members - reported]
        if not all(map(is_immutable, added)) or any(map(scan.is_id, added)):
            self.is_given_up = True
            scan.set(self.path, None)
            return
        scan.work.amount += len(added)
        self.members = members
        self.is_recorded = True
        head = json.dumps(["set", *name_of_class(self.kind), None])
        entries = dict(enumerate(texts_of(added), len(reported)))
        self.report(scan, Change(self.address, self.is_lasting, head, len(members), entries))
