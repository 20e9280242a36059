"""Runs the tests of `tests/device` in a process of its own, as torch finds a device only when it is imported."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
from support import pretended

ROOT = Path(__file__).parents[2]


@pytest.mark.timeout(900)
def test_on_the_pretended_accelerator():
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/device"]
    environment = {**os.environ, **pretended.environment()}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=800)
    assert done.returncode == 0, done.stdout + done.stderr
