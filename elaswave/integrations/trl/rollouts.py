"""Steps of TRL's trainers that learn from what they generate.

Each worker generates and scores for its own batches. The result is kept with the step, so it is the same for whoever
computes the batch again: after a failure, to compare gradients, or in a later step. Rewards may be random, and
most of a step's time goes into generating.

The results stay in the run folder while a step needs them, so a run is bitwise identical to one without failures that
got the same answers. A checkpoint has the generations that later steps use, in `rollouts/`. Losses per token are means
over all tokens of the step.

A batch is computed as by a single process. With a colocated vLLM that also holds in an evaluation, so its batches must
have whole groups of completions, too. A sharded model is gathered on each worker while it generates and scores.
"""

import copy
from collections.abc import Callable, Generator, Iterable, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import IterableDataset

from elaswave.base.log import worker_log
from elaswave.errors import NotElastic
from elaswave.integrations.interface import checkpointing
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.internals import TRL_INTERNALS
from elaswave.integrations.trainer import sampling
from elaswave.integrations.trainer.attributes import overrides, shadowed
from elaswave.integrations.trainer.generation import unsharded_weights
from elaswave.integrations.trainer.metrics import is_trl_trainer, metric_lists
from elaswave.integrations.trainer.model_parallel import NOT_ELASTIC
from elaswave.integrations.trainer.steps import StepAbandoned, TrainerSteps, has_hook
from elaswave.integrations.trl.metrics import (
    BatchMetrics,
    add_metrics,
    capturing_table,
    combine,
    show_tables,
    take_metrics,
)
from elaswave.integrations.trl.schedule import GenerationUse, Schedule
from elaswave.job import Job
from elaswave.script.loop.kind import BY_SUBSTEP_KEY
from elaswave.script.loop.steps.step import Step
from elaswave.script.once_store import Span

ROLLOUTS_FOLDER = "rollouts"  # in a checkpoint: generations that later steps use
PER_TOKEN_LOSSES = (
    "cispo",
    "dapo",
    "vespo",
    None,
)  # kinds of loss that are divided by the tokens of a whole generation
CROSS_BATCH_ARGUMENTS: dict[str, Callable[[Any], bool]] = {
    "scale_rewards": lambda value: value == "batch",
    "multi_objective_aggregation": lambda value: value == "normalize_then_sum",
    "top_entropy_quantile": lambda value: value < 1,
}
"""Arguments with which TRL normalizes over the batches of all its processes."""
CORRECTION_NOTICE = (
    "the checkpoint is of a release that generated several times for each prompt; from here on the training is that "
    "of TRL"
)
ALONE_IN_BATCHES = (
    "{name} computes each batch as a single process, so that any worker can: its reward functions and its loss see a "
    "world size of 1; see docs/transformers.md#how-generation-works"
)
LATE_HOOKS = (
    "would run behind all batches of a step, as the data has no length, or the run has begun without that hook",
    "use on_pre_optimizer_step",
)
OTHER_SIZES_ADVICE = (
    "so prompts may be left out or come again; if the run began with N workers and generation_batch_size, start it "
    "with ELASWAVE_WORKERS=N"
)


def check_trainer(trainer: Any) -> None:
    """Raise NotElastic for a trainer of TRL that the installed release doesn't let elaswave adapt."""
    if not is_trl_trainer(trainer):
        return
    classes = {base.__name__ for base in type(trainer).__mro__ if base.__module__.startswith("trl.")}
    if "OnlineDPOTrainer" in classes:  # it would train with the mean of gradients that it means to add up
        raise NotElastic("trainer", type(trainer).__name__, "is not in the tested release of TRL", "use GRPO or RLOO")
    check_releases(TRL_INTERNALS.for_classes(classes))


def generates(trainer: Any) -> bool:
    """Return whether this is one of TRL's trainers that learn from what they generate."""
    return is_trl_trainer(trainer) and hasattr(trainer, "_generate_and_score_completions")


