"""Finds objects to which no known variable leads, without disturbing other threads."""

import gc
from collections.abc import Iterable, Iterator
from itertools import chain, compress
from typing import Any

_identity = object.__hash__  # `id` would run audit hooks, and `hash` the code of a metaclass


def live_instances(*kinds: type, generation: int | None = None) -> list[Any]:
    """Return the instances of `kinds` and their subclasses that the garbage collector tracks.

    Objects that `gc.freeze()` has hidden are not found.

    The list of all objects has tuples that other threads are still filling. Such a thread gets a SystemError if it goes
    on while the list refers to its tuple. So the last line makes, filters and clears the list without running any
    Python code, in which threads could switch.
    """
    wanted = {*map(_identity, with_subclasses(kinds))}
    objects = list[Any]()
    # Three lazy iterators, all in C: the first fills `objects`, the second yields the matches, the third clears it.
    listing = filter(None, map(objects.extend, map(gc.get_objects, [generation])))  # noqa: TID251
    selecting = compress(objects, map(wanted.__contains__, map(_identity, map(type, objects))))
    clearing = iter(objects.clear, None)
    return [*chain(listing, selecting, clearing)]


def with_subclasses(kinds: Iterable[type]) -> Iterator[type]:
    for kind in kinds:
        yield kind
        yield from with_subclasses(type.__subclasses__(kind))
