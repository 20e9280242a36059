"""An evaluation of a Trainer. Its own loop runs on every worker, and gets what all ranks have predicted in a round.

In `prediction_step`, the script sees the batch's rank and the true world size. Outside of a training, values pass
through the host, and before the first training through the run folder. Where every worker computes all ranks there, a
count outside of the Trainer's attributes has the batches of all ranks, and repeated ones again; a warning says so.

With more or fewer workers than ranks, a round takes passes. The Trainer's own loss needs one forward pass for each
batch. Metrics that are gathered after it, as TRL's, need two, and so may `preprocess_logits_for_metrics` with batches
of different widths. What a repeated batch has changed in the Trainer's attributes is restored.
"""

import copy
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, nullcontext, suppress
from functools import partial
from typing import Any, NamedTuple

import torch
from accelerate.utils import send_to_device
from transformers.trainer_pt_utils import nested_concat
from transformers.trainer_utils import EvalLoopOutput

from elaswave.base.device_copies import copy_to_device, fetch
from elaswave.integrations.interface import catching_up, launched
from elaswave.integrations.interface.evaluation.rounds import BeforeWork, Rounds
from elaswave.integrations.interface.launched import world
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.trainer.attributes import mark_attributes, shadowed
from elaswave.integrations.trainer.evaluation_data import RoundLoader, mark_order
from elaswave.integrations.trainer.generation import unsharded_weights
from elaswave.integrations.trainer.loaders import EvaluationLoader
from elaswave.integrations.trainer.metrics import metric_lists
from elaswave.integrations.trainer.steps import StepAbandoned
from elaswave.job import Job

PREDICTIONS_MAX = 1 << 20  # bytes of an evaluation's predictions that the journal has; metrics are always there
PADDING = -100  # as in the Trainer's loop

PlainLoop = Callable[[Any], Any]
"""A function that runs the Trainer's own evaluation loop over a loader."""


class Generation(NamedTuple):
    """What an evaluation needs for a trainer that generates, whose batches differ in their number of forward passes.

    Attributes:
        as_sent: converts a value that a rank gives to a collective; see `Rounds`.
        combine: makes a round's metrics from those of its ranks, if each batch is computed as by a single process;
            otherwise None.
    """

    as_sent: Callable[[Any], Any]
    combine: Callable[[Sequence[dict[str, list[float]]]], dict[str, list[float]]] | None


def evaluate(
    trainer: Any, job: Job | None, dataloader: Any, plain_loop: PlainLoop, generation: Generation | None
) -> Any:
    """Run an evaluation for all ranks, and return the output of `plain_loop`.

    In a training the workers share the batches, and a replay takes the output from the journal.
    """
    try:
        return _evaluate(trainer, job, dataloader, plain_loop, generation)
    finally:
        if type(dataloader) is EvaluationLoader:  # callbacks may loop over it
            trainer.callback_handler.eval_dataloader = dataloader


def _evaluate(
    trainer: Any, job: Job | None, dataloader: Any, plain_loop: PlainLoop, generation: Generation | None
) -> Any:
    """Evaluate: shared among the workers and journaled between training steps, and otherwise without the job."""
    if job is None or not Runtime(job).is_between_batches:
        return _Evaluation(trainer, None, dataloader, generation).run(plain_loop)
    output = None

    def evaluate_together() -> list[Any]:
        """Evaluate with all workers, and return the output and TRL's metrics."""
        nonlocal output
        attempt.callback(mark_order(dataloader))
        weights = partial(unsharded_weights, trainer, job) if generation else nullcontext
        output = _Evaluation(trainer, job, dataloader, generation, weights).run(plain_loop)
        return [*output, dict(metric_lists(trainer, "eval"))]

    with ExitStack() as attempt:  # closed only if a failure has the evaluation repeated
        recorded = catching_up.evaluate_once(job, evaluate_together, PREDICTIONS_MAX, undo=attempt.close)
        attempt.pop_all()
    if recorded is None:
        return _Evaluation(trainer, None, dataloader, generation).run(plain_loop)
    *fields, metrics = recorded
    metric_lists(trainer, "eval").update(metrics)
    if output is not None:
        return output
    # A replay skips the Trainer's loop, which leaves these two behind.
    trainer.gather_function = trainer.accelerator.gather_for_metrics
    trainer.model.eval()
    return EvalLoopOutput(*fields)


