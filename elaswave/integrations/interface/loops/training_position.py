"""The position of a training of Accelerate or Fabric, which the framework's checkpoints save and resume."""

import weakref
from typing import Any

from torch.utils.data import DataLoader

from elaswave.engines.selection import loop_for_kept_models
from elaswave.integrations.interface import checkpointing
from elaswave.integrations.interface.launched import role
from elaswave.integrations.interface.loops.loop_checks import LoopChecks, Rounds
from elaswave.job import loop_of
from elaswave.launch.unedited import start_seed
from elaswave.script.data import bookmark
from elaswave.state.checkpoint import migrate


class TrainingPosition:
    """Counts the epochs of a `BatchwiseTraining`, and decides at which batch the next one begins."""

    def __init__(self, training: Rounds, checks: LoopChecks, fallback_seed: int) -> None:
        """Start at the first epoch, until a checkpoint is resumed."""
        self._training: Rounds = weakref.proxy(training)  # a cycle would keep its models in memory
        self._checks = checks
        self._fallback_seed = fallback_seed
        self._epochs_begun = 0
        self._resumed_state: dict[str, Any] | None = None

    @property
    def rounds_before_resume(self) -> int:
        """A rank's batches before the checkpoint that the next loop resumes; 0 unless that lies within an epoch."""
        saved = self._resumed_state or {}
        return saved["place"][1] // self._training.data_ranks if saved.get("is_within_epoch") else 0

    def begin_epoch(self, loader: DataLoader, skipped: int) -> int:
        """Return the next epoch's number, and move the loader to a checkpoint's position, or `skipped` batches in.

        A checkpoint's epoch continues only if the script skips batches. Otherwise the following epoch begins.
        """
        training = self._training
        job = training.job
        workers = training.data_ranks
        saved = self._resumed_state
        self._resumed_state = None
        self._epochs_begun = self._epochs_begun or loop_of(job).status.first_index  # see `Job.resume_epoch`
        resumes_within_epoch = saved is not None and skipped > 0
        epoch = self._epochs_begun - 1 if resumes_within_epoch else self._epochs_begun
        start = {"loop": epoch, "before": job.step, "step": job.step, "place": (epoch, skipped * workers)}
        start |= migrate.marks(saved)
        if saved is not None:
            start |= {"before": saved["step"], "step": saved["step"], "seed": saved.get("seed", self._fallback_seed)}
            has_other_parts = training.splits_batches and saved.get("counted", [workers])[0] != workers
            if resumes_within_epoch and "place" in saved and not has_other_parts:
                if saved["counted"] != [workers, training.accumulate]:
                    self._checks.check_skipped(saved["place"][1], skipped)  # a place is (epoch, batch)
                start |= {"place": saved["place"], "stream": saved["stream"]}
        if saved is not None or skipped:
            bookmark.resume(loader, start)
        self._epochs_begun = epoch + 1
        return epoch

    def state(self) -> dict[str, Any]:
        """Return the position of the training as JSON for a framework's checkpoint; `resume` takes it back."""
        training = self._training
        job_state = checkpointing.state(training.job)
        position = job_state.pop("position") or {"step": 0}
        return {
            "epochs": self._epochs_begun,
            "is_within_epoch": training.is_training and not training.is_in_last_round,
            "counted": [training.data_ranks, training.accumulate],
            **training.loader_epochs.state(),
            **job_state,
            **position,
        }

    def resume(self, state: dict[str, Any]) -> None:
        """Let the next training loop continue from a checkpoint's `state`, with its epoch and trackers."""
        training = self._training
        start_seed.follow(state)
        self._resumed_state = state
        self._epochs_begun = state["epochs"]
        training.loader_epochs.resume(state)
        training.reading.resume(state if state["step"] else None)
        loop = loop_for_kept_models(training.job)
        loop.gradients.resume(state["exponents"])
        loop.reports.trackers.resume(state.get("trackers", {}), logs=role.is_main())
