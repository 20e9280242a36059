"""Draws a few slow cases of a test that has many, such as seeds or moments of a kill. Each commit draws others."""

import random
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

EVERY_CASE = "all"


def commit_of(root: Path) -> str:
    """Return the checked-out commit, or "0" where there is no repository."""
    try:
        return subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=root, text=True, stderr=subprocess.DEVNULL)[:8]
    except OSError, subprocess.CalledProcessError:
        return "0"


def not_drawn(items: Sequence[pytest.Item], seed: str, arguments: Sequence[str]) -> set[pytest.Item]:
    """Return the cases that a run leaves out. None is of CI, or named by the marker's `always` or by the arguments."""
    pools: dict[tuple[str, str, int], list[pytest.Item]] = {}
    for item in items:
        marker = item.get_closest_marker("draw")
        if marker and item.get_closest_marker("slow") and item.callspec.id not in marker.kwargs.get("always", ()):
            each = marker.kwargs.get("each")
            value = repr(item.callspec.params[each]) if each else ""
            pools.setdefault((item.nodeid.partition("[")[0], value, marker.args[0]), []).append(item)

    left_out = set()
    for (test, value, count), pool in pools.items():
        if seed != EVERY_CASE and len(pool) > count:
            left_out |= {*pool} - {*random.Random(f"{seed} {test} {value}").sample(pool, count)}
    return {item for item in left_out if not any(argument.endswith(f"::{item.name}") for argument in arguments)}
