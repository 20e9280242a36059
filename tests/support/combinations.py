"""Marks the cases of a test that CI leaves to the slow tier."""

from collections.abc import Iterable
from typing import Any

import pytest


def slow(*values: Any) -> Any:
    """One slow case, with a value for each parameter."""
    return pytest.param(*values, marks=pytest.mark.slow)


def only(*in_ci: Any, of: Iterable[Any]) -> list[Any]:
    """All values of one parameter; all but the first arguments are slow."""
    return [value if value in in_ci else slow(value) for value in of]
