"""Compares the results of a script with those of plain PyTorch."""

import pytest
from support.habits.run import results
from torch.utils._pytree import tree_leaves


def assert_like_torch(found, script):
    expected = results(script, "torch")
    assert found.keys() >= expected.keys() - {"correct"}, "only a script that sees its batches counts them"
    for name, values in found.items():
        assert tree_leaves(values) == pytest.approx(tree_leaves(expected[name]), rel=2e-4, abs=2e-4), name