def steps_of(trainer: Any, job: Job, workers: int, checkpoint: str | None, position: Any) -> TrainerSteps:
    """Return the object that computes the steps of a training, which may resume a `checkpoint` at `position`."""
    args = trainer.args
    accumulation = args.gradient_accumulation_steps
    plain_steps = sampling.SampledSteps if overrides(trainer, *sampling.METHODS) else TrainerSteps
    if not is_trl_trainer(trainer):
        return plain_steps(trainer, job, workers)
    iterations = getattr(args, "num_iterations", None) or 1
    parts = getattr(args, "steps_per_generation", None) or accumulation
    if generates(trainer):
        if trainer.accelerator.parallelism_config is not None:
            reason = f"generates, which {NOT_ELASTIC}"
            raise NotElastic("trainer", type(trainer).__name__, reason, "use FSDP or ZeRO alone")
        marks = checkpointing.marks_of_run(job, position, [trainer.model])
        is_wanted = has_hook(trainer, "on_substep_end") and not isinstance(trainer.train_dataset, IterableDataset)
        schedule = Schedule(
            workers=workers,
            accumulation=accumulation,
            parts=parts,
            iterations=iterations,
            is_by_substep=is_wanted if marks is None else BY_SUBSTEP_KEY in marks,
        )
        return Rollouts(trainer, job, schedule, checkpoint)
    if hasattr(trainer, "_buffered_inputs") and parts * iterations > 1:
        reason = "generates for several batches at once, which is elastic only in GRPO, RLOO and distillation"
        remedy = "set gradient_accumulation_steps, steps_per_generation and num_iterations to 1"
        raise NotElastic("trainer", type(trainer).__name__, reason, remedy)
    return plain_steps(trainer, job, workers)


