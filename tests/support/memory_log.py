"""A callback that notes after each step how much memory its worker has taken since the start, and at most in it."""

import os
from importlib import import_module

from elaswave.base.allocation import release_freed_memory
from elaswave.lab.bench.harness.process_memory import forget_peak, now_bytes, peak_bytes
from elaswave.run.run_folder import current_run_folder


class MemoryLog:
    def __init__(self):
        import_module("torch._dynamo")  # the first optimizer would import it
        self._start_bytes = now_bytes()

    def on_step_committed(self, event):
        name = f"{event['step']}-{os.getpid()}"
        (current_run_folder() / f"peak-{name}").write_text(str(peak_bytes() - self._start_bytes))
        release_freed_memory()
        forget_peak()
        (current_run_folder() / f"memory-{name}").write_text(str(now_bytes() - self._start_bytes))
