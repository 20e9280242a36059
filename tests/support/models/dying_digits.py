"""Digits that kill the worker which reads a certain held-out image, once in each of two evaluations."""

import contextlib
import os
import signal
from pathlib import Path

from elaswave.engines.pipeline.data.held_out import SPLIT_KEY
from elaswave.engines.pipeline.data.microbatch import permute
from elaswave.lab.images import Digits
from elaswave.run.event_files import Follower

FATAL_STEPS = (2, 4)


class DyingDigits(Digits):
    def sample(self, index):
        if index == permute(len(self) - 9, len(self), SPLIT_KEY):
            folder = Path(os.environ["ELASWAVE_RUN_FOLDER"])
            events = Follower(folder).drain()
            step = max((event["step"] for event in events if event["kind"] == "step_committed"), default=0)
            if step in FATAL_STEPS:
                with contextlib.suppress(FileExistsError):
                    (folder / f"killed-{step}").touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)
        return super().sample(index)
