"""Holds an unedited script at the step of an injected fault until the fault has come: short steps would outrun it.

A gate is a file in the run folder, named after its step. Whoever injects the fault creates it, and removes it.
"""

import contextlib
import os
import time
from pathlib import Path

from elaswave.base import outages
from elaswave.base.clock import Deadline

FOLDER = "faults/gates"
WAIT_S = 10.0  # a fault never comes if its victims are missing
POLL_S = 0.005


def close_gate(run_folder: Path, step: int, name: str) -> Path:
    """Create a file that makes the script wait before `step` for an injected fault; removing the file releases it."""
    gate = run_folder / FOLDER / f"{step}-{name}"
    with contextlib.suppress(OSError):
        gate.parent.mkdir(parents=True, exist_ok=True)
        gate.touch()
    return gate


class FaultInjectionGates:
    """The gates that were closed when this process began."""

    def __init__(self, run_folder: Path | None) -> None:
        """List the run folder's gates: files that hold the script before a step until an injected fault has come."""
        self._by_step: dict[int, list[Path]] = {}
        gates = [] if run_folder is None else outages.attempt(lambda: [*(run_folder / FOLDER).glob("*-*")], [])
        for gate in gates:
            with contextlib.suppress(ValueError):
                self._by_step.setdefault(int(gate.name.partition("-")[0]), []).append(gate)

    def wait_at(self, step: int) -> None:
        """Wait before a step until its injected fault has come, which removes its gate files; at most `WAIT_S`."""
        if gates := self._by_step.pop(step, None):
            deadline = Deadline(WAIT_S)
            while any(map(os.path.exists, gates)) and not deadline.passed():
                time.sleep(POLL_S)
