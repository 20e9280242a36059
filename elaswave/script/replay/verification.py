"""Checks the replay of a resumed run: its first step must give the weights that the earlier run got in that step.

Inspections may miss something that the script has changed. New workers are compared with the others, but a resumed run
has nobody. So when the step after a checkpoint is done, its digest is written into that checkpoint's folder.

That file is `next_step.json`. It needs exact numerics, and a checkpoint that was written at a stop has none. If the
step differs, the run restarts and replays all steps. If the script or the settings have changed, it only says that the
step differs. The check misses an effect that shows only later, as with a learning rate of 0.
"""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from elaswave.base.log import worker_log
from elaswave.core.identity import digest_of, versions
from elaswave.core.member import Member
from elaswave.core.wrong_results import note_left_out
from elaswave.errors import ConfigError
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.status import LoopStatus
from elaswave.script.replay.fallback import Fallback
from elaswave.script.replay.modes import Mode
from elaswave.script.replay.replay import Replay
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import RESUME_SETTING

NEXT_STEP_FILE = "next_step.json"
FILE_BYTES_MAX = 1 << 20
NAMED_MAX = 3
NO_EFFECT = ("checkpoint.", "elasticity.", "snapshot.")  # beginnings of the settings that change no bit
Reference = Mapping[str, Any]  # the content of that file


def read_reference(checkpoint: Path) -> Reference | None:
    """Return the number, digest and setup of the step that followed a checkpoint, from `next_step.json`.

    Returns None if the run has ended with this checkpoint, or the file is left over from another one of this name.
    """
    with suppress(OSError, ValueError, KeyError, TypeError), (checkpoint / NEXT_STEP_FILE).open("rb") as file:
        stored = json.loads(file.read(FILE_BYTES_MAX))
        if stored["run"] == folders.run_of(checkpoint):
            return {"step": int(stored["step"]), "digest": str(stored["digest"]), "setup": dict(stored["setup"])}
    return None


class Verification:
    """Writes the digest of the step after each checkpoint, and compares a resumed run's first step with it.

    Attributes:
        reference: the result that the next step must give; all workers of a resumed run have it.
    """

    def __init__(
        self, member: Member, workers: ActiveWorkers, replay: Replay, status: LoopStatus, fallback: Fallback
    ) -> None:
        """Prepare the check that a resumed run's first step gives the same weights as in the earlier run."""
        self._member = member
        self._workers = workers
        self._replay = replay
        self._status = status
        self._fallback = fallback
        self.reference: Reference | None = None
        self._checkpoint_step: int | None = None  # of the last checkpoint, until its reference is written
        self._digest = ""  # of the weights after the step that follows that checkpoint

    def _setup(self) -> dict[str, str]:
        """Return digests of all that is known to decide the bits of a step, by name."""
        setup = {**self._member.identity, **versions(self._member.device_kind)}
        return {name: digest_of(value) for name, value in setup.items() if not name.startswith(NO_EFFECT)}

    # -- the run that writes checkpoints -------------------------------------------------------------------------

    def note_checkpoint(self) -> None:
        """Note that a checkpoint of the last step was written, or is being written, and so needs a reference."""
        if self._member.is_exact and self._member.step != self._checkpoint_step:
            self._checkpoint_step = self._member.step
            self._digest = ""

    def record(self, *, is_noisy: bool) -> None:
        """Write the digest of the step after the last checkpoint into its folder, once that checkpoint is complete.

        A resumed run is checked against it. Call this after each step. Nothing is written if the run `is_noisy`: its
        kernels aren't deterministic.
        """
        step = self._checkpoint_step
        checkpoints = self._member.checkpoints
        if step is None or not self._workers.is_first or is_noisy:
            return
        if self._member.step == step + 1:
            self._digest = self._status.weights_digest
        if not self._digest or checkpoints.is_writing:
            return
        folder = checkpoints.path_of(step)
        if folders.is_remote(folder) and (self._member.step - step).bit_count() > 1:
            return  # try only after 1, 2, 4... steps: if the store is unreachable, every request takes seconds
        with suppress(OSError):  # a full disk must not end the training
            if folders.run_of(folder) == checkpoints.run:
                self._checkpoint_step = None
                reference = {"run": checkpoints.run, "step": step + 1, "digest": self._digest, "setup": self._setup()}
                folders.write_file(folder / NEXT_STEP_FILE, json.dumps(reference))

    # -- the resumed run -----------------------------------------------------------------------------------------

    def check(self, step: int) -> None:
        """Compare the weights after a resumed run's first step with the reference, before the step is committed.

        If they differ and skips may be the cause, this process ends for a restart, or raises ConfigError. Any other
        difference gives at most a warning.
        """
        reference = self.reference
        self.reference = None
        if reference is None or reference["step"] != step or not self._member.is_exact:
            return
        if self._status.weights_digest == reference["digest"]:
            return
        problem = f"step {step} has given other weights than in the run that wrote the checkpoint"
        setup = self._setup()
        changed = [name for name in setup | reference["setup"] if setup.get(name) != reference["setup"].get(name)]
        has_skipped = self._replay.mode is Mode.FEW and self._replay.journal.has_skips
        if has_skipped and not changed:
            self._fallback.restart_job(problem)
            why = f"{problem}; --elasticity.script_state=replay replays all steps before it"
            raise ConfigError(RESUME_SETTING, str(self._member.checkpoints.origin), why)
        if not self._status.is_main:
            return
        if not changed and self._replay.mode is Mode.NONE and self._replay.is_recorded:
            note_left_out(f"{problem}: the resumed run has replayed no step, and may lack what these have set up")
        elif not changed:
            worker_log.warning(f"{problem}, with the same script and settings: data, files or the machine may differ")
        elif has_skipped:
            worker_log.warning(
                f"{problem}, as expected with another {', '.join(changed[:NAMED_MAX])}. If that should change nothing, "
                "resume with --elasticity.script_state=replay"
            )
