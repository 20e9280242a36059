"""States come back with their values, types and layouts, whether they were stored or sent."""

import io
import json
from collections import Counter, OrderedDict, defaultdict, deque
from datetime import UTC, date, datetime, timedelta
from enum import Enum
from pathlib import Path

import numpy as np
import pytest
import torch
from torch import nn

from elaswave.errors import ConfigError
from elaswave.state import state_copies, states


class Colour(Enum):
    RED = 1


VALUES = {
    "number": np.float32(1.5),
    "is_double": np.float64(0.1),
    "flag": np.bool_(True),
    "day": np.datetime64("2026-01-31"),
    "array": np.arange(6, dtype=np.int16).reshape(2, 3),
    "columns": np.arange(6).reshape(2, 3).T,
    "words": np.array(["a", "bcd"]),
    "records": np.zeros(2, [("x", "f4"), ("y", "i8")]),
    "empty": np.zeros((0, 2)),
    "others": [1 + 2j, b"ab", {1, 2}, frozenset("a"), deque([1], 3), Counter("aab"), (None, True, 10**30, "x")],
    "with_default": defaultdict(list, {1: [2]}),
    "keys": {None: 1, (1, 2): 2, np.int64(3): 4, states.KIND: 5},
    "days": [date(2026, 1, 2), datetime(2026, 1, 2, 3, tzinfo=UTC), timedelta(1, 2, 3)],
    "others_of_python": [Path("a/b"), range(1, 9, 2), slice(None, 3)],
    "torch": [torch.float16, torch.device("cpu"), torch.Size([1, 2])],
    "colour": Colour.RED,
    "sparse": torch.eye(2).to_sparse(),
    "model": nn.BatchNorm1d(2).state_dict(),
}


def stored(value):
    file = io.BytesIO()
    torch.save(states.storable(value), file)
    file.seek(0)
    return states.from_storable(torch.load(file, weights_only=True))


def sent(value):
    text = states.as_text(value, 1 << 20)
    assert text is not None
    return states.from_text(text)


@pytest.mark.parametrize("travel", [stored, sent])
def test_values_come_back_with_their_types(travel):
    found = travel(VALUES)
    assert found.keys() == VALUES.keys()
    for name, value in VALUES.items():
        assert type(found[name]) is type(value), name
        assert str(found[name]) == str(value), name
    assert [type(one) for one in found["others"]] == [type(one) for one in VALUES["others"]]
    assert found["columns"].flags.f_contiguous
    assert found["model"]._metadata == VALUES["model"]._metadata
    assert [type(key) for key in found["keys"]] == [type(key) for key in VALUES["keys"]]


@pytest.mark.parametrize("travel", [stored, sent])
def test_tensors_come_back_with_their_layout(travel):
    """A fused optimizer walks over the memory of its parameter and of its state alike."""
    image = torch.randn(2, 3, 4, 4).to(memory_format=torch.channels_last)
    gaps = torch.arange(8)[::2]
    found = travel([image, gaps, torch.tensor(2.0), torch.ones(1).expand(3), torch.empty(0, 2)])
    assert torch.equal(found[0], image)
    assert found[0].stride() == image.stride()
    assert found[1].tolist() == gaps.tolist()
    assert [one.tolist() for one in found[2:]] == [2.0, [1.0] * 3, []]


@pytest.mark.parametrize(
    ("value", "place"),
    [
        ({"best": {"model": nn.Linear(1, 1)}}, r"values\['best'\]\['model'\].*Linear can't be sent"),
        ({"a": [0, {"b": np.array([object()])}]}, r"values\['a'\]\[1\]\['b'\].*array of objects"),
        ({"adjacent": torch.eye(2).to_mkldnn()}, r"values\['adjacent'\].*mkldnn"),
    ],
)
def test_what_cannot_be_stored_is_named_by_its_place(value, place):
    with pytest.raises(ConfigError, match=place):
        states.storable(value, "values")


def test_states_without_such_values_are_returned_as_they_are():
    old = {"kept": [OrderedDict(weight=torch.ones(2)), {"milestones": Counter([3])}], "step": 3}
    assert str(states.from_storable(old)) == str(old)
    assert str(state_copies.copy_state(old, torch.clone)) == str(old)


def test_a_packed_state_is_json_beside_its_tensors():
    net = nn.Linear(2, 2)
    optimizer = torch.optim.Adam(net.parameters())
    net(torch.ones(1, 2)).sum().backward()
    optimizer.step()
    tensors = []
    skeleton = json.loads(json.dumps(states.pack(optimizer.state_dict(), tensors)))
    again = states.unpack(skeleton, list(tensors))
    assert again["param_groups"] == optimizer.state_dict()["param_groups"]
    assert torch.equal(again["state"][0]["exp_avg"], optimizer.state_dict()["state"][0]["exp_avg"])
