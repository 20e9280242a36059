"""A callback that notes after each step how much memory its worker has taken since the start."""

import os
from importlib import import_module

from elaswave.base.allocation import release_freed_memory
from elaswave.lab.bench.process_memory import now_bytes
from elaswave.run.run_folder import current_run_folder


class MemoryLog:
    def __init__(self):
        import_module("torch._dynamo")  # the first optimizer would import it
        self._start_bytes = now_bytes()

    def on_step_committed(self, event):
        release_freed_memory()
        path = current_run_folder() / f"memory-{event['step']}-{os.getpid()}"
        path.write_text(str(now_bytes() - self._start_bytes))