class Rollouts(TrainerSteps):
    """Steps of GRPO and its like, which generate and score for several micro-batches; that result is kept as a whole.

    It has the log-probabilities of the weights that have generated, which no later step could compute. A batch has
    whole groups of completions, so it is computed as by the only process, and weighted by its items.
    """

    def __init__(self, trainer: Any, job: Job, schedule: Schedule, checkpoint: str | None) -> None:
        """Set up the steps, and raise NotElastic for data or arguments that need batches to be computed together."""
        super().__init__(trainer, job, schedule.workers)
        self.batches_per_step = schedule.batches_per_step
        self.micro_steps = schedule.micro_steps
        self.is_by_substep = schedule.is_by_substep
        self.schedule = schedule
        self._table = dict[str, Any]()
        self._unsharded_weights = ExitStack()  # of a sharded model, while a batch generates
        self._saved_rollouts = Path(checkpoint, ROLLOUTS_FOLDER) if checkpoint else None
        self._current: tuple[Step, GenerationUse] | None = None
        self._generates_by_step = not hasattr(trainer.args, "steps_per_generation")  # as distillation does
        if schedule.repeats > 1 and isinstance(trainer.train_dataset, IterableDataset):
            reason = "does not tell its length, so later steps can't use what was generated"
            remedy = "let steps_per_generation times num_iterations divide gradient_accumulation_steps"
            raise NotElastic("train_dataset", type(trainer.train_dataset).__name__, reason, remedy)
        for name, is_set in CROSS_BATCH_ARGUMENTS.items():
            value = getattr(trainer.args, name, None)
            if value is not None and is_set(value) and schedule.workers > 1:
                reason = "needs statistics over the batches of all processes, but each is computed alone"
                raise NotElastic(f"TrainingArguments.{name}", value, reason, "leave it out")

    @contextmanager
    def training(self) -> Generator[None]:
        """Let the trainer generate through `_generate` in this context."""
        if self.ranks > 1:
            role.tell(ALONE_IN_BATCHES.format(name=type(self._trainer).__name__))
        self._plain_generate = self._trainer._generate_and_score_completions
        with shadowed(self._trainer, _generate_and_score_completions=self._generate):
            yield

    def resume(self, saved: Mapping[str, Any]) -> list[int] | None:
        """Return `steps_per_generation` and `num_iterations` for checkpoints; warn if the `saved` run had others."""
        generation = [self.schedule.parts, self.schedule.iterations]
        before = saved.get("generation")
        if saved and role.is_main():
            if before is None and self.schedule.accumulation * self.schedule.period > 1:
                worker_log.warning(CORRECTION_NOTICE)
            elif before not in (None, generation):
                worker_log.warning(
                    f"the checkpoint has steps_per_generation and num_iterations {before}, {OTHER_SIZES_ADVICE}"
                )
        return generation

    def _generates_in(self, step: Step) -> bool:
        """Return whether a batch of this step generates new completions, and doesn't reuse earlier ones."""
        return any(self.schedule.generation_use(number).is_first for number in step.batches)

    def sample(self, step: Step) -> None:
        """Do nothing, as each batch is sampled and weighted by itself."""

    def _compute_batches(self, model: Any, step: Step) -> Iterable[None]:
        """Generate and train for each of this worker's batches, and collect TRL's metrics of each with the step.

        This yields where `on_substep_end` is due, unless a batch spans several substeps.
        """
        trainer = self._trainer
        trainer._last_loaded_step = -1  # a replay may have given a colocated vLLM its untrained weights
        lists = metric_lists(trainer)
        self._earlier_metrics = {name: list(values) for name, values in lists.items()}
        take_metrics(lists)
        if self.substeps_in(step) > 1 and has_hook(trainer, "on_substep_end"):
            if self.micro_steps == 1:
                self._runtime.pause_between_rounds(step)
            else:
                raise NotElastic("a callback", "on_substep_end", *LATE_HOOKS)
        for inputs in step:
            if self._runtime.is_pause(inputs):
                yield
                continue
            # A replay computes nothing, as even a reward function may ask a server.
            if self._runtime.skip_replayed_batch():
                continue
            self._table = {}
            with (
                suppress(StepAbandoned),
                self._unsharded_weights,
                world.alone(),
            ):  # the job notices a failure afterwards
                self._unsharded_weights.enter_context(unsharded_weights(trainer, self._job))
                completions, tokens = self._compute_rollout(model, step, inputs)
                metrics = take_metrics(metric_lists(trainer))
                step.collect(BatchMetrics(metrics=metrics, completions=completions, tokens=tokens, table=self._table))

    def _end_step(self, step: Step) -> float:
        """Give the trainer the metrics and completions of all workers' batches to log, and return the step's loss.

        If several batches each have a part of the loss, it and the gradients are rescaled to sums.
        """
        trainer = self._trainer
        workers = self.schedule.workers
        lists = metric_lists(trainer)
        lists.clear()
        lists.update(self._earlier_metrics)
        for start in range(0, len(step.collected), workers):
            add_metrics(lists, combine(step.collected[start : start + workers]))
        if self._generates_in(step):
            lists["num_tokens"] = [trainer.state.num_input_tokens_seen]
        show_tables(trainer, [batch["table"] for batch in step.collected])
        num_parts = self.schedule.repeats if self._generates_by_step else 1
        if num_parts > 1:
            self._runtime.scale_gradients(num_parts)
        return step["loss"] * num_parts

    def loader(self, plain: Any) -> Any:
        """Return a loader that repeats the prompts for each batch, where TRL's own does so for each micro-step."""
        trainer = self._trainer
        schedule = self.schedule
        size = trainer._train_batch_size * schedule.parts
        args = copy.copy(trainer.args)
        args.per_device_train_batch_size = size
        args.gradient_accumulation_steps = 1
        args.steps_per_generation = 1
        args.num_iterations = schedule.repeats
        args.generation_batch_size = size * (schedule.workers if schedule.repeats > 1 else 1)  # repeated as a whole
        if self._generates_by_step:  # it multiplies its sizes by the accumulation, and repeats as often
            args.gradient_accumulation_steps = schedule.repeats
            args.per_device_train_batch_size = args.generation_batch_size // schedule.repeats
            size //= schedule.repeats
        with shadowed(trainer, args=args, num_iterations=schedule.repeats, _train_batch_size=size), world.alone():
            return trainer.get_train_dataloader()

    def save(self, checkpoint: Path) -> None:
        """Add the generations that later steps will still learn from to a checkpoint."""
        if (position := checkpointing.state(self._job)["position"]) is not None:
            self._runtime.once.store.save(position["step"], checkpoint / ROLLOUTS_FOLDER)

    def _compute_rollout(self, model: Any, step: Step, inputs: Any) -> tuple[int, int]:
        """Train on a batch's part of its generation; return the generation's size and the completion tokens used.

        TRL's own buffer of generations is cleared before and after, as any worker may get the next batch.
        """
        trainer = self._trainer
        use = self.schedule.generation_use(step.batch_number)
        self._current = step, use
        trainer._buffered_inputs = None  # so TRL asks for a generation, whatever this worker has computed before
        if not use.is_first:
            model.train()
            trainer._prepare_inputs(inputs)
            self._runtime.once.reseed(step.number, step.batch_number)  # dropout differs from step to step
        trainer.current_gradient_accumulation_steps = self.micro_steps
        sampled, items = self._as_sampled(inputs)
        if items is not None:
            step.weigh(items)
            items = torch.as_tensor(items).clamp(min=1)
        self._train_on(model, step, sampled, items)
        parts: Any = trainer._buffered_inputs
        used = [parts[(use.micro_step + number) % len(parts)] for number in range(self.micro_steps)]
        tokens = torch.stack([part["completion_mask"].sum() for part in used]).sum()
        self._current = None
        trainer._buffered_inputs = None
        trainer._step = 0  # the same on all workers, so that it need not be sent to a new worker
        return len(inputs), int(tokens)

    def _generate(self, inputs: Any) -> Any:
        """Return the scored completions for the current batch from the job's cache, and generate them on a miss.

        This replaces `_generate_and_score_completions`.
        """
        trainer = self._trainer
        if self._current is None or not trainer.model.training:
            return self._plain_generate(inputs)
        step, use = self._current
        once = self._runtime.once
        span = Span(step.number - use.steps_before, step.number + use.steps_after)
        name = f"rollout-{step.epoch}-{use.generation}"
        if self.schedule.repeats > 1 and not use.steps_before:  # in a smaller job, a later batch may come here first
            self._runtime.seed_as_batch(step, use.first_batch - step.batches.start)
        rollout = once.get_shared(name, span, partial(self._new_rollout, inputs), self._saved_rollouts)
        self._unsharded_weights.close()  # the passes that follow are the same on all workers
        once.reseed(span.first, use.generation, 0)  # every step that uses this generation must shuffle it alike
        trainer._step = use.micro_step
        if "num_items_in_batch" in rollout["inputs"] and getattr(trainer, "loss_type", None) in PER_TOKEN_LOSSES:
            step.weigh(rollout["inputs"]["num_items_in_batch"].clamp(min=1))
        if use.is_first:
            add_metrics(metric_lists(trainer), rollout["metrics"])
            trainer.state.num_input_tokens_seen += rollout["tokens"]
            self._table = rollout["table"]
        return rollout["inputs"]

    def _new_rollout(self, inputs: Any) -> dict[str, Any]:
        """Generate and score completions, and return them with what the trainer has logged about them."""
        trainer = self._trainer
        tokens_before = trainer.state.num_input_tokens_seen
        with capturing_table(trainer) as table:
            scored = self._plain_generate(inputs)
        tokens = trainer.state.num_input_tokens_seen - tokens_before
        trainer.state.num_input_tokens_seen = tokens_before
        return {"inputs": scored, "metrics": take_metrics(metric_lists(trainer)), "tokens": tokens, "table": table}
