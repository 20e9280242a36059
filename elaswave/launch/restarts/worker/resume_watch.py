"""Notes the script's checkpoints on rank 0, and stops a restarted script that has not loaded one; see `resumes`.

A save begins with `optimizer.state_dict()`, or with a `torch.save` of the weights. It has ended when one file has both
the weights and the optimizer's state, or when the next step is taken.

The check compares a digest of about 64 values of each parameter.

Some scripts warm their kernels with real steps before they load. So the stop comes after at most 32 steps, but before
the step of the first save, and before rank 0 calls `torch.save`. A file that rank 0 has replaced with `torch.save`
before its first step is restored. All processes are killed, so that no signal handler or `finally` saves.
"""

import atexit
import contextlib
import os
import shutil
import signal
import sys
import threading
import weakref
from collections.abc import Callable, Generator
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import torch
from torch.optim import Optimizer

from elaswave.base.clock import SYSTEM
from elaswave.base.files import write_file
from elaswave.launch.bootstrap import EXIT_REFUSED
from elaswave.launch.restarts import earlier_files, resumes
from elaswave.launch.restarts.board import SharedProgress
from elaswave.launch.restarts.resumes import Fingerprint, ResumeRecord, Saved, Verdict
from elaswave.launch.restarts.staged_files import StagedFile, hidden_beside
from elaswave.launch.unedited.gates import FaultInjectionGates
from elaswave.launch.worker.fingerprints import UNREADABLE, addresses_of, fingerprint_of, parameters_of, tensors_in

Hook = Callable[[Optimizer], None]


