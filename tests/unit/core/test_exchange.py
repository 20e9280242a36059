"""Members hear every other's value, whatever its size; most of them in one round."""

import pytest
import torch

from elaswave.core.carrier import gather_json
from elaswave.errors import ProtocolError
from elaswave.links import collectives
from elaswave.links.collectives import ROW_BYTES_MAX, SIZE_BYTES, split_rows


class Several:
    """A group whose members all tell what this one does, and counts rounds."""

    all_gather_bytes = collectives.all_gather_bytes

    def __init__(self, size: int) -> None:
        self.size, self.rounds = size, 0

    def all_gather(self, x: torch.Tensor, out: torch.Tensor, spans: object = None) -> None:
        out.copy_(x.repeat(self.size))
        self.rounds += 1


@pytest.fixture(autouse=True)
def _notes_of_several(monkeypatch):
    def combine_notes(group, note, combine):
        group.rounds += 1
        combined = combine([note] * group.size)
        assert len(combined) <= collectives.INLINE_BYTES_MAX
        return combined

    monkeypatch.setattr(collectives, "_combine_notes", combine_notes)


@pytest.mark.parametrize(("size", "length", "rounds"), [(8, 100, 1), (8, 5000, 2), (1, 0, 1), (5000, 10, 2)])
def test_a_value_of_any_size_arrives(size, length, rounds):
    group, value = Several(size), {"text": "\u00fc" * length, "numbers": [1, None]}
    assert gather_json(group, value) == [value] * size
    assert group.rounds == rounds


def test_a_value_that_fills_its_room_takes_one_round(monkeypatch):
    monkeypatch.setattr(collectives, "INLINE_BYTES_MAX", 2 * (SIZE_BYTES + len('"four"')))
    group = Several(2)
    assert gather_json(group, "four") == ["four"] * 2
    assert group.rounds == 1


def test_too_large_a_value_is_refused():
    with pytest.raises(ProtocolError, match="the bound is"):
        gather_json(Several(2), "x" * ROW_BYTES_MAX)


@pytest.mark.parametrize("notes", [b"", b"\0\0\0\2ab", b"\0\0\0\2ab\0\0\0\2a", b"\0\0\0\2ab\0\0\0\2abc"])
def test_rows_that_are_not_as_long_as_they_say_are_refused(notes):
    with pytest.raises(ProtocolError, match="bytes for rows of"):
        split_rows(notes, 2, 100)