class Prediction(NamedTuple):
    """The outputs of one rank's batch; `metrics` are those that TRL has collected."""

    loss: Any
    logits: Any
    labels: Any
    main_input: Any
    metrics: dict[str, list[float]]


class RoundLosses(NamedTuple):
    """The losses of all ranks in a round, which stand for one loss in the Trainer's loop.

    That loop repeats a rank's loss for each of its samples before it gathers them.
    """

    by_rank: Sequence[torch.Tensor]

    def repeat(self, count: int) -> torch.Tensor:
        return torch.cat([loss.repeat(count) for loss in self.by_rank])


class _HookWithRanks:
    """A proxy of a script's hook, which sees the real rank and world size if the workers share the evaluation."""

    def __init__(self, hook: Callable[..., Any], rounds: Rounds) -> None:
        self.__wrapped__ = hook
        self.__rounds = rounds

    def __call__(self, *args: Any, **more: Any) -> Any:
        with world.alone(not self.__rounds.are_shared):
            return self.__wrapped__(*args, **more)

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("__wrapped__"), name)


class _Evaluation:
    """One evaluation of a Trainer, computed as a `Round`. `weights` returns the context in which each batch runs."""

    def __init__(
        self,
        trainer: Any,
        job: Job | None,
        dataloader: Any,
        generation: Generation | None,
        weights: Callable[[], Any] = nullcontext,
    ) -> None:
        """Set up an evaluation that takes one batch of every rank at a time; `job` is None outside of a training."""
        args = trainer.args
        self._trainer = trainer
        self._weights = weights
        self._rounds = Rounds(job, generation.as_sent) if generation else Rounds(job)
        self._combine = generation.combine if generation else None
        self._needs_inputs = "inputs" in args.include_for_metrics
        dispatches = args.accelerator_config.dispatch_batches is not False
        self.loader = RoundLoader(dataloader, self._rounds, dispatches=dispatches, shows_rank_0=self._needs_inputs)
        self._plain_predict = trainer.prediction_step
        self._predict: Any = None  # `prediction_step`, bound to the arguments of the present round
        self._computed = deque[list[Prediction]]()  # rounds that were computed ahead of the Trainer's loop
        self._process_logits = trainer.preprocess_logits_for_metrics
        self._main_input_name = getattr(trainer.model, "main_input_name", "input_ids")

    def run(self, plain_loop: PlainLoop) -> Any:
        """Run the Trainer's own evaluation loop, in which each prediction step returns the outputs of all ranks.

        If a failure ends it, the Trainer's attributes are restored, as the evaluation will be repeated.
        """
        trainer = self._trainer
        undo = mark_attributes(trainer)
        replacements: dict[str, Any] = {"prediction_step": self._predict_round, "preprocess_logits_for_metrics": None}
        replacements["num_examples"] = self._with_ranks(trainer.num_examples)
        if trainer.compute_metrics is not None:
            replacements["compute_metrics"] = self._with_ranks(trainer.compute_metrics)
        handler = trainer.callback_handler
        callbacks = shadowed(handler, on_prediction_step=self._with_ranks(handler.on_prediction_step))
        shared = self._rounds.shared_outside(data=self.loader.identity)
        try:
            with shared, shadowed(trainer, **replacements), callbacks, world.alone():
                return plain_loop(self.loader)
        except BaseException:
            undo()
            raise

    def _with_ranks(self, hook: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a hook of an unedited script, so that it sees its rank although the Trainer's loop sees none."""
        return _HookWithRanks(hook, self._rounds) if launched.unedited_script else hook

    def _predict_round(self, model: Any, inputs: Any, loss_only: bool, ignore_keys: Any = None) -> Any:
        """Replace `prediction_step`: compute every rank's next batch, and return their losses, logits and labels."""
        trainer = self._trainer
        self._predict = lambda batch: self._plain_predict(model, batch, loss_only, ignore_keys=ignore_keys)
        if trainer.args.batch_eval_metrics and self._rounds.may_be_abandoned and not self._computed:
            self._compute_all_rounds()
        by_rank = self._computed.popleft() if self._computed else self._compute_round()
        lists = metric_lists(trainer, "eval")
        metrics = self._combine([part.metrics for part in by_rank]) if self._combine else by_rank[0].metrics
        for name, values in metrics.items():
            lists.setdefault(name, []).extend(values)
        # Regroup by field of `Prediction`, without the last one, `metrics`.
        losses, *parts = copy_to_device([*zip(*by_rank, strict=True)][:-1], trainer.args.device)
        logits, labels, main_input = (self._gathered(part) for part in parts)
        if main_input is not None:
            inputs[self._main_input_name] = main_input  # the loop gathers it from there
        return None if losses[0] is None else RoundLosses(losses), logits, labels

    def _compute_round(self) -> list[Prediction]:
        """Compute the next batch of every rank; raise StepAbandoned if a worker of a sharded model has failed."""
        if (results := self._rounds.compute_next(self)) is None:
            raise StepAbandoned
        return [Prediction(*result) for result in results]

    def _compute_all_rounds(self) -> None:
        """Compute all rounds before the Trainer's loop gets the first.

        A `compute_metrics` that counts round by round must get no part of an evaluation that is repeated.
        """
        with shadowed(self, loader=copy.copy(self.loader)):
            self._computed.extend(self._compute_round() for _ in self.loader)

    def _gathered(self, parts: Sequence[Any]) -> Any:
        """Concatenate the outputs of the ranks with padding, as the Trainer's gather would."""
        if len(parts) == 1 or parts[0] is None:
            return parts[0]
        if self._trainer.args.eval_use_gather_object and isinstance(parts[0], list):
            return [item for part in parts for item in part]
        half = len(parts) // 2
        return nested_concat(self._gathered(parts[:half]), self._gathered(parts[half:]), PADDING)

    # -- a `Round` ---------------------------------------------------------------------------------------------

    def mark(self) -> Callable[[], None]:
        return mark_attributes(self._trainer)

    def compute(self, rank: int, before_work: BeforeWork) -> tuple[Any, ...] | None:
        """Compute a rank's batch, and return the fields of its `Prediction`; None if the step is abandoned.

        The items of the batch are counted within the context `before_work`, where no collective's result is guessed.
        """
        trainer = self._trainer
        lists = metric_lists(trainer, "eval")
        earlier_lists = dict(lists)
        lists.clear()
        plain_count = trainer._get_num_items_in_batch

        def count_items(*args: Any, **more: Any) -> Any:
            with before_work():
                return plain_count(*args, **more)

        try:
            with (
                suppress(StepAbandoned),  # the job notices the failure after the batch
                self._weights(),
                shadowed(trainer, _get_num_items_in_batch=count_items),
                world.alone() if self._combine else nullcontext(),
            ):
                return *fetch(self._predict_batch(rank)), dict(lists)
            return None
        finally:
            lists.clear()
            lists.update(earlier_lists)

    def _predict_batch(self, rank: int) -> tuple[Any, ...]:
        """Return the loss, logits, labels and main input of a rank's batch.

        `preprocess_logits_for_metrics` is applied here, before the logits are sent.
        """
        trainer = self._trainer
        batch = self.loader.batch_of(rank)
        if (device := getattr(self.loader, "device", None)) is not None:
            batch = send_to_device(batch, device)
        loss, logits, labels = self._predict(batch)
        if self._process_logits is not None and logits is not None:
            pad = partial(trainer.accelerator.pad_across_processes, dim=1, pad_index=PADDING)
            labels = None if labels is None else pad(labels)
            logits = self._process_logits(pad(logits), labels)
        is_gathered = self._needs_inputs and not trainer.args.batch_eval_metrics
        return loss, logits, labels, batch[self._main_input_name] if is_gathered else None
