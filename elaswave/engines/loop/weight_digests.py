"""The digest of all weights after a step, without reading all of a large frozen model each time.

A frozen weight is cut into slices, whose digests are remembered. After a step one slice of each is read again, in turn.
Nothing but reading shows a write through `.data`, or a bit that has flipped. So what changes a weight all over, as an
average does, shows in that very step, and so does every write that torch counts. Other changes of a few elements show
within `NUM_SLICES` steps, with a warning. Then all is read again, and such a weight no longer counts as frozen.
"""

from collections import Counter
from collections.abc import Collection, Hashable, Mapping
from functools import lru_cache
from operator import attrgetter
from typing import Any

import torch

from elaswave.base.device_copies import Read
from elaswave.base.log import worker_log
from elaswave.state.numerics.digests import (
    Digests,
    Piece,
    ShapeAndDtype,
    combine,
    have_own_memory,
    shape_and_dtype_of,
    whole_piece,
)

NUM_SLICES = 16
ELEMENTS_MIN = 1 << 18  # of a weight that is cut
FROZEN_SHARE_MIN = 0.8  # of all bytes; the host waits for the slices, which costs more than it saves with fewer
CHANGED_UNSEEN = (
    "some elements of the frozen weight {name} have changed in one of the steps {first} to {last}, by a write through "
    "`.data` or by faulty memory. The workers have not compared them in these steps, and do so in each one from now on"
)

Weights = Mapping[str, torch.Tensor]
SliceDigests = dict[Any, int]  # by name of the weight and number of the slice


@lru_cache(maxsize=2 * NUM_SLICES)
def _shards_of(
    names: tuple[str, ...], shapes_and_dtypes: tuple[ShapeAndDtype, ...], numbers: range
) -> tuple[Piece, ...]:
    """Describe the slices with these `numbers` of each named weight, as pieces that are digested separately."""
    pieces = list[Piece]()
    for number in numbers:
        for name, shape_and_dtype in zip(names, shapes_and_dtypes, strict=True):
            whole = whole_piece(name, shape_and_dtype, as_float32=True)
            start, stop = (whole.size * bound // NUM_SLICES for bound in (number, number + 1))
            pieces.append(whole._replace(key=(name, number), position=start, first=start, size=stop - start))
    return tuple(pieces)


def _versions_of(weights: Weights) -> dict[str, Hashable]:
    """Return each weight's address, version counter, shape and dtype, which reveal all changes that torch tracks."""
    details = map(attrgetter("_version", "shape", "dtype"), weights.values())
    return dict(zip(weights, zip(map(torch.Tensor.data_ptr, weights.values()), details, strict=True), strict=True))


class WeightDigests:
    """Computes the digest of all weights after each step, for one set of workers.

    All workers read the same slices, so they see a change in the same step.
    """

    def __init__(self, read: Read) -> None:
        """Begin without cached checksums of frozen weights; `read` copies results from a device to the host."""
        self._read = read
        self._slices: SliceDigests = {}
        self._versions = dict[str, Hashable]()  # each frozen weight's address and version at the last full read
        self._untracked_changes = set[str]()  # names of frozen weights that have changed unnoticed by torch
        self._are_versions_stable = False  # no version has changed between the last two full reads
        self._last_full_read_step = 0  # the step of the last full read

    def start(self, weights: Weights, step: int, *, reads_all: bool) -> Digests:
        """Start to digest the weights after a step, so that workers can compare them; return the `Digests`.

        Their `total` is that of `KeptObjects.digest`. Of large frozen weights only one slice is read, unless
        `reads_all` is set or they may have changed.
        """
        frozen = self._frozen_among(weights)
        versions = _versions_of(frozen)
        if (
            reads_all
            or versions != self._versions
            or not (self._are_versions_stable and self._has_same_slice(frozen, step))
        ):
            self._read_all(frozen, versions, step)
        digests = Digests(self._read)
        if frozen:
            digests.note("", combine(self._slices.values()))
        digests.add_whole({name: weight for name, weight in weights.items() if name not in frozen}, as_float32=True)
        return digests

    def _frozen_among(self, weights: Weights) -> Weights:
        """Return the large frozen weights that are read in slices; none if they are too small a share of all bytes."""
        frozen = {
            name: weight
            for name, weight in weights.items()
            if not weight.requires_grad and name not in self._untracked_changes and weight.numel() >= ELEMENTS_MIN
        }
        if not frozen or not have_own_memory(frozen.values()) or any(map(torch.Tensor.is_inference, frozen.values())):
            return {}
        return frozen if _bytes_of(frozen.values()) >= FROZEN_SHARE_MIN * _bytes_of(weights.values()) else {}

    def _digests_of(self, frozen: Weights, numbers: range) -> SliceDigests:
        """Read the slices with these `numbers` of all frozen weights, and return their digests by (name, number)."""
        digests = Digests()  # no exchange is under way, and a commit must not be interrupted
        pieces = _shards_of(tuple(frozen), tuple(map(shape_and_dtype_of, frozen.values())), numbers)
        digests.add_pieces(pieces, [*frozen.values()] * len(numbers))
        return digests.results()

    def _has_same_slice(self, frozen: Weights, step: int) -> bool:
        """Return whether this step's slice of every frozen weight still has its remembered digest."""
        number = step % NUM_SLICES
        return not frozen or self._digests_of(frozen, range(number, number + 1)).items() <= self._slices.items()

    def _read_all(self, frozen: Weights, versions: dict[str, Hashable], step: int) -> None:
        """Read the frozen weights completely, and remember the digests of their slices for the following steps.

        A weight no longer counts as frozen if its bytes have changed while its address and version counter are the
        same. A warning tells if the change may have gone unnoticed in earlier steps.
        """
        slices = self._digests_of(frozen, range(NUM_SLICES)) if frozen else {}
        same_version = {name for name, version in versions.items() if self._versions.get(name) == version}
        changed = Counter(key[0] for key in slices if key[0] in same_version and slices[key] != self._slices[key])
        earliest_step = max(self._last_full_read_step + 1, step - NUM_SLICES + 1)
        for name, num_slices in changed.items():
            if num_slices < NUM_SLICES and earliest_step < step:
                worker_log.warning(CHANGED_UNSEEN.format(name=name.partition(".")[2], first=earliest_step, last=step))
        self._untracked_changes |= changed.keys()
        self._are_versions_stable = len(same_version) == len(frozen)
        self._slices = slices
        self._versions = versions
        self._last_full_read_step = step


def _bytes_of(tensors: Collection[torch.Tensor]) -> int:
    return sum(map(attrgetter("nbytes"), tensors))
