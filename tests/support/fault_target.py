"""Stands in for the worker that an injector of faults looks at."""

from types import SimpleNamespace
from typing import Any


def fault_target(*, has_committed_step: bool = False, **attributes: Any) -> Any:
    """Return what every fault needs of a `Member`, with these further attributes."""
    target = SimpleNamespace(has_committed_step=has_committed_step, slow_down=None, **attributes)
    target.set_slowdown = lambda slow_down: setattr(target, "slow_down", slow_down)
    return target
