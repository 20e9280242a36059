"""Finds the variables that differ between the ranks only for a part of a step, such as a loss before its all-reduce.

They are equal at the safe points, so a single survivor would take them for shared, and give its own to a replacement.
Each rank therefore notes digests after the backward pass, at the 1st, 2nd, 4th and so on time of each place.
"""

import json
from collections import Counter
from collections.abc import Iterable

from elaswave.errors import ProtocolError
from elaswave.script.variables.capture.records import RankValues


class VariableSamples:
    """The digests of the script's variables that this rank has taken since the last safe point."""

    def __init__(self) -> None:
        self._visits = Counter[str]()  # by place
        self._digests = dict[str, dict[str, int]]()  # since the last safe point: by visit, and then by path

    def visit(self, place: str) -> bool:
        """Count a visit of a place, and return whether a sample is due: at the 1st, 2nd, 4th, 8th and so on."""
        self._visits[place] += 1
        return self._visits[place].bit_count() == 1

    def add(self, place: str, values: RankValues, paths: Iterable[str]) -> None:
        """Store digests of the variables at `paths` for this visit of a place, to be compared with a neighbour's."""
        digests = {path: values.records[path].digest() for path in paths if path in values.records}
        self._digests[f"{place} {self._visits[place]}"] = digests

    def encode(self) -> bytes:
        return json.dumps(self._digests).encode() if self._digests else b""

    def differing(self, of_neighbour: bytes) -> set[str]:
        """Return the paths whose digests differ on a neighbour, given what `encode` has returned there."""
        try:
            return {
                path
                for visit, digests in json.loads(of_neighbour).items()
                for path, digest in self._digests.get(visit, {}).items()
                if digests.get(path, digest) != digest
            }
        except ValueError, AttributeError, RecursionError:
            raise ProtocolError("a member sent digests of variables that can't be read") from None

    def clear(self) -> None:
        self._digests = {}
