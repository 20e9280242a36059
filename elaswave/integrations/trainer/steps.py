"""How a Trainer computes the batches of a step."""

import copy
import math
from collections.abc import Generator, Iterable, Iterator, Mapping, Sized
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any

import torch
import transformers.trainer
from torch.utils.weak import WeakIdRef

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.integrations.interface import catching_up
from elaswave.integrations.interface.gradient_reads import watching_gradient_reads
from elaswave.integrations.interface.launched import evaluations, world
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.interface.wrapped_models import offer_module
from elaswave.integrations.trainer.attributes import overrides, shadowed
from elaswave.integrations.trainer.metrics import StepMetrics
from elaswave.job import Job
from elaswave.script.loop.steps.step import Step

LOGGED_LOSS = Patch(
    name="logged-loss",
    replaces=("transformers.trainer:nested_gather",),
    reason="Every worker has the loss of all ranks already. A mean of its copies would depend on their number.",
    tested="transformers",
    switch="Only while an elastic Trainer trains; `ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

READS_GRADIENTS = (
    "has only this batch's gradients there, as any worker may compute any batch",
    "read those of the whole step in on_pre_optimizer_step",
)


class StepAbandoned(Exception):
    """A worker of a sharded model has failed: the rest of the step is left out, and the job offers it again."""


class _CutShort(BaseException):
    """Ends a batch before its backward pass; no handler of the script may take it for an error."""


def leave_if_abandoned(job: Job) -> None:
    """Raise StepAbandoned if the step is abandoned, so that callbacks and files don't get its invalid values."""
    if Runtime(job).step_is_abandoned:
        raise StepAbandoned


def without_gather_of_loss() -> AbstractContextManager[None]:
    """Return a context in which the Trainer logs this worker's sum of losses, which has those of all ranks."""
    LOGGED_LOSS.check()
    return shadowed(transformers.trainer, nested_gather=lambda loss, *_: loss)


def has_hook(trainer: Any, name: str) -> bool:
    """Return whether any callback has this hook, other than the empty default."""
    hooks = (
        getattr(getattr(callback, name, None), "__func__", None) for callback in trainer.callback_handler.callbacks
    )
    return any(hook is not getattr(transformers.TrainerCallback, name) for hook in hooks)


class TrainerSteps:
    """Computes the steps of one training. A batch of the job is a batch of the Trainer's loader.

    Args:
        workers: the number of workers that the job has started with.

    Attributes:
        ranks: the number of ranks that get different batches.
        micro_steps: how often `training_step` is called for a batch.
        is_by_substep: see `Schedule`.
    """

    def __init__(self, trainer: Any, job: Job, workers: int) -> None:
        """Read the sizes of a step and of the model-parallel groups from the Trainer."""
        offer_module(trainer.model)  # for `compute_loss`, and as `model_wrapped`
        self._trainer = trainer
        self._job = job
        self._counts: Mapping[int, Any] = {}  # by batch number, [items, tokens] of each batch of the step
        self._tokens_before = 0  # the Trainer's count of tokens before the step
        config = trainer.accelerator.parallelism_config
        self._tensor_size, self._context_size = (config.tp_size, config.cp_size) if config else (1, 1)
        self._group_size = self._tensor_size * self._context_size
        self.ranks = workers // self._group_size
        self._may_read_gradients = overrides(trainer, "training_step", "compute_loss", "floating_point_ops")
        self.micro_steps = 1
        self.is_by_substep = False
        self.batches_per_step = trainer.args.gradient_accumulation_steps * self.ranks

    @property
    def _runtime(self) -> Runtime:
        return Runtime(self._job)

    @contextmanager
    def training(self) -> Generator[None]:
        """Provide the context in which the Trainer trains. Subclasses replace methods of the trainer in it."""
        yield

    def loader(self, plain: Any) -> Any:
        """Return the loader whose batches the job shares out, given the Trainer's own."""
        return plain

    def resume(self, saved: Mapping[str, Any]) -> list[int] | None:
        """Return the sizes of a generation that checkpoints are to store in `Scales`; None if nothing is generated.

        Subclasses compare them with those in `saved`, the `Scales` of the checkpoint that is resumed.
        """
        return None

    def save(self, checkpoint: Path) -> None:
        """Add what later steps need to a checkpoint that is about to be written."""

    def sample(self, step: Step) -> None:
        """Arrange for the workers to exchange the counts of each batch, which the Trainer adds up over its ranks."""
        self._counts = self._runtime.count_first(
            step, lambda batch: [self._count_items(batch), self._tokens_ahead(batch)]
        )

    def compute(self, model: Any, step: Step) -> Iterator[None]:
        """Compute this worker's batches of a step, and give the Trainer the gradients and counts of all workers.

        This yields where `on_substep_end` is due before further batches.
        """
        trainer = self._trainer
        self._tokens_before = trainer.state.num_input_tokens_seen
        yield from self._compute_batches(model, step)
        if not step.whole:
            raise StepAbandoned
        # A replay computes no batches, which set the model's mode. By that mode, TRL chooses the metrics that it logs.
        if bool(step.means.get("_training", trainer.model.training)) != trainer.model.training:
            trainer.model.train(not trainer.model.training)
        # The stock Trainer sums these counts over all ranks, though tensor-parallel ranks have the same batch.
        trainer.state.num_input_tokens_seen = self._tokens_before + int(step.total("_tokens")) * self._tensor_size
        trainer.current_flos += step.total("_flos") * self._tensor_size
        self._add_loss(self._end_step(step))

    def _compute_batches(self, model: Any, step: Step) -> Iterable[None]:
        """Run the Trainer's `training_step` for each of this worker's batches, and log its counts with the step."""
        trainer = self._trainer
        runtime = self._runtime
        self._metrics = StepMetrics(trainer, step)
        rounds = self._rounds_of(step)
        trainer.current_gradient_accumulation_steps = int(rounds) if rounds.is_integer() else rounds
        if rounds > 1 and has_hook(trainer, "on_substep_end"):
            runtime.pause_between_rounds(step)
        for inputs in step:
            self._show_tokens()
            if runtime.is_pause(inputs):
                yield
                continue
            evaluations.begin_batch()
            self._metrics.begin_batch()
            counted = _versions_in(inputs) if self._counts_tokens_ahead else None
            if self._context_size > 1:  # it is cut in place, and may be computed again
                inputs = copy.deepcopy(inputs)
            with self._sampled(inputs) as (batch, items), self._without_futile_backward():
                self._train_on(model, step, batch, items, loss_factor=rounds, counted=counted)
            is_first_piece = world.rank % self._group_size == 0
            self._metrics.end_batch(is_of_rank_0=runtime.batch_in_step % self.ranks == 0 and is_first_piece)
            trainer.state.num_input_tokens_seen = self._tokens_before

    def _add_loss(self, loss: float) -> None:
        """Add a step's loss to the Trainer's sum; as there, a filtered NaN or infinity counts as the mean so far."""
        trainer = self._trainer
        if trainer.args.logging_nan_inf_filter and not math.isfinite(loss):
            loss = float(trainer._tr_loss) / (1 + trainer.state.global_step - trainer._globalstep_last_logged)
        trainer._tr_loss += loss

    @property
    def _counts_tokens_ahead(self) -> bool:
        """Whether tokens are counted before a step, as its later rounds must see the count of its earlier ones."""
        return self._trainer.args.include_num_input_tokens_seen != "no" and self.batches_per_step > self.ranks

    def _tokens_ahead(self, inputs: Any) -> int:
        """Return the tokens that the Trainer will count for a batch; 0 unless `_counts_tokens_ahead`."""
        if not self._counts_tokens_ahead:
            return 0
        state = self._trainer.state
        with world.alone(), shadowed(state, num_input_tokens_seen=0):
            self._trainer._track_num_input_tokens(inputs)
            return state.num_input_tokens_seen

    def _show_tokens(self) -> None:
        """Set `num_input_tokens_seen` to what all ranks have seen before the current accumulation substep."""
        first = self._runtime.batch_in_step // self.ranks * self.ranks if self._counts_tokens_ahead else 0
        earlier = sum(self._counts[number][1] for number in range(first) if number in self._counts)  # a replay has none
        self._trainer.state.num_input_tokens_seen = self._tokens_before + earlier * self._tensor_size

    @contextmanager
    def _sampled(self, inputs: Any) -> Generator[tuple[Any, Any]]:
        """Yield the present batch and its `num_items_in_batch`, as `get_batch_samples` would return them."""
        yield inputs, self._items_for(self._runtime.batch_in_step, self._count_items(inputs))

    @contextmanager
    def _without_futile_backward(self) -> Generator[None]:
        """Skip a batch's backward pass in this context, if the batch runs only to learn the inputs of its collectives.

        TRL gathers metrics in every batch, so a job that lacks a rank would otherwise compute each step twice. A
        padding batch at the end of an epoch needs its backward pass for the collectives there, but with a loss of 0.
        """
        runtime = self._runtime
        if not (runtime.only_gathers_values or runtime.is_in_filler):
            yield
            return
        accelerator = self._trainer.accelerator
        plain_backward = accelerator.backward

        def backward(loss: torch.Tensor, **options: Any) -> None:
            if runtime.only_gathers_values and runtime.cut_batch_short():
                raise _CutShort
            plain_backward(loss * 0 if runtime.is_in_filler else loss, **options)

        with suppress(_CutShort), shadowed(accelerator, backward=backward):
            yield

    def substeps_in(self, step: Step) -> int:
        """Return how often a process of the stock Trainer would have called `training_step` in this step."""
        return math.ceil(self._rounds_of(step)) * self.micro_steps

    def _rounds_of(self, step: Step) -> float:
        """Return the number of batches per process in a step.

        It may be a fraction: an epoch's last step may lack a part of a round, as no sample is repeated.
        """
        return len(step.batches) / self.ranks

    def _count_items(self, inputs: Any) -> float | None:
        """Return the number of items in a batch, mostly labelled tokens; None if the Trainer doesn't count them."""
        with world.alone():
            items = self._trainer._get_num_items_in_batch([inputs], torch.device("cpu"))
        return None if items is None else float(self._undivided(items))

    def _undivided(self, items: Any) -> Any:
        """Undo the Trainer's division of a count of items by the number of ranks that get the same batch.

        The Trainer divides as it expects to have gathered from all ranks.
        """
        return items if items is None or self._group_size == 1 else (torch.as_tensor(items) * self._group_size).round()

    def _items_for(self, number: int, own_items: float | None) -> torch.Tensor | None:
        """Return the `num_items_in_batch` by which the loss of the step's batch `number` is divided.

        That counts the items, such as tokens, of all batches of the step; without `average_tokens_across_devices`, only
        of those of the same rank. `own_items` is this batch's own count; if that is None, so is the result.
        """
        if own_items is None:
            return None
        args = self._trainer.args
        counts = {other: items for other, (items, _) in self._counts.items()} or {
            number: own_items
        }  # a replay has none
        if not args.average_tokens_across_devices:
            counts = {other: count for other, count in counts.items() if (other - number) % self.ranks == 0}
        divisor = 1 if args.average_tokens_across_devices else self._group_size
        return torch.full((), _total_of(counts) / divisor, device=args.device)

    def _train_on(
        self, model: Any, step: Step, inputs: Any, items: Any, *, loss_factor: float = 1.0, counted: Any = None
    ) -> None:
        """Run the forward and backward passes of a batch, and log its loss, tokens and operations with the step.

        `items` is the `num_items_in_batch` for `training_step`. `loss_factor` scales only the logged loss.
        `counted` is the batch's `_versions_in` when its tokens were counted ahead, or None if they weren't.
        """
        trainer = self._trainer
        tokens_before = trainer.state.num_input_tokens_seen
        number = self._runtime.batch_in_step
        first = number // self.ranks * self.micro_steps
        loss = 0
        with self._refusing_gradient_reads(step):
            for substep in range(first, first + self.micro_steps):
                trainer.accelerator.gradient_state._set_sync_gradients(substep + 1 == self.substeps_in(step))
                loss = loss + trainer.training_step(model, inputs, items)
            flos = float(trainer.floating_point_ops(inputs))
        step.log(_flos=flos, _training=trainer.model.training, loss=loss * loss_factor)
        if counted and number in self._counts and counted == _versions_in(inputs):
            trainer.state.num_input_tokens_seen += self._counts[number][1]
        else:
            with world.alone():  # only now, as the script or context parallelism may have cut the batch
                trainer._track_num_input_tokens(inputs)
        step.log(_tokens=trainer.state.num_input_tokens_seen - tokens_before)
        trainer.state.num_input_tokens_seen = tokens_before

    def _refusing_gradient_reads(self, step: Step) -> AbstractContextManager[None]:
        """Return the context for a batch that refuses reads of `.grad` where it may not be what DDP leaves there."""
        is_first_round = self._runtime.batch_in_step < self.ranks
        may_differ = not is_first_round or 1 < len(step.batches) <= self.ranks

        def refuse(gradient: torch.Tensor | None) -> None:
            if gradient is not None or not is_first_round:  # DDP has none either before the first backward pass
                raise NotElastic(".grad", "read within training_step", *READS_GRADIENTS)

        if self._may_read_gradients and may_differ and not catching_up.is_catching_up(self._job):
            return watching_gradient_reads(refuse)
        return nullcontext()

    def _as_sampled(self, inputs: Any) -> tuple[Any, Any]:
        """Pass a single batch through `get_batch_samples`, and return the batch and its number of items."""
        batches, items = self._trainer.get_batch_samples(iter([inputs]), 1, self._trainer.args.device)
        check_same_number(batches, 1)
        return batches[0], items

    def _end_step(self, step: Step) -> float:
        """Rescale the step's gradients to those of DDP, and return the step's loss.

        The job has taken the mean over all batches, where DDP adds up the batches of each process.
        """
        self._metrics.end_step()
        self._runtime.scale_gradients(self._rounds_of(step))
        return step["loss"]


def check_same_number(sampled: Sized, taken: int) -> None:
    """Raise NotElastic unless `get_batch_samples` has returned as many batches as it has `taken`."""
    if len(sampled) != taken:
        reason = "must return as many batches as it has taken, as any worker may compute each"
        remedy = "join or divide batches in the data collator"
        raise NotElastic("Trainer.get_batch_samples", f"{len(sampled)} batches for {taken}", reason, remedy)


def _versions_in(batch: Any) -> dict[Any, Any]:
    """Return a fingerprint of a batch, which changes when one of its tensors is replaced, removed or written to."""
    entries = batch.items() if isinstance(batch, Mapping) else ()
    return {
        key: (WeakIdRef(value), value.is_inference() or value._version)
        for key, value in entries
        if isinstance(value, torch.Tensor)
    }


def _total_of(counts: Mapping[int, float | None]) -> float:
    """Return the sum of the batches' item counts, but at least 1. A batch without a count adds 1."""
    return max(1.0, sum(1.0 if count is None else count for count in counts.values()))
