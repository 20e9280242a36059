"""What is known of a script's steps and checkpoints, and whether it has resumed after a restart (pure).

A checkpoint is known by a fingerprint of the weights at the time of its save, so its format and place don't matter.
The weights with which a restarted script takes its first step tell which one it has loaded.

- With the weights of a checkpoint, or an optimizer that has counted steps, it has resumed.
- With its initial weights, it starts over if there is no checkpoint, and is stopped if there is one.
- With other weights and a new optimizer, it is stopped if it has saved the optimizer's state. So is a script that saves
  its optimizer and loads only its weights, if rank 0's shard changes with `WORLD_SIZE`.
- With anything else, such as unseeded weights in a script that saves no optimizer, it continues with a warning.
"""

import shlex
from dataclasses import dataclass, replace
from enum import StrEnum

from elaswave.base.formatting import counted
from elaswave.errors import ConfigError
from elaswave.launch.launch_settings import RESUME_ARGS, RESUME_CHECK

CHECKPOINTS_MAX = 6  # two records are a part of a node's announcement, whose size is limited
WARM_UP_STEPS_MAX = 32  # steps with which a script may warm its kernels before it loads its checkpoint


@dataclass(frozen=True, slots=True, kw_only=True)
class Fingerprint:
    """What identifies the weights and the state of an optimizer on rank 0."""

    weights: str  # a digest of samples
    has_state: bool = False  # such as momentum; in a checkpoint: it was saved, too
    counter: int = 0  # its own count of steps, which doesn't depend on the sharding; 0 if it has none


@dataclass(frozen=True, slots=True, kw_only=True)
class Saved:
    step: int
    fingerprint: Fingerprint


class Verdict(StrEnum):
    """How one start of the script has begun."""

    PENDING = "pending"
    FIRST = "first"  # no earlier start has taken a step
    RESUMED = "resumed"
    BEGAN_AGAIN = "began again"
    UNKNOWN = "unknown"
    IGNORED = "ignored"  # it has not loaded its checkpoint, and must not continue


@dataclass(frozen=True, slots=True, kw_only=True)
class ResumeRecord:
    """What is known of a script's steps and checkpoints, and of how its present start has begun.

    Rank 0 updates it while the script runs, and the agents carry it from one start to the next.
    """

    start: int = 1  # counts the starts of all processes
    revision: int = 0  # counts rank 0's updates in this start
    reached_step: int = 0  # by the start before, until this one has stopped
    initial: Saved | None = None  # with which the first start began
    checkpoints: tuple[Saved, ...] = ()  # the newest is the last
    unconfirmed: Saved | None = None  # its save has begun, and may not have ended
    steps_to_first_save: int = 0
    verdict: Verdict = Verdict.PENDING
    from_step: int = 0  # after which this start began
    warm_up_steps: int = 0  # that it took before
    first_step_t: float = 0.0  # wall time at which it had done the next one
    began_t: float = 0.0  # the `first_step_t` of the first start
    most_steps: int = 0  # that any start has taken

    @property
    def order(self) -> tuple[int, int, int]:
        """The sort key of records: the greater of two knows more."""
        return self.start, self.revision, self.reached_step

    @property
    def is_training(self) -> bool:
        return self.verdict not in (Verdict.PENDING, Verdict.IGNORED)

    @property
    def checkpoint_step(self) -> int:
        return self.checkpoints[-1].step if self.checkpoints else 0

    @property
    def lost_steps(self) -> int | None:
        """The number of steps that the restart before this start has lost; None if that isn't known."""
        is_known = self.verdict in (Verdict.RESUMED, Verdict.BEGAN_AGAIN)
        return max(0, self.reached_step - self.from_step) if is_known else None

    @property
    def steps_to_load(self) -> int:
        """The number of warm-up steps that a restarted script may take before it must have loaded its checkpoint.

        They end one step before its first save, which could overwrite that checkpoint.
        """
        return min(WARM_UP_STEPS_MAX, self.steps_to_first_save - 1)

    def step_after(self, steps_taken: int) -> int:
        """Return the step of the training when a process of this start has taken `steps_taken` steps."""
        return self.from_step + max(0, steps_taken - self.warm_up_steps) if self.is_training else self.reached_step


def judge(record: ResumeRecord, before_step: Fingerprint, steps_taken: int = 0) -> tuple[Verdict, int]:
    """Decide whether a restarted script has loaded a checkpoint, by comparing its weights with the recorded ones.

    Return the verdict, and the step from which the script goes on.

    Args:
        record: the fingerprints of the script's initial weights and of its checkpoints.
        before_step: the fingerprint of the weights and the optimizer just before a step.
        steps_taken: the steps of this process before that fingerprint.
    """
    # Distributed checkpoints create an optimizer's state by an empty step, which its counter includes.
    loaded_counter = before_step.counter if before_step.counter > steps_taken + 1 else 0
    if record.initial is None:
        return Verdict.FIRST, loaded_counter
    initial = record.initial.fingerprint
    is_initial = before_step.weights == initial.weights or 0 < loaded_counter == initial.counter + steps_taken
    lacks_state = not before_step.has_state and _saves_state(record)
    lacks_state |= not loaded_counter and any(saved.fingerprint.counter > 1 for saved in record.checkpoints)
    newest_first = [*filter(None, [record.unconfirmed]), *reversed(record.checkpoints)]
    matches = [saved for saved in newest_first if saved.fingerprint.weights == before_step.weights]
    if loaded_counter and not is_initial:  # with another number of processes, rank 0 has another shard
        matches += [saved for saved in newest_first if saved.fingerprint.counter == loaded_counter]
    if matches and not (is_initial and lacks_state):
        return Verdict.RESUMED, matches[0].step
    if is_initial or lacks_state:
        return Verdict.IGNORED if record.checkpoints else Verdict.BEGAN_AGAIN, record.initial.step
    if loaded_counter:  # a checkpoint that the record lacks
        return Verdict.RESUMED, loaded_counter
    return Verdict.UNKNOWN, record.reached_step


