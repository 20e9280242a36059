"""Prepares a worker for a script that may keep its processes: its resume arguments, and the watch of steps and saves.

Importing this module must not import torch.
"""

import os
import sys

from elaswave.launch import write_sandbox
from elaswave.launch.launch_settings import ATOMIC_SAVE, RESUME_ARGS, RESUME_CHECK, is_switched_on
from elaswave.launch.restarts import earlier_files, resumes
from elaswave.launch.restarts.board import SharedProgress
from elaswave.launch.unedited import marks
from elaswave.launch.unedited.gates import FaultInjectionGates
from elaswave.launch.worker.arrival import is_spare
from elaswave.launch.worker.import_hooks import AfterImport
from elaswave.launch.worker.node_client import given_local_rank
from elaswave.run.run_folder import current_run_folder
lazy from elaswave.launch.restarts.worker.resume_watch import ResumeWatch
lazy from elaswave.launch.restarts.worker.saves import Saver
lazy from elaswave.launch.restarts.worker.steps import StepCounter


def install(board_path: str) -> None:
    """Add the script's resume arguments, and watch its steps and saves once it imports torch.

    Call this before the script's first line. Nothing of it acts once the script has become elastic.
    """
    if not marks.is_plain() or is_spare() or write_sandbox.is_sandboxed():
        return
    board = SharedProgress.open(board_path)
    record = board.record_at_start()
    sys.argv.extend(resumes.arguments_for(record, os.environ.get(RESUME_ARGS, "")))
    rank = int(os.environ["RANK"])
    # Only rank 0 learns that the script has resumed, and other ranks of a script with checkpoints count on that.
    if record.start > 1 and is_switched_on(RESUME_CHECK, os.environ) and (rank == 0 or not record.checkpoints):
        earlier_files.keep(record.began_t)
    local_rank = int(given_local_rank())
    AfterImport(["torch"], lambda _: _watch(board, rank, local_rank)).begin()


def _watch(board: SharedProgress, rank: int, local_rank: int) -> None:
    """Install the hooks that tell the agent of the script's steps and saves, through shared memory (`board`).

    Rank 0 checks that a restarted script resumes, each node's first process counts steps, and all processes save
    atomically unless that is switched off.
    """
    watch = None
    if rank == 0:
        watch = ResumeWatch(
            board, FaultInjectionGates(current_run_folder()), is_checked=is_switched_on(RESUME_CHECK, os.environ)
        )
    if local_rank == 0:
        StepCounter(board, watch).install()
    if is_switched_on(ATOMIC_SAVE, os.environ):
        Saver(board, rank, local_rank, watch).install()


def describe_plan() -> str:
    """Return the text that tells the user at the start what a failure will do."""
    unchecked = "" if is_switched_on(RESUME_CHECK, os.environ) else ", which is not checked"
    if resume_args := os.environ.get(RESUME_ARGS):
        return f"if one fails, all restart, with {resume_args} once it has saved a checkpoint"
    return f"if one fails, all restart, and it must load its checkpoint itself{unchecked} (see --resume-args)"
