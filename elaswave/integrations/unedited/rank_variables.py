"""An unedited script reads its ranks from the environment as under torchrun, although its framework must not find them.

Scripts save under `if int(os.environ.get("LOCAL_RANK", -1)) == 0:`, or store that rank in their first lines. So a rank
that is read in the setup counts as a question for the main worker, whose failure then needs a successor.
"""

import multiprocessing.util
import os
import sys
from collections.abc import Callable
from functools import partial
from types import FrameType
from typing import Any

from elaswave.base.patches import Patch
from elaswave.base.user_code import behind_relays, is_user_code
from elaswave.config import ScriptState
from elaswave.integrations import catalogue
from elaswave.launch.launch_settings import elasticity_of
from elaswave.launch.worker import successor
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.gpu_claim import GPUS_OF_RANKS
from elaswave.launch.worker.node_client import given_local_rank

RANK_VARIABLES = Patch(
    name="rank-variables",
    replaces=("os:environ", "multiprocessing.util:spawnv_passfds"),
    reads=("sys:_getframe",),
    reason=(
        "A framework that found `LOCAL_RANK` would create a process group, and a script that missed it would not save. "
        "So `os.environ` gets a subclass that answers only the script's own code. The interpreters that "
        "`multiprocessing` starts, as for a loader, run the script's first lines again, and get the variables."
    ),
    tested="python",
    switch="`elasticity.script_state=explicit`: the script doesn't find `LOCAL_RANK` either.",
)

RANKS = ("RANK", "LOCAL_RANK")
SHOWN = (*RANKS, "LOCAL_WORLD_SIZE", "GROUP_RANK", "GROUP_WORLD_SIZE")  # no address, as no process group is there
LOOKUPS = ("Mapping.get", "Mapping.__contains__", "getenv")  # pass a question on to `__getitem__`
LIBRARIES = (*catalogue.PACKAGES, "torch", "deepspeed")  # also if they are installed in editable mode

_has_read_rank = False
_ask_for_main: Callable[[], object] | None = None


def install() -> None:
    """Make `os.environ` show the rank variables to the script's own code; call this before its first line."""
    if elasticity_of({}, os.environ).script_state is ScriptState.EXPLICIT:
        return
    RANK_VARIABLES.check()
    plain: Any = type(os.environ)
    os.environ.__class__ = type(plain.__name__, (plain,), {"__getitem__": _reading_with(plain.__getitem__)})
    util: Any = multiprocessing.util
    util.spawnv_passfds = partial(_start_with_variables, util.spawnv_passfds)


def _start_with_variables(start: Callable[..., int], *arguments: Any) -> int:
    """Start an interpreter for `multiprocessing` with the hidden variables that the script sees; return its pid."""
    names = [name for name in SHOWN if name in hidden_variables and name not in os.environ]
    for name in names:
        os.putenv(name, _hidden_value(name))  # `os.environ` doesn't notice that
    try:
        return start(*arguments)
    finally:
        for name in names:
            os.unsetenv(name)


def _hidden_value(name: str) -> str:
    """Return the value that the script sees of a variable in `hidden_variables`."""
    if name == "LOCAL_RANK":
        return "0" if os.environ.get("RANK") == "0" or GPUS_OF_RANKS in os.environ else given_local_rank()
    return hidden_variables[name]


def follow_reads(ask_for_main: Callable[[], object]) -> None:
    """Call `ask_for_main` whenever the script reads its rank in its setup, and at once if it has done so.

    Call this when the script has turned out to be elastic: one that keeps its processes needs no successor.
    """
    global _ask_for_main
    _ask_for_main = ask_for_main
    if _has_read_rank:
        ask_for_main()


def _reading_with(read: Callable[[Any, str], str]) -> Callable[[Any, str], str]:
    """Return a `__getitem__` for `os.environ` that answers the script's own code with the hidden rank variables."""

    def read_for_script(environment: Any, name: str) -> str:
        """Read an environment variable; the script's own code also gets the ranks that frameworks don't see."""
        if name not in SHOWN or not _is_of_script(sys._getframe(1)):
            return read(environment, name)
        if name in RANKS:
            _note_rank_is_read()
        if name == "RANK" and successor.is_successor():  # the main worker's replacement, whatever its slot
            return "0"
        if name not in hidden_variables or name in environment:
            return read(environment, name)
        return _hidden_value(name)

    return read_for_script


def _note_rank_is_read() -> None:
    """Count a read of the rank in the script's setup as a question whether this is the main worker.

    The script may set up things on rank 0 alone, which a spare would then lack.
    """
    global _has_read_rank
    if successor.setup.is_running and is_worker():
        _has_read_rank = True
        if _ask_for_main is not None:
            _ask_for_main()


def _is_of_script(frame: FrameType) -> bool:
    """Return whether a frame runs the script's own code, which includes a package that was started with `-m`."""
    frame = behind_relays(frame, lambda relay: relay.f_code.co_qualname in LOOKUPS)
    if frame.f_code.co_qualname == "get_node_local_rank":  # torch's helper; no framework detects torchrun by it
        return True
    module = frame.f_globals.get("__name__", "")
    package = module.partition(".")[0]
    started_package = (getattr(sys.modules["__main__"], "__package__", None) or "").partition(".")[0]
    is_own = module == "__main__" or package == started_package or is_user_code(frame.f_code.co_filename)
    return is_own and package not in LIBRARIES
