"""Lightning's validation and test in an unedited script: each rank runs its own, with true collectives.

What a module collects in its batches belongs to its rank. So a rank's whole validation is its batch in one of `Rounds`,
from the hooks at its epoch's start to those at the end; survivors run it for the missing ranks. The hooks around that
save and stop, so they run once, and get the values of rank 0.

That holds for the sanity check, for `validate` and `test` before and after `fit`, and with FSDP. All run under
`torch.no_grad()`, as with gloo.
"""

from collections.abc import Mapping
from contextlib import ExitStack, nullcontext
from functools import partial
from typing import Any

import torch

from elaswave.integrations.interface import catching_up
from elaswave.integrations.interface.evaluation.rounds import Rounds
from elaswave.integrations.interface.launched import role, world
from elaswave.integrations.interface.runtime import Runtime
from elaswave.integrations.lightning.logs import update_role
from elaswave.integrations.lightning.monitors import Monitors, differing
from elaswave.integrations.lightning.validation_round import Logged, RankResult, Validation
from elaswave.integrations.trainer.attributes import shadowed
from elaswave.job import Job

RECORDED_BYTES_MAX = 16 << 20


class ValidationByRanks:
    """Runs a Trainer's validation and test loops once for each rank, and shows rank 0's results to the Trainer."""

    def __init__(self, *, is_sharded: bool) -> None:
        self._is_sharded = is_sharded
        self.monitors = Monitors()
        self.validation: Validation | None = None

    @property
    def present(self) -> Validation | None:
        """The validation that this worker is running as some rank, perhaps not for the first time; else None."""
        validation = self.validation
        return validation if validation is not None and validation.is_running else None

    def install(self, trainer: Any, until_teardown: ExitStack) -> None:
        """Make the Trainer validate and test for each rank until the teardown, and its callbacks decide for all."""
        for loop in (trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop, trainer.test_loop):
            # Lightning leaves out the inference mode with gloo and with FSDP, and scripts rely on that.
            until_teardown.enter_context(shadowed(loop, run=partial(self._run, loop), inference_mode=False))
        self.monitors.install(trainer, until_teardown)

    @torch.no_grad()
    def _run(self, loop: Any) -> list[dict[str, Any]]:
        """Run a validation or test for all ranks, and return rank 0's outputs. This replaces the loop's `run`."""
        loop.setup_data()
        if loop.skip:
            return []
        trainer = loop.trainer
        job = world.job_in_training
        precedes_first_step = self._is_sharded and trainer.sanity_checking  # a later replacement leaves it out
        with catching_up.unrecorded(job) if job and precedes_first_step else nullcontext():
            loop._on_evaluation_model_eval()
            loop._on_evaluation_start()
            validation = Validation(loop)
            with shadowed(self, validation=validation):
                logged = _logged_outside(validation) if job is None else _logged_in_training(validation, job)
            update_role()
            self._show(loop, logged)
            loop._on_evaluation_end()
            loop._on_evaluation_model_train()
        if loop.verbose and trainer.is_global_zero:
            loop._print_results(logged.outputs, loop._stage.value)
        return logged.outputs

    def _show(self, loop: Any, logged: Logged) -> None:
        """Give what a validation has logged to the callbacks and loggers."""
        trainer = loop.trainer
        connector = trainer._logger_connector
        for result in loop._results.values():
            result.has_reset = True  # it is read no more, but a metric keeps its state for the hooks that follow
        connector._callback_metrics.update(logged.for_callbacks)
        connector._logged_metrics.update(logged.for_loggers)
        connector._progress_bar_metrics.update(logged.for_progress_bar)
        if loop is trainer.fit_loop.epoch_loop.val_loop and not trainer.sanity_checking:
            self.monitors.values = dict(logged.by_rank or {})
        for metrics, step, *logger_index in logged.rows:
            (trainer.loggers[logger_index[0]] if logger_index else connector).log_metrics(metrics, step)


def _logged_outside(validation: Validation) -> Logged:
    """Run a validation before or after a training, and return what it has logged."""
    rounds = Rounds(None)
    with rounds.shared_outside(model=validation.module):
        return _compute(validation, rounds)


def _logged_in_training(validation: Validation, job: Job) -> Logged:
    """Run a validation during `fit`, and return what rank 0 has logged.

    The workers share it, and record the result in the replay journal. A worker that is still catching up runs it
    locally for its side effects, and takes the recorded result if there is one.
    """
    if validation.is_sanity_check:
        with catching_up.unrecorded(job):
            if catching_up.is_catching_up(job) and not role.is_successor:
                return validation.stand_in()
            return _compute(validation, Rounds(job if catching_up.has_begun_with_all(job) else None))
    if catching_up.has_caught_up(job):
        rounds_of = partial(Rounds, job if Runtime(job).is_between_batches else None)
        recorded = catching_up.evaluate_once(job, lambda: [*_compute(validation, rounds_of())], RECORDED_BYTES_MAX)
        return Logged(*recorded or ())
    validation.meet_successor()
    # Later lines may need the script's variables, and the main worker's hooks need true values.
    with catching_up.unrecorded(job):
        local_logged = _compute(validation, Rounds(None)) if role.is_main() else validation.stand_in()
    recorded = catching_up.evaluate_once(job, lambda: [*local_logged], RECORDED_BYTES_MAX)
    return Logged(*recorded) if recorded else local_logged


def _compute(validation: Validation, rounds: Rounds) -> Logged:
    """Run a validation for all ranks, adopt rank 0's buffers, run deferred saves, and return what rank 0 has logged."""
    validation.rounds = rounds
    results = rounds.compute_next(validation)
    local_logged = (
        validation.last_logged or validation.stand_in()
    )  # later hooks need its variables, also without a rank
    if results is None:  # the step is abandoned, but its callbacks must find values
        return local_logged
    by_rank = [RankResult(*result) for result in results]
    _adopt_buffers(validation.module, by_rank[0].buffers)
    for write in validation.deferred:
        write()
    return Logged(*by_rank[0].logged)._replace(by_rank=differing([result.numbers for result in by_rank]))


def _adopt_buffers(module: torch.nn.Module, buffers: Mapping[str, torch.Tensor]) -> None:
    """Give a module the buffers of rank 0, as DDP broadcasts them before the next batch.

    The job has restored each worker's own buffers.
    """
    local_buffers = dict(module.named_buffers())
    for name, value in buffers.items():
        buffer = local_buffers.get(name)
        if (
            buffer is not None
            and (buffer.shape, buffer.dtype) == (value.shape, value.dtype)
            and not buffer.is_inference()
        ):
            buffer.copy_(value)
        else:
            path, _, attribute = name.rpartition(".")
            setattr(module.get_submodule(path), attribute, value.clone())
