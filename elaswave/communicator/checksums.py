"""Checks that a process group delivers what its members have given it, on samples of the training's own operations.

Each member adds checksums of its inputs to a balance, and subtracts those of its results. The balances of all members
are summed over the built-in transport, and cancel if every result is right. Checksums of reductions are linear, so that
sum is the same reduction by another route.

Samples are copied in the operation's stream, and the host doesn't wait for them, which might hide a race.

Every reduction, all-gather and send is sampled before and after it, by about 4,096 values of each tensor. Integers and
moved bytes must be equal; the float sums of `fast` numerics must agree within rounding. The samples find a route that
is broken. They miss rare damage between the sampled values, a fault that begins later, and a kind of operation that
only later steps use.
"""

import hashlib
import math
from collections import Counter, deque
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import final

import numpy as np
import torch

from elaswave.base.device_copies import begin_to_fetch, record_event
from elaswave.communicator.spans import Messages

SAMPLE_ELEMENTS = 4096  # of a tensor in an operation
PART_ELEMENTS_MIN = 16  # of each member's part, however many members there are
MODULUS = 1 << 64
DEVIATIONS = 8  # by Hoeffding's inequality, rounding exceeds so many with a probability below 1e-13


@dataclass(slots=True)
class Balance:
    """Checksums of a member's inputs minus those of its results, by kind of operation."""

    gathers: int = 0
    messages: int = 0
    sums: int = 0
    float_sums: float = 0.0
    variance: float = 0.0  # a bound for that of the rounding in `float_sums`; infinite if they may overflow


def wrong_operations(balances: Sequence[Balance]) -> list[str]:
    """Return the kinds of operations whose results are wrong, given the balances of all members.

    A balance has the checksums of a member's inputs minus those of its results, so all balances must add up to zero:
    exactly for integers, and within rounding for floats.
    """
    tolerance = DEVIATIONS * math.sqrt(sum(balance.variance for balance in balances))
    do_floats_agree = tolerance == math.inf or abs(sum(balance.float_sums for balance in balances)) <= tolerance
    is_wrong_by_kind = {
        "all-gathers": sum(balance.gathers for balance in balances) % MODULUS,
        "sends": sum(balance.messages for balance in balances) % MODULUS,
        "reductions": sum(balance.sums for balance in balances) % MODULUS or not do_floats_agree,
    }
    return [kind for kind, is_wrong in is_wrong_by_kind.items() if is_wrong]


def _sample(tensor: torch.Tensor, num_parts: int, length_max: int) -> torch.Tensor:
    """Split a tensor into `num_parts` rows, and copy at most `length_max` evenly spaced columns, with the last one."""
    parts = tensor.detach().view(num_parts, -1)
    stride = math.ceil(parts.shape[1] / length_max) | 1  # odd, to hit all byte positions of wider numbers
    return parts[:, (parts.shape[1] - 1) % stride :: stride].clone(memory_format=torch.contiguous_format)


def _hash(label: object, values: np.ndarray) -> int:
    return int.from_bytes(hashlib.blake2b(repr(label).encode() + values.tobytes(), digest_size=8).digest())


def _random_words(label: object, count: int) -> np.ndarray:
    """Return pseudo-random 64-bit words that depend only on the label."""
    return np.frombuffer(hashlib.shake_128(repr(label).encode()).digest(8 * count), np.uint64)


