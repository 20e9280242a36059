"""Benches are tested by their command."""

import importlib
import json
from collections.abc import Callable
from typing import Any

import pytest

from elaswave.lab.bench.harness.metrics import WORDS
from elaswave.lab.cli.bench import run


@pytest.fixture
def bench(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Callable[..., dict[str, Any]]:
    """Runs `elaswave bench` with some words, and returns what it prints as JSON.

    `instead` has what stands in for parts of the bench that start processes or take long; a slice keeps these cases.
    """

    def call(name: str, *words: str, **instead: Any) -> dict[str, Any]:
        module = importlib.import_module(f"elaswave.lab.bench.{name}")
        for part, other in instead.items():
            found = getattr(module, part)[other] if isinstance(other, slice) else other
            monkeypatch.setattr(module, part, found)
        assert run([name, *words, "--json"]) == 0
        result = json.loads(capsys.readouterr().out)
        metrics = {metric for of_contender in result["contenders"].values() for metric in of_contender}
        unknown = [metric for metric in metrics if not WORDS.keys() & metric.split(", ")]
        has_made_up_parts = isinstance(instead.get("PARTS"), dict)
        assert has_made_up_parts or not unknown, "give them words in lab/bench/harness/metrics.py"
        return result

    return call