def _saves_state(record: ResumeRecord) -> bool:
    """Return whether any of the script's checkpoints includes the optimizer's state."""
    return any(saved.fingerprint.has_state for saved in record.checkpoints)


def begun(record: ResumeRecord, verdict: Verdict, beginning: Saved) -> ResumeRecord:
    """Return the record updated for a script that has begun to train, at the step and weights of `beginning`.

    `verdict` says whether the script has resumed from a checkpoint or started over.

    Checkpoints of later steps are dropped: they belong to a training that was given up.
    """
    if verdict is Verdict.RESUMED and record.unconfirmed is not None and record.unconfirmed.step == beginning.step:
        record = confirmed(record)
    return replace(
        record,
        verdict=verdict,
        from_step=beginning.step,
        initial=record.initial or beginning,
        began_t=record.began_t or record.first_step_t,
        checkpoints=tuple(saved for saved in record.checkpoints if saved.step <= beginning.step),
        unconfirmed=None,
    )


def confirmed(record: ResumeRecord) -> ResumeRecord:
    """Return the record of a script's checkpoints, with its pending save (`unconfirmed`) now counted as complete.

    A save of weights alone doesn't count if the script's checkpoints have the optimizer's state.
    """
    saved = record.unconfirmed
    if saved is None or record.initial is None:
        return record
    if _saves_state(record) and not saved.fingerprint.has_state:  # an export beside its checkpoints
        return replace(record, unconfirmed=None)
    older = [checkpoint for checkpoint in record.checkpoints if checkpoint.step != saved.step]
    return replace(
        record,
        checkpoints=(*older, saved)[-CHECKPOINTS_MAX:],
        unconfirmed=None,
        steps_to_first_save=record.steps_to_first_save or saved.step - record.initial.step,
    )


def stopped(record: ResumeRecord, steps_taken: int) -> ResumeRecord:
    """Return the record with the step that this start has reached after `steps_taken` steps."""
    return replace(
        record,
        revision=record.revision + 1,
        reached_step=record.step_after(steps_taken),
        most_steps=max(record.most_steps, steps_taken),
    )


def with_steps_of_other_rank(stored: ResumeRecord, steps_taken: int) -> ResumeRecord:
    """Return a stored record, advanced to the step that a surviving rank has reached after `steps_taken` steps.

    Rank 0's node doesn't store the record at every step, so its step may be out of date.
    """
    return replace(stored, reached_step=max(stored.reached_step, stored.step_after(steps_taken)))


def for_next_start(record: ResumeRecord) -> ResumeRecord:
    return replace(record, start=record.start + 1, revision=0, verdict=Verdict.PENDING)


def split_arguments(text: str, source: str = RESUME_ARGS) -> list[str]:
    try:
        return shlex.split(text)
    except ValueError as error:
        raise ConfigError(source, text, f"{str(error).lower()}; write the arguments as in a shell") from None


def arguments_for(record: ResumeRecord, text: str) -> list[str]:
    """Return the arguments to add to the script's own, once it has a checkpoint; `text` is `--resume-args`."""
    if not record.checkpoints:
        return []
    return [word.replace("{step}", str(record.checkpoint_step)) for word in split_arguments(text)]


def describe_restart(record: ResumeRecord, script: str) -> str:
    """Return the message that tells the user from which step a restarted script goes on, and how many are lost."""
    if record.lost_steps is None:
        return f"{script} restarted with weights that were not seen before: it is not known whether it has resumed"
    lost = f"{counted(record.lost_steps, 'step')} {'is' if record.lost_steps == 1 else 'are'} lost"
    if record.verdict is Verdict.RESUMED:
        return f"{script} resumed from its checkpoint of step {record.from_step}; {lost}"
    return f"{script} started over from step {record.from_step}; {lost}"


def describe_stop(record: ResumeRecord, script: str, resume_args: str) -> str:
    """Return the error, with remedies, for a script that was stopped as it restarted without its checkpoint."""
    added = shlex.join(arguments_for(record, resume_args))
    despite = f", although it was given {added}" if added else ""
    return (
        f"{script} restarted without loading its checkpoint of step {record.checkpoint_step}{despite}, and was stopped "
        "so that it doesn't overwrite it. To continue from that checkpoint, add the script's own arguments for "
        "resuming after its name. For a job that begins without a checkpoint, give them as --resume-args='...' "
        f"(with torchrun: {RESUME_ARGS}). {RESUME_CHECK}=0 lets a script start over; see docs/unedited.md"
    )