class ResumeWatch:
    """Records on rank 0 the checkpoints that the script saves, and checks that a restarted script has loaded one."""

    def __init__(self, board: SharedProgress, gates: FaultInjectionGates, *, is_checked: bool) -> None:
        """Continue the record of checkpoints that the agent has left on the `board`, the memory that both share.

        `gates` hold the script at the steps of injected faults. With `is_checked`, a restarted script that has not
        loaded its checkpoint is stopped.
        """
        self._board = board
        self._gates = gates
        self._is_checked = is_checked
        self._record = board.record_at_start()
        self._steps_taken = 0
        self._optimizer: Callable[[], Optimizer | None] = lambda: None  # a weak reference, once `follow` is called
        self._parameters: list[weakref.ref[torch.Tensor]] = []
        self._remove_hook: Callable[[], None] = lambda: None
        self._training_thread = threading.get_ident()
        self._before_step: Fingerprint | None = None  # taken before each step until it is known if the script resumed
        self._first_step_t = 0.0  # the wall time at the end of the first step
        self._state_dict_at = -1  # steps taken at the last `optimizer.state_dict()`
        self._has_save_failed = False
        self._kept: dict[Path, Path] = {}  # the backup of each file that was replaced before the first step

    def _post(self, record: ResumeRecord) -> None:
        """Make `record` the present record of steps and checkpoints, and publish it for the agent."""
        self._record = replace(record, revision=record.revision + 1)
        self._board.post_record(self._record)

    # -- steps -------------------------------------------------------------------------------------------------

    def follow(self, optimizer: Optimizer, as_hook: Callable[[Hook], Hook]) -> None:
        """Begin to watch this optimizer: its weights identify checkpoints, and its `state_dict()` begins a save.

        `as_hook` wraps a method so that it is safe to register with torch.
        """
        self._optimizer = weakref.ref(optimizer)
        self._parameters = [weakref.ref(parameter) for parameter in parameters_of(optimizer)]
        self._training_thread = threading.get_ident()
        self._remove_hook()
        self._remove_hook = optimizer.register_state_dict_pre_hook(as_hook(self._at_state_dict)).remove

    def before_step(self, optimizer: Optimizer) -> None:
        """Prepare for an optimizer step: fingerprint the weights until it is known whether the script has resumed.

        After that, count a save that has begun as complete, and wait at the step of an injected fault.
        """
        if not self._record.is_training:
            self._before_step = fingerprint_of(optimizer, list(parameters_of(optimizer)))
            return
        if self._record.unconfirmed is not None and not self._has_save_failed:
            self._post(resumes.confirmed(self._record))
        self._gates.wait_at(self._record.step_after(self._steps_taken) + 1)

    def after_step(self, steps_taken: int, t: float) -> None:
        """Count a step that has ended at wall time `t`, and judge whether the script has resumed if that is open."""
        self._first_step_t = self._first_step_t or t
        if not self._record.is_training and self._before_step is not None:
            self._judge(self._before_step, t, may_load_later=steps_taken < self._record.steps_to_load)
        self._steps_taken = steps_taken

    def _judge(self, fingerprint: Fingerprint, t: float, *, may_load_later: bool) -> None:
        """Decide from a digest of the weights whether a restarted script has loaded its checkpoint, and tell the agent.

        A script that has ignored its checkpoint is stopped before it can overwrite it.

        With `may_load_later`, a script that hasn't loaded its checkpoint gets no verdict yet.
        """
        verdict, step = resumes.judge(self._record, fingerprint, self._steps_taken)
        record = replace(self._record, warm_up_steps=self._steps_taken, first_step_t=t)
        # A script that has taken steps without a verdict began without its checkpoint.
        if verdict is Verdict.IGNORED or (self._steps_taken and verdict is not Verdict.RESUMED):
            if may_load_later:
                return
            if self._is_checked:
                self._stop()
            verdict = Verdict.BEGAN_AGAIN
            step = record.initial.step if record.initial else 0
            record = replace(record, warm_up_steps=0, first_step_t=self._first_step_t)
        self._post(resumes.begun(record, verdict, Saved(step=step, fingerprint=fingerprint)))
        self._delete_backups()
        if verdict is Verdict.RESUMED:
            earlier_files.release()

    def _stop(self) -> NoReturn:
        """Stop a script that has ignored its checkpoint: restore the files that it has replaced, and tell the agent.

        The process then waits to be killed with all others: after an exception or a broken connection, a `finally`
        might save.
        """
        try:
            self._restore_backups()
        finally:
            self._post(replace(self._record, verdict=Verdict.IGNORED))
            os.kill(os.getpid(), signal.SIGSTOP)
            os._exit(EXIT_REFUSED)

    # -- saves -------------------------------------------------------------------------------------------------

    def _followed_parameters(self) -> list[torch.Tensor]:
        return [parameter for reference in self._parameters if (parameter := reference()) is not None]

    def _at_state_dict(self, optimizer: Optimizer) -> None:
        """Take the script's call of `optimizer.state_dict()` as the beginning of a save, once in each step."""
        if self._record.is_training and self._state_dict_at != self._steps_taken:
            self._state_dict_at = self._steps_taken
            self._begin_save(fingerprint_of(optimizer, self._followed_parameters()))

    def _begin_save(self, fingerprint: Fingerprint) -> None:
        """Record that a save of these weights has begun; it counts as a checkpoint only once it is confirmed."""
        saved = Saved(step=self._record.step_after(self._steps_taken), fingerprint=fingerprint)
        self._has_save_failed = False
        self._post(replace(self._record, unconfirmed=saved))

    @contextlib.contextmanager
    def saving(self, content: object) -> Generator[None]:
        """Watch a `torch.save` to a file in this context, and confirm the checkpoint if the file is a whole one."""
        is_whole_checkpoint = False
        with contextlib.suppress(*UNREADABLE):
            is_whole_checkpoint = self._before_save(content)
        try:
            yield
        except Exception:
            if is_whole_checkpoint:  # the script may continue without it, or try again
                self._has_save_failed = True
            raise
        if is_whole_checkpoint:
            self._post(resumes.confirmed(self._record))

    def _before_save(self, content: object) -> bool:
        """Note a save that has the trained weights; return whether it also has the optimizer's state.

        `content` is what the script passes to `torch.save`. Its tensors are recognized by their memory addresses.
        """
        optimizer = self._optimizer()
        if optimizer is None or threading.get_ident() != self._training_thread:  # the weights may be changing
            return False
        parameters = self._followed_parameters()
        if not self._record.is_training:
            self._judge(fingerprint_of(optimizer, parameters), SYSTEM.wall(), may_load_later=False)
        addresses = addresses_of(tensors_in(content))
        trained = addresses_of(parameter for parameter in parameters if parameter.requires_grad)
        if not trained or not trained <= addresses:
            return False
        if self._state_dict_at == self._steps_taken:
            return addresses_of(tensors_in(optimizer.state)) <= addresses
        self._begin_save(replace(fingerprint_of(optimizer, parameters), has_state=False, counter=0))
        return False

    # -- files that are replaced before it is known whether the script has resumed -----------------------------

    def keep_until_resumed(self, target: Path, is_overwritten: bool) -> None:
        """Keep the content of a file that is about to be replaced, until it is known that the script has resumed.

        A script may save before its first step, and so replace its checkpoint by its initial weights.

        `is_overwritten` means that the file is rewritten in place, so that a hard link is no backup.
        """
        record = self._record
        if record.is_training or not record.checkpoints or not self._is_checked:
            return
        backup = hidden_beside(target, record.checkpoints[-1].fingerprint.weights, "kept")
        if not is_overwritten:
            with contextlib.suppress(OSError):  # an earlier start has kept it, or the file system has no links
                os.link(target, backup)
        if not backup.exists():
            write_file(backup, lambda copy: shutil.copy(target, copy))
        if not self._kept:
            atexit.register(self._delete_backups)
        self._kept[target] = backup

    def _restore_backups(self) -> None:
        """Restore the files that the script has replaced before it turned out not to have loaded its checkpoint."""
        for target, backup in self._kept.items():
            file = StagedFile(target, hidden_beside(target, "0", "partial"))  # rank 0's staging folder
            file.publish(backup.replace(file.prepare(target.name)))
            file.clean_up()

    def _delete_backups(self) -> None:
        """Delete the backups of the files that the script has replaced before its first step, unless it has failed."""
        if hasattr(sys, "last_exc"):  # the script has failed, and its next start needs them
            return
        while self._kept:
            with contextlib.suppress(OSError):
                self._kept.popitem()[1].unlink()