@final
class Checksums:
    """One member's checksums in one process group. Each of its contexts encloses the launch of an operation."""

    def __init__(self, rank: int, members: Sequence[str]) -> None:
        """Set up one rank's checksums, which detect data that a process group corrupts in transit."""
        self._rank = rank
        self._members = members
        self._size = len(members)
        self._part_length = max(PART_ELEMENTS_MIN, SAMPLE_ELEMENTS // self._size)
        self._num_collectives = 0
        self._num_messages = Counter[tuple[int, int, int]]()  # by sign, sender and receiver
        self._in_flight = deque[tuple[torch.Event | None, Callable[[], None]]]()
        self._balance = Balance()

    @contextmanager
    def gathering(self, whole: torch.Tensor, part: torch.Tensor) -> Generator[None]:
        """Checksum samples of the all-gather of `part` into `whole` that this block launches.

        The input counts once for each receiver, and the results are subtracted, so the members' checksums cancel.
        """
        own_label, labels = self._next_labels()
        self._fetch(_sample(part, 1, self._part_length), partial(self._add_gathered, self._size, [own_label]))
        yield
        self._fetch(_sample(whole, self._size, self._part_length), partial(self._add_gathered, -1, labels))

    @contextmanager
    def reducing(self, part: torch.Tensor, whole: torch.Tensor) -> Generator[None]:
        """Checksum samples of the reduce-scatter of `whole` into `part` that this block launches.

        Inputs are added (+1) and results subtracted (-1), so the members' checksums cancel.
        """
        own_label, labels = self._next_labels()
        add, wide = (self._add_floats, torch.float64) if part.is_floating_point() else (self._add_integers, torch.int64)
        self._fetch(_sample(whole, self._size, self._part_length).to(wide), partial(add, 1, labels, part.dtype))
        yield
        self._fetch(_sample(part, 1, self._part_length).to(wide), partial(add, -1, [own_label], part.dtype))

    @contextmanager
    def shifting(self, sends: Messages, receives: Messages) -> Generator[None]:
        """Checksum samples of this block's sends (+1) and receives (-1), which must cancel over all members."""
        for receiver, tensor in sends:
            self._sample_message(1, self._rank, receiver, tensor)
        yield
        for sender, tensor in receives:
            self._sample_message(-1, sender, self._rank, tensor)

    def take_balance(self, wait: Callable[[torch.Event], object]) -> Balance:
        """Return the checksums of all inputs minus those of all results since the last call, and reset them.

        `wait` waits for an event of the device, as samples may still be on their way to the host.
        """
        while self._in_flight:
            arrived, add = self._in_flight.popleft()
            if arrived is not None:
                wait(arrived)
            add()
        balance = self._balance
        self._balance = Balance()
        return balance

    def _next_labels(self) -> tuple[object, list[object]]:
        """Return labels for this member's part and for all parts of the next collective, which tie values to places."""
        self._num_collectives += 1
        labels: list[object] = [(self._num_collectives, member) for member in self._members]
        return labels[self._rank], labels

    def _sample_message(self, sign: int, sender: int, receiver: int, tensor: torch.Tensor) -> None:
        """Add a sent (`sign` 1) or received (-1) tensor to the checksum; by bytes, as its dtypes may differ."""
        if tensor.numel():
            self._num_messages[sign, sender, receiver] += 1
            label = self._num_messages[sign, sender, receiver], self._members[sender], self._members[receiver]
            as_bytes = tensor.detach().as_strided((tensor.numel(),), (1,)).view(torch.uint8)
            self._fetch(_sample(as_bytes, 1, SAMPLE_ELEMENTS), partial(self._add_message, sign, label))

    def _fetch(self, sample: torch.Tensor, add: Callable[[np.ndarray], None]) -> None:
        """Start to copy a sample to the host, and checksum the queued samples that have arrived.

        The queue has pairs of a copy's event and a call of `add`, which gets the sample's rows as bytes.
        """
        rows = begin_to_fetch(sample.view(-1).view(torch.uint8)).numpy().reshape(len(sample), -1)
        self._in_flight.append((None if sample.is_cpu else record_event(sample.device), partial(add, rows)))
        while self._in_flight and ((arrived := self._in_flight[0][0]) is None or arrived.query()):
            self._in_flight.popleft()[1]()

    def _add_gathered(self, factor: int, labels: Sequence[object], rows: np.ndarray) -> None:
        self._balance.gathers += factor * sum(map(_hash, labels, rows, strict=True))

    def _add_message(self, sign: int, label: object, rows: np.ndarray) -> None:
        self._balance.messages += sign * _hash(label, rows)

    def _add_integers(self, sign: int, labels: Sequence[object], dtype: torch.dtype, rows: np.ndarray) -> None:
        """Add (`sign` 1) or subtract (-1) a linear checksum of sampled integers: their sum with random odd weights.

        That of a narrow dtype is shifted to the high bits, so that it overflows just as sums of that dtype do.
        """
        for label, row in zip(labels, rows.view(np.uint64), strict=True):
            checksum = int((row * (_random_words(label, len(row)) | np.uint64(1))).sum())
            self._balance.sums += sign * (checksum << 64 - 8 * dtype.itemsize)

    def _add_floats(self, sign: int, labels: Sequence[object], dtype: torch.dtype, rows: np.ndarray) -> None:
        """Add (`sign` 1, for inputs) or subtract (-1) a linear checksum of sampled floats: their sum with random signs.

        Inputs also raise the bound on the rounding error, which depends on the order in which NCCL sums.
        """
        limits = torch.finfo(dtype if dtype.itemsize < torch.float32.itemsize else torch.float32)
        values = rows.view(np.float64)
        with np.errstate(all="ignore"):
            for label, row in zip(labels, values, strict=True):
                is_negated = _random_words(label, len(row)) & np.uint64(1)
                self._balance.float_sums += sign * float(np.where(is_negated, -row, row).sum())
            if sign > 0:
                errors = np.abs(values) * limits.eps / 2 + limits.tiny
                is_in_range = np.abs(values).max() < limits.max / self._size
                self._balance.variance += self._size**3 * float(np.square(errors).sum()) if is_in_range else math.inf
