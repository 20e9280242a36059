"""The write sandbox: a sandboxed process runs the script's code without its effects on files and the terminal.

A spare or a new worker repeats what the other workers have done before: their `rmtree("out")`, their
`open("log.csv", "w")`, their `torch.save` of weights that it doesn't have yet. It is sandboxed until it takes part.
`base/kernels/seal.c` does the work, below Python, so that it holds for libraries in C and for child programs, too.

`entry` decides which workers enter it, and `descriptors` what becomes of open files. The core reaches it only through
`launch/worker/sandbox_hooks.py`.

Imports no torch, as a script may set variables before it does so.

A sandboxed process removes and renames nothing. It writes to temporary stand-ins, which it can read back but not list.
Some writes are real: those to the run folder, to the process's temporary files, and to the caches of Triton, Inductor,
torch's extensions, CUDA and the Hub. Before the training, missing files such as downloads are really written, too.
"""

from elaswave.launch.worker import sandbox_hooks
from elaswave.launch.write_sandbox.descriptors import map_shared, move_to_ends, open_descriptors, reopen
from elaswave.launch.write_sandbox.folder import (
    original_of,
    outside_of_sandbox,
    remove_abandoned_folders,
    shared_folder,
)
from elaswave.launch.write_sandbox.history import PRESENT_VARIABLE, file_history, remove_history
from elaswave.launch.write_sandbox.process import (
    begin,
    begin_copy,
    end,
    enter_whole_job,
    for_whole_job,
    has_temporary_files,
    is_sandboxed,
    tighten,
    watch_safetensors,
)

__all__ = [
    "PRESENT_VARIABLE",
    "begin",
    "begin_copy",
    "end",
    "enter_whole_job",
    "file_history",
    "for_whole_job",
    "has_temporary_files",
    "is_sandboxed",
    "map_shared",
    "move_to_ends",
    "open_descriptors",
    "original_of",
    "outside_of_sandbox",
    "remove_abandoned_folders",
    "remove_history",
    "reopen",
    "shared_folder",
    "tighten",
    "watch_safetensors",
]

sandbox_hooks.active = sandbox_hooks.SandboxHooks(
    is_sandboxed=is_sandboxed,
    outside_of_sandbox=outside_of_sandbox,
    end=end,
    leave_out=file_history.leave_out,
    begin_training=file_history.begin_training,
    forget_training=file_history.forget_training,
)
