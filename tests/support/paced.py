"""An optimizer that takes its time, so that a job of tiny steps is still at work when something happens to it.

The longer the job, the longer a step, up to a bound, unless a test asks for the end of the step by touching a file.
Once the file that PACED_UNTIL names exists, no step waits. The numbers are those of the package's AdamW.
"""

import os
import time
from pathlib import Path
from typing import Any

from elaswave.state.zero import adamw

FREE_STEPS = 6
FIRST_S = 0.05
GROWTH = 1.2
MAX_S = 4.0
LOOK_S = 0.01
ASKED = ".asked"
"""Behind the name of the file that PACED_UNTIL names: touched to end the step that waits."""


class AdamW(adamw.AdamW):
    def step_shard(self, *how: Any) -> Any:
        pause(int(max((float(state["step"]) for state in self.state.values()), default=0.0)))
        return super().step_shard(*how)


def pause(step: int) -> None:
    """Be slow after `step` steps, unless told to hurry or asked for the end of this one."""
    until = os.environ.get("PACED_UNTIL")
    if until is None or step < FREE_STEPS:
        return
    end_s, asked = time.monotonic() + min(MAX_S, FIRST_S * GROWTH**step), _last_asked(until)
    while not Path(until).exists() and time.monotonic() < end_s and _last_asked(until) == asked:
        time.sleep(LOOK_S)


def _last_asked(until: str) -> int:
    path = Path(until + ASKED)
    return path.stat().st_mtime_ns if path.exists() else 0
