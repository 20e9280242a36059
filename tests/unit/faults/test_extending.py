"""What CONTRIBUTING.md shows works as it stands there."""

import re
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from support.fault_target import fault_target

from elaswave.errors import ConfigError
from elaswave.faults import kinds
from elaswave.faults.fault import KINDS
from elaswave.faults.injector import Injector
from elaswave.faults.scenario import load
from elaswave.run.events import Recorder

TEXT = (Path(__file__).parents[3] / "CONTRIBUTING.md").read_text().partition("## A kind of fault")[2]


@pytest.fixture
def module() -> Iterator[dict[str, Any]]:
    """`kinds.py` with the class of the manual at its end."""
    before = dict(KINDS)
    module = dict(vars(kinds))
    exec(re.search(r"```python\n(.*?)```", TEXT, re.DOTALL)[1], module)
    yield module
    KINDS.clear()
    KINDS.update(before)


def test_a_kind_of_fault_is_one_class(tmp_path: Path, module: dict[str, Any]) -> None:
    path = tmp_path / "leak.toml"
    path.write_text(re.search(r"```toml\n(.*?)```", TEXT, re.DOTALL)[1])
    events: list[dict[str, Any]] = []
    sink = SimpleNamespace(emit=events.append, close=lambda: None)
    injector = Injector(load(path), tmp_path, lambda: 1, Recorder((sink,)))
    for step in (1, 2, 3):
        injector(step, "backward", fault_target(step=step - 1))
    assert [len(leaked) for leaked in module["LEAKED"]] == [8 << 20]
    assert [(event["what"], event["step"], event["more"]) for event in events] == [("leak", 2, {"mib": 8})]
    path.write_text("[[fault]]\nranks = [1]\nmib = 8")
    with pytest.raises(ConfigError, match="goes with what = 'leak'"):
        load(path)
