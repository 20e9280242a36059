"""Jobs on the pretended accelerator of `support/accelerator`: what their processes need in the environment."""

import importlib.util
import os
from functools import cache
from pathlib import Path

import pytest

FOLDER = Path(__file__).with_name("accelerator")


@cache
def environment() -> dict[str, str]:
    """Variables with which torch finds the device; skips the test where it can't be compiled."""
    spec = importlib.util.spec_from_file_location("pretend", FOLDER / "pretend.py")
    assert spec is not None
    assert spec.loader is not None
    pretend = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(pretend)
    if pretend.compiler() is None:
        pytest.skip("the pretended accelerator needs a C++ compiler, and there is none")
    pretend.built()
    paths = [str(FOLDER), str(FOLDER.parents[2]), str(FOLDER.parents[1]), os.environ.get("PYTHONPATH", "")]
    return {"PYTHONPATH": ":".join(filter(None, paths))}
