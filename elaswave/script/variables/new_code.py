"""Counts the instructions of the script that have run.

Code that runs for the first time may change what no inspection sees, such as a variable deep in a library. Each
instruction is reported once, and costs nothing afterwards.
"""

import atexit
import sys
from dataclasses import dataclass
from sys import monitoring
from types import CodeType
from typing import Any

from elaswave.base.patches import Patch
from elaswave.base.user_code import stack_from
from elaswave.script.variables import objects

NEW_CODE = Patch(
    name="new-code",
    reads=("sys:_getframe",),
    reason="`sys.monitoring` tells when code of the script runs for the first time; that step isn't skipped.",
    tested="python",
    switch="Any `elasticity.script_state` but `share`.",
)

TOOL_IDS = (4, 3)  # the ids of `sys.monitoring` that Python reserves for no kind of tool


@dataclass(eq=False)
class _Counter:
    num_instructions: int = 0
    _tool: int | None = None

    def start(self) -> None:
        """Register with `sys.monitoring` to see each function's first call; do nothing without a free tool id."""
        if self._tool is not None:
            return
        self._tool = next((tool for tool in TOOL_IDS if monitoring.get_tool(tool) is None), None)
        if self._tool is None:
            return
        events = monitoring.events
        monitoring.use_tool_id(self._tool, "elaswave")
        monitoring.register_callback(self._tool, events.PY_START, self._on_start)
        monitoring.register_callback(self._tool, events.INSTRUCTION, self._on_instruction)
        monitoring.set_events(self._tool, events.PY_START)
        # Finalizers still run when Python has cleared the globals that the callback needs.
        atexit.register(monitoring.set_events, self._tool, events.NO_EVENTS)

    def watch(self, code: CodeType) -> None:
        if self._tool is not None:
            monitoring.set_local_events(self._tool, code, monitoring.events.INSTRUCTION)

    def _on_start(self, code: CodeType, _offset: int) -> Any:
        """Begin to count a function's instructions at its first call, if it is the script's own code."""
        module = sys._getframe(1).f_globals.get("__name__")
        is_generated = code.co_filename.startswith("<")  # as by `dataclass` or `torch.compile`, in the script's module
        if type(module) is str and not is_generated and module in sys.modules and objects.is_of_script(module):
            self.watch(code)
        return monitoring.DISABLE

    def _on_instruction(self, _code: CodeType, _offset: int) -> Any:
        """Count an instruction that runs for the first time, and turn its event off."""
        self.num_instructions += 1
        return monitoring.DISABLE


_counter = _Counter()


def start_counting() -> None:
    """Start to count the script's instructions that run for the first time, also in its running functions."""
    NEW_CODE.check()
    _counter.start()
    for frame in stack_from(sys._getframe(1).f_back):
        module = frame.f_globals.get("__name__")
        if type(module) is str and objects.is_of_script(module):
            _counter.watch(frame.f_code)


def num_instructions() -> int:
    """Return how many of the script's instructions have run for the first time.

    A replay doesn't skip a step in which this number has grown.
    """
    return _counter.num_instructions
