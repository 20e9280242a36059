"""Which settings of an optimizer tell a checkpoint's training from this one."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from elaswave.config import Config
from elaswave.core.same_training import changed_settings
from elaswave.state.checkpoint.manifests import Manifest

EMPTY, NORMS, EMBEDDING, MATRICES = ("e", "1"), ("n", "2"), ("a", "3"), ("m", "4")


def made(*groups: tuple[str, str]) -> dict[str, str]:
    """Return the settings of groups, each given by the mark of its parameters and by its rate."""
    return {
        f"optimizer.groups.{number}.{name}": text
        for number, group in enumerate(groups)
        for name, text in zip(("parameters", "lr"), group, strict=True)
    }


STORED = Manifest(
    step=2,
    digest="0",
    num_parts=1,
    scalars={},
    shapes={},
    config=Config().model_dump(mode="json"),
    corpus="",
    versions={},
    made=made(EMPTY, ("e", "0"), MATRICES, NORMS, EMBEDDING),
)


@pytest.mark.parametrize(
    ("groups", "changes"),
    [
        ([EMBEDDING, MATRICES, NORMS], []),
        ([("a", "9"), MATRICES, NORMS], ["optimizer.groups.2.lr = 3, this run has 9"]),
        ([("b", "3"), MATRICES, NORMS], ["optimizer.groups.2.parameters = a, this run has b"]),
    ],
)
def test_groups_are_compared_by_their_parameters_and_not_by_their_numbers(groups, changes):
    present = made(EMPTY, ("e", "0"), *groups)
    assert [*changed_settings(SimpleNamespace(config=Config()), STORED, present)] == changes
    assert replace(STORED, step=3, made=present).continues(STORED) == (not changes)
