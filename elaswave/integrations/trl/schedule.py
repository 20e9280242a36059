"""Computes when TRL's trainers generate, and in which steps they learn from each generation (pure).

Each of TRL's processes generates for `steps_per_generation` micro-batches at once, and goes through these
`num_iterations` times. Its optimizer steps after `gradient_accumulation_steps` micro-batches, wherever that is. A batch
of the job is a run of micro-batches of one such process that lies within one step and one generation.

If a run begins with an `on_substep_end` hook, each substep is a batch of its own, so that the hook runs between the
substeps and sees all ranks. Its dropout therefore differs from that of a run without the hook, and a sharded model is
gathered for each substep. In the hook, `.grad` is not yet divided by the accumulation. TRL's metrics and
`num_input_tokens_seen` are complete only at the step's end.

With iterable data, or in a resumed run that has begun without the hook, substeps that share a generation stay one
batch. The hook then runs after all batches of a step, and a message says so.
"""

import math
from dataclasses import dataclass
from typing import Any, NamedTuple

from elaswave.errors import NotElastic


class GenerationUse(NamedTuple):
    """The generation that a batch learns from, and how many other steps learn from it."""

    generation: int  # its index in the epoch, counted over all processes
    micro_step: int  # the index in the epoch of the batch's first micro-step, as one process counts
    is_first: bool  # whether this is the first batch that uses the generation
    steps_before: int  # earlier steps that have used it
    steps_after: int
    first_batch: int  # the index in the epoch of the first batch that uses the generation


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """The layout of a trainer's generations, micro-steps and optimizer steps over the batches of the job."""

    workers: int  # the job's initial number of workers, which TRL sees as its processes
    accumulation: int
    parts: int = 1  # micro-batches of a generation
    iterations: int = 1
    is_by_substep: bool = False  # each micro-batch is a batch of the job, so that hooks can run between them

    @property
    def period(self) -> int:
        """The number of micro-steps from one generation to the next."""
        return self.parts * self.iterations

    @property
    def micro_steps(self) -> int:
        """The number of micro-steps in a batch."""
        return 1 if self.is_by_substep else math.gcd(self.accumulation, self.period)

    @property
    def repeats(self) -> int:
        """The number of batches that use the same generation."""
        return self.period // self.micro_steps

    @property
    def batches_per_step(self) -> int:
        return self.workers * self.accumulation // self.micro_steps

    def generation_use(self, batch: int) -> GenerationUse:
        """Return which generation a batch uses, given the batch's number in the epoch.

        The batches of all processes for the same micro-steps are adjacent.
        """
        index_in_process, process = divmod(batch, self.workers)
        micro_step = index_in_process * self.micro_steps
        cycle, offset = divmod(micro_step, self.period)
        step = micro_step // self.accumulation
        first_step = cycle * self.period // self.accumulation
        last_step = ((cycle + 1) * self.period - 1) // self.accumulation
        return GenerationUse(
            generation=cycle * self.workers + process,
            micro_step=micro_step,
            is_first=offset == 0,
            steps_before=step - first_step,
            steps_after=last_step - step,
            first_batch=cycle * self.repeats * self.workers + process,
        )


def check_generation_batch(args: Any, workers: int) -> None:
    """Raise NotElastic if a config of TRL would spread the completions of a prompt over several workers.

    Call this before the config derives its sizes.
    """
    if not all(hasattr(args, name) for name in ("generation_batch_size", "steps_per_generation", "num_generations")):
        return
    parts = args.steps_per_generation or args.gradient_accumulation_steps
    completions = (args.generation_batch_size or 0) // workers or args.per_device_train_batch_size * parts
    remedy = "raise per_device_train_batch_size or gradient_accumulation_steps"
    _check_groups(completions, args.num_generations, workers, remedy)
    if args.do_eval and args.eval_strategy != "no":
        group = getattr(args, "num_generations_eval", None) or args.num_generations
        _check_groups(args.per_device_eval_batch_size, group, workers, "raise per_device_eval_batch_size")


def _check_groups(completions: int, group: int | None, workers: int, remedy: str) -> None:
    """Refuse groups that TRL would spread over several processes; it refuses other sizes itself."""
    if group and completions % group and not completions * workers % group:
        reason = f"one worker scores all completions of a prompt, and has {completions}"
        raise NotElastic("TrainingArguments.num_generations", group, reason, f"{remedy} to make that a multiple")
