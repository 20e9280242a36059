"""Installs a worker's hooks before the first line of its script.

Importing this module must not import torch.
"""

import os
from collections.abc import Sequence

from elaswave.base.plugins import add_on_part
from elaswave.launch.launch_settings import OWN_PROCESSES, UNPATCHED
from elaswave.launch.restarts.worker import safe_restarts
from elaswave.launch.unedited import marks, start_seed
from elaswave.launch.worker import gpu_gate
from elaswave.launch.write_sandbox.entry import sandbox_if_late

_elastic_classes = add_on_part("elastic classes")
_first_use = add_on_part("first use")
_trial = add_on_part("trial's probe")


def enter_sandbox_and_trial(words: Sequence[str]) -> None:
    """Enter the write sandbox if this worker comes late, and let a trial of `elaswave doctor` measure the script.

    `words` follow `python` in this process's command.
    """
    sandbox_if_late()
    if _trial is not None:
        _trial.install(words)


def make_elastic_if_unedited(
    board_path: str, *, uses_elaswave: bool, uses_framework: bool, creates_group: bool
) -> None:
    """Install the hooks that make an unmodified script elastic, or else watch it for restarts as under torchrun.

    The arguments are what the agent has told about the script; see `ScriptFacts`.
    """
    # The job has failed in its first steps, and now runs as under torchrun.
    if UNPATCHED in os.environ:
        marks.create()
        marks.note_group()
        safe_restarts.install(board_path)  # without it, a restart might overwrite the script's checkpoints
        return
    if not (creates_group or os.environ.get(OWN_PROCESSES)):
        gpu_gate.install_with_torch()
    if uses_elaswave and not os.environ.get(OWN_PROCESSES):
        if _first_use is not None:
            _first_use.watch()
    else:
        if not (creates_group or os.environ.get(OWN_PROCESSES)):
            start_seed.install()
        if _elastic_classes is not None:
            _elastic_classes.install(uses_framework=uses_framework, creates_group=creates_group)
        safe_restarts.install(board_path)
