"""What the core tells the write sandbox, and asks it, without loading it.

The sandbox keeps a user's code from writing files twice. A config's job without such code doesn't need it, and the
default hooks then do nothing. `launch/write_sandbox/` puts its functions in their place when it is imported.
"""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

FOLDER_VARIABLE = "ELASWAVE_SEAL"  # names the folder of this process's sandbox; `base/kernels/seal.c` reads it


@dataclass(frozen=True, slots=True, kw_only=True)
class SandboxHooks:
    """The functions of these names in `launch/write_sandbox/`; the last three are those of its file history."""

    is_sandboxed: Callable[[], bool] = lambda: False
    outside_of_sandbox: Callable[[], AbstractContextManager[None]] = nullcontext
    end: Callable[[], None] = lambda: None
    leave_out: Callable[[Sequence[str]], None] = lambda _: None
    begin_training: Callable[[int], None] = lambda _: None
    forget_training: Callable[[int], None] = lambda _: None


active = SandboxHooks()
