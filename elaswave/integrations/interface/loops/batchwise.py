"""Training for frameworks whose loops see one batch at a time; shared by Accelerate and Fabric."""

import copy
import weakref
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader

from elaswave.core.ending import errors_end_worker
from elaswave.engines.selection import loop_for_kept_models
from elaswave.errors import NotElastic
from elaswave.integrations.interface import data_parallel, launched
from elaswave.integrations.interface.launched import evaluations, role, world
from elaswave.integrations.interface.loops.idle_batch import batches_of
from elaswave.integrations.interface.loops.loader_epochs import LoaderEpochs
from elaswave.integrations.interface.loops.loop_checks import LoopChecks, place_in_script
from elaswave.integrations.interface.loops.rank_reading import RankReading
from elaswave.integrations.interface.loops.script_loop import ScriptLoop
from elaswave.integrations.interface.loops.training_position import TrainingPosition
from elaswave.integrations.interface.wrapped_models import offer_module
from elaswave.integrations.ranks.rank_data import rank_data_of
from elaswave.integrations.ranks.ranks import ranks_of
from elaswave.integrations.ranks.steps.step import of_ranks
from elaswave.job import Job, loop_of
from elaswave.launch.worker.status import this_worker
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.kept import clear_gradients
from elaswave.script.loop.kind import Driver, LoopKind
from elaswave.script.loop.steps.step import Step
from elaswave.script.variables.objects import frames_above

Epoch = Generator[Any]


SKIPPED = "_skipped"  # logged by a batch that the script has left out
LEFT_TOO_SOON = (
    "ends the function of the training loop, and this worker has a further batch in the step",
    "write the `break` or `return` on one line of its own, outside of `with` and `finally`",
)
ACCUMULATED_MAX = 256  # steps without an update that a job's probation waits for


class BatchwiseTraining:
    """Training loops over single batches of a job, for scripts that ask after each whether their optimizers may step.

    Args:
        accumulate: the number of batches per step for each worker that the job starts with.
        backward_name: the name of the script's backward call, for messages.
        epoch_limit: the framework's rule for how many batches an epoch has; see `data_parallel`.
        divides_loss: whether the framework divides each loss by `accumulate`, also in a shorter step.
        fallback_seed: the seed for the order of the data, for older checkpoints that don't store it.
        group_size: the number of ranks that get the same batch, as with tensor or context parallelism.

    Attributes:
        is_training: whether the script is in a training loop.
        is_step_complete: whether the last backward pass has completed a step, so that optimizers may use the gradients.
        held: objects of the framework that count as variables of the rank from the next loop on.
        shows_rank_gradients: whether `.grad` has a rank's own sum between its batches of a step.
        splits_batches: whether a round is one batch of the script's loader, for any number of ranks.
        sets_epoch: given a loader and the world size, returns whether the framework calls its data set's `set_epoch`.
        dealt_out: given a loader and the world size, returns a loader with the batches of all ranks in turn; None if
            these are the loader's own batches.
        streams_of_ranks: given a loader and the world size, returns each rank's own stream, if they have such.
        present_round: the index that the present batch has in its rank's epoch.
        was_step_skipped: returns whether an optimizer has left out the step, as a GradScaler may have it do.
    """

    def __init__(
        self,
        job: Job,
        accumulate: int,
        backward_name: str,
        *,
        epoch_limit: Callable[[DataLoader, int], int | None],
        divides_loss: bool,
        fallback_seed: int = 0,
        group_size: int = 1,
    ) -> None:
        """Set up the state for the script's loops over prepared loaders; the class's docstring explains the fields."""
        world.subgroups.has_script_loop = True
        self.job = job
        self.accumulate = accumulate
        self.group_size = group_size
        self._backward_name = backward_name
        self._checks = LoopChecks(self, backward_name)
        self._epoch_limit = epoch_limit
        self._divides_loss = divides_loss
        self.position = TrainingPosition(self, self._checks, fallback_seed)
        self.modules: list[torch.nn.Module] = []
        self.reading = RankReading(job, self.modules)
        self.held = list[Any]()
        self.is_step_complete = True
        self.was_step_skipped = lambda: False
        self.shows_rank_gradients = False
        self.splits_batches = False
        self.sets_epoch: Callable[[DataLoader, int], bool] = data_parallel.accelerate_sets_epoch
        self.dealt_out: Callable[[DataLoader, int], DataLoader | None] = lambda loader, workers: None
        self.streams_of_ranks: Callable[[DataLoader, int], list[Any]] = lambda loader, ranks: []
        self.loader_epochs = LoaderEpochs()
        self._is_skipped = False
        self._is_behind_batches = False  # the step's batches are done, and the script has their gradients
        self._last_output: torch.Tensor | None = None  # of a sharded model, until the backward pass
        self._has_entered = False  # a loop over `Job.steps` has begun, even an empty one
        self._has_trained = False
        self.present_round = 0
        self.is_training = False
        self._awaits_backward = False
        self._is_weighed = False  # the script has called `weigh` for the present batch
        self._step: Step | None = None
        self._batches: Any = iter(())
        self._is_step_untouched = False  # no batch of the present step is finished yet
        self._next_batch: Any = NO_BATCH
        self.has_stateful_loaders = False  # a resumed run goes on within its epoch, although the script skips nothing
        self._skipped = 0  # a rank's batches before the first one of the script's present loop
        self._script_loop: ScriptLoop | None = None  # set while the script's loop has a batch
        self._unfinished: tuple[ScriptLoop, Epoch] | None = None  # a loop to be entered again, and its epoch
        self._open_epoch: Callable[[], Epoch | None] = lambda: None

    @property
    def data_ranks(self) -> int:
        """The number of ranks that get different batches, at the job's initial size."""
        return launched.initial_workers() // self.group_size

    def keep(self, *objects: Any, has_wrapper: bool = False) -> None:
        """Let the job keep these objects, and give the models among them a `module` attribute.

        With `has_wrapper`, the framework wraps the models here, too, so they need no such attribute.
        """
        self.job.keep(*objects)
        modules = [candidate for candidate in objects if isinstance(candidate, torch.nn.Module)]
        self.modules += modules
        for module in () if has_wrapper else modules:
            offer_module(module)

    def rounds_of(self, loader: DataLoader) -> int:
        """Return how many batches each worker has in an epoch, at the job's initial size."""
        workers = self.data_ranks
        batches = len(loader)
        if (data := rank_data_of(self.reading.for_job(loader))) is not None:
            return data.length or batches
        return data_parallel.rounds_in(self._epoch_limit(loader, workers) or batches, workers)

    @property
    def loss_factor(self) -> float:
        """The factor for the present batch's loss. After `weigh`, it averages over the rounds that the step has."""
        if self._step is None or not self._divides_loss:
            return 1.0
        return 1 / (self._step._pass.summed_rounds if self._is_weighed else self.accumulate)

    def enter_for_evaluation(self, loader: DataLoader) -> None:
        """Make the workers rendezvous by an empty training loop, if a sharded model is evaluated before its training.

        Its forward pass needs all workers, so they have to meet first.
        """
        loop = loop_for_kept_models(self.job) if self.modules else None
        if loop is not None and loop.status.index < 0 and not loop.engine.computes_alone:
            role.end_main_tasks()
            self._has_entered = True
            next(self.job.steps(loader, steps=0), None)

    def check_can_resume(self) -> None:
        """Raise NotElastic if the script loads a checkpoint too late to resume, after a loop without training."""
        if self._has_entered and not (self._has_trained or self.job.step):
            reason = "comes too late to resume, after a loop without training"
            raise NotElastic("a checkpoint", "loaded", reason, "load it right after the model is prepared")

    def batches(self, loader: DataLoader, number: int, skipped: int, to_device: Callable[[Any], Any]) -> Iterator[Any]:
        """Yield this worker's batches of one epoch to the script's training loop.

        If the script leaves its loop while this worker has a further batch in the step, it is made to enter the loop
        again, and the next call continues the same epoch.

        Args:
            number: the number of the prepared loader; see `LoaderEpochs`.
            skipped: how many batches the script leaves out at the start, counted for one worker.
        """
        role.end_main_tasks()
        if self._unfinished is None:
            self._skipped = skipped or (self.position.rounds_before_resume if self.has_stateful_loaders else 0)
        skipped = self._skipped
        left_loop, epoch = self._unfinished or (None, self._epoch_batches(loader, number, skipped))
        self._unfinished = None
        if left_loop is None and (open_epoch := self._open_epoch()) is not None:
            open_epoch.close()  # the script may still hold its iterator
        self._open_epoch = weakref.ref(epoch)
        script_loop = ScriptLoop(next(frames_above(0)), left_loop)
        for batch in epoch:
            if self._step is not None:
                self.present_round = self._batches_before(self._step)
                script_loop.begin_batch(next(frames_above(0)), self.present_round - skipped)
                ranks_of(loop_of(self.job)).sharded.feeding_ids = script_loop.feeding_ids
            self._script_loop = script_loop
            try:
                yield to_device(batch)
            except GeneratorExit:
                self._script_loop = None
                self._unfinished = (script_loop, epoch) if script_loop.on_generator_close() else None
                if self._unfinished is None and script_loop.is_breaking:
                    self._cancel_step()
                if self._unfinished is None and script_loop.is_over:
                    self._commit_at_exit(epoch)
                raise
            self._script_loop = None
            script_loop.release_trap()

    def _cancel_step(self) -> None:
        """Cancel the current step, if the script leaves its loop before the step's first backward pass."""
        if self._step is not None and self._is_step_untouched:
            loop = loop_of(self.job)
            ranks_of(loop).carried_gradients.hide()
            self._batches.close()
            loop.take_back_pass()

    def _commit_at_exit(self, epoch: Epoch) -> None:
        """Commit a sharded model's step as soon as the script leaves its loop after the step's last backward pass.

        The ranks may have to restart from this step, and then run all that follows their loop.
        """
        loop = loop_of(self.job)
        if loop.ranks.sharded.size and self._is_behind_batches:
            with errors_end_worker(loop.member):
                epoch.close()
                loop.close_left_step(is_at_exit=True)

    @property
    def is_in_last_round(self) -> bool:
        """Whether the present batch belongs to the last round of its epoch."""
        is_in_last_step = self._step is not None and self._step.ends_epoch
        return is_in_last_step and (self.is_step_complete or self.is_in_last_round_of_step)

    @property
    def is_in_last_round_of_step(self) -> bool:
        """Whether the present batch is the last one of its rank in the step."""
        return self._step is not None and self.present_round == self._step.batches[-1] // self.data_ranks

    def _batches_before(self, step: Step) -> int:
        """Return how many batches of the epoch each worker has before the current one, if no worker is missing."""
        loop = loop_of(self.job)
        return (step.batches.start + (loop.assignment.current if loop.status.is_computing else 0)) // self.data_ranks

    def _epoch_batches(self, script_loader: DataLoader, number: int, skipped: int) -> Epoch:
        """Yield this worker's batches of the next epoch, or of the rest of the epoch of a loaded checkpoint.

        Each epoch is one loop of `Job.steps`. `number` and `skipped` are as for `batches`.
        """
        job = self.job
        workers = self.data_ranks
        loader = self.reading.for_job(script_loader)
        loop = loop_for_kept_models(job)
        epoch = self.position.begin_epoch(loader, skipped)
        loop.script.is_batchwise = True
        loop.script.note_held(self.held)
        self.held = []
        loop.adapter.may_run_ahead = False  # the script's own loop can't go back by a step
        limit = self._epoch_limit(loader, workers)
        loader_epoch = self.loader_epochs.begin_training(number, epoch, skips_batches=skipped > 0)
        interleaved = self.dealt_out(loader, workers)
        loop.status.kind = LoopKind(
            driver=Driver.PREPARED_LOADER,
            world_size=launched.initial_workers(),
            data_ranks=workers,
            loader=loader,
            dataset_epoch=(lambda _: loader_epoch) if self.sets_epoch(loader, workers) else None,
            reordered=None if interleaved is None else lambda _: interleaved,
            streams_of_ranks=self.streams_of_ranks(loader, workers),
            as_rank=partial(launched.loading_as_rank, group_size=self.group_size),
            loads_by_rank=self.reading.is_by_rank,
        )
        ranks_of(loop).carried_gradients.hide()
        steps = job.steps(loader, batches_per_step=self.accumulate * workers, epochs=1, epoch=epoch, limit=limit)
        self.is_training = self._has_entered = True
        try:
            with self._watching_outputs():
                for self._step in steps:
                    yield from self._batches_of(self._step)
            if self._step is None:
                yield from self._stand_in(script_loader)
        finally:
            if self._step is not None and self._is_behind_batches:  # the script has left its loop
                self._carry_gradients()
            ranks_of(loop).carried_gradients.show()
            self._step = None
            self.loader_epochs.end_training()
            self.is_training = False
            self.is_step_complete = True
            loop.script.is_batchwise = False

    def _stand_in(self, loader: DataLoader) -> Iterator[Any]:
        """Yield one dummy batch to a training loop that has no steps left, and then restore the script's variables.

        The loop's body must run once, as later code may use the variables that it defines.
        """
        loop = loop_of(self.job)
        self.is_step_complete = False
        if not loop.is_catching_up:  # its variables have counted the whole loop already
            loop.script.snapshot_before_batch()
        try:
            yield copy.deepcopy(next(iter(self.reading.for_one_worker(loader))))
        finally:
            loop.script.put_back()

    def _batches_of(self, step: Step) -> Iterator[Any]:
        """Yield this worker's batches of a step, and then carry over the gradients if no optimizer has used them.

        The script's `backward` call fetches each next batch, as it must learn whether the step is complete.
        """
        loop = loop_of(self.job)
        if self._divides_loss:
            step._pass.summed_rounds = data_parallel.rounds_in(len(step.batches), self.data_ranks)
        self._checks.begin_step()
        self._batches = batches_of(loop, step)
        loop.optimizer_hooks.has_stepped = False
        self._is_skipped = False
        self._is_step_untouched = True
        self._next_batch = next(self._batches, NO_BATCH)
        if self._next_batch is not NO_BATCH:
            ranks_of(loop).carried_gradients.show()
        while self._next_batch is not NO_BATCH:
            yield from self._offer_batch(self._next_batch)
        if not (self._are_gradients_used or loop.replay.is_on):
            self._checks.check_accumulation(step)
        self._carry_gradients()

    @property
    def _are_gradients_used(self) -> bool:
        """Whether the step's gradients are done with: an optimizer has stepped, or the step is skipped or abandoned."""
        loop = loop_of(self.job)
        return (
            loop.optimizer_hooks.has_stepped
            or self._is_skipped
            or loop.status.step_is_abandoned
            or self.was_step_skipped()
        )

    @property
    def can_carry_gradients(self) -> bool:
        """Whether the script may accumulate gradients over steps by leaving out `optimizer.step()`.

        With a sharded model it may not, as each batch would pay for a snapshot.
        """
        loop = loop_of(self.job)
        return loop.engine.computes_alone and self.accumulate == 1 and bool(loop.kept.optimizers)

    def _carry_gradients(self) -> None:
        """Carry the gradients of the finished step into the next one, if no optimizer has used them."""
        loop = loop_of(self.job)
        self._is_behind_batches = False
        is_unused = self.can_carry_gradients and not self._are_gradients_used
        this_worker.is_accumulating = is_unused and loop.member.step < ACCUMULATED_MAX
        ranks_of(loop).carried_gradients.end_step(is_unused=is_unused)

    def _offer_batch(self, batch: Any) -> Iterator[Any]:
        """Yield a batch to the script's loop, and then check what the loop's body has done with it.

        Raises NotElastic if the body has not called `backward`, or has changed a learning rate within a step.
        """
        self.is_step_complete = False
        self._awaits_backward = True
        self._is_weighed = False
        rates = self._learning_rates()
        role.is_main()  # for its side effect: a new main worker takes over here at the latest
        evaluations.begin_batch()
        loop = loop_of(self.job)
        yield batch
        role.end_main_tasks()
        if self._awaits_backward and ranks_of(loop).collectives.has_called and self.accumulate == 1:
            self._skip_batch()
        loop.script.end_iteration()
        if self._awaits_backward:
            reason = "every batch needs it once, before the script takes the next one"
            remedy = (
                "To count the tokens of several batches, weigh each instead; to ignore a batch, use a loss of 0: "
                f"{self._backward_name}(0 * loss). If this loop evaluates, put it within torch.no_grad(), or call "
                "eval() on all prepared models before"
            )
            raise NotElastic(self._backward_name, "not called", reason, remedy)
        if self._next_batch is not NO_BATCH and self._learning_rates() != rates:
            reason = "changed a learning rate before the step was complete"
            remedy = "prepare the scheduler with the optimizer"
            raise NotElastic("scheduler.step", f"step {self.job.step + 1}", reason, remedy)

    @contextmanager
    def _watching_outputs(self) -> Generator[None]:
        """Remember a sharded model's latest output in this context, for the backward pass of `_skip_batch`.

        The hooks stay for a whole loop: undoing an extra batch would restore a hook that the batch before it had.
        """

        def remember(_module: Any, _inputs: Any, output: Any) -> None:
            if not self._awaits_backward:
                return
            leaves = [leaf for leaf in tree_leaves(output) if isinstance(leaf, torch.Tensor) and leaf.requires_grad]
            self._last_output = min(leaves, key=torch.Tensor.numel, default=self._last_output)

        is_sharded = not loop_of(self.job).engine.computes_alone
        with ExitStack() as hooks:
            for module in self.modules if is_sharded else ():
                hooks.enter_context(module.register_forward_hook(remember))
            yield

    def _skip_batch(self) -> None:
        """Finish a batch whose backward pass the script has left out after a collective, and skip the step.

        All ranks would have left out their batches, as they have the same result of the collective.
        """
        assert self._step is not None
        ranks_of(loop_of(self.job)).carried_gradients.hide()
        if self._last_output is not None:  # the others need this worker's shards for their backward passes
            self._last_output.backward(torch.zeros_like(self._last_output))
        self._step.log(**{SKIPPED: 1})
        self._advance()

    def _advance(self) -> None:
        """End the current batch and fetch this worker's next one; if there is none, the step is complete or skipped.

        A skipped step drops its gradients. At the step's end, gradients carried over from earlier steps are added.
        """
        assert self._step is not None
        self._awaits_backward = False
        self._is_step_untouched = False
        self._has_trained = True
        self._last_output = None
        self._next_batch = next(self._batches, NO_BATCH)
        self._is_skipped = self._next_batch is NO_BATCH and SKIPPED in self._step.totals
        self.is_step_complete = self._next_batch is NO_BATCH and not self._is_skipped
        loop = loop_of(self.job)
        if self._is_skipped:
            clear_gradients(loop.kept.parameters())
            loop.script.snapshot_before_batch(is_first_batch=True)  # the rest of the loop's body leaves no trace
        if self._next_batch is NO_BATCH:
            self._is_behind_batches = True
            ranks_of(loop).carried_gradients.add()
            ranks_of(loop).step_copies.after_backward()
        elif self.shows_rank_gradients:
            of_ranks(self._step)._held.of_rank.show()

    def _learning_rates(self) -> list[Any]:
        return [group.get("lr") for optimizer in loop_of(self.job).kept.optimizers for group in optimizer.param_groups]

    def backward(self, loss: torch.Tensor, backward: Callable[[torch.Tensor], object], factor: float = 1.0) -> None:
        """Run `backward` on the batch's loss times a factor, and fetch this worker's next batch of the step.

        Before that, the gradients that were exposed in `.grad` for the script are taken out again, so that `.grad`
        receives only this batch's.
        """
        if self._step is not None and self._awaits_backward:
            self._checks.check_branch()
            self._checks.take_back_gradients(self._step)
            ranks_of(loop_of(self.job)).carried_gradients.hide()
            factor *= of_ranks(self._step)._before_backward()
        loop = loop_of(self.job) if self.is_training else None
        # A collective in the backward pass may have to wait.
        is_in_one_thread = loop is not None and loop.ranks.are_several and ranks_of(loop).collectives.has_called
        with torch.autograd.set_multithreading_enabled(False) if is_in_one_thread else nullcontext():
            backward(loss if factor == 1.0 else loss * factor)
        self._after_backward(loss)

    def _after_backward(self, loss: torch.Tensor) -> None:
        """Check the script's backward call, and fetch the next batch: if there is none, the step is complete.

        If the script's loop body must run again in this step, for a failed worker's batch or a retry, a `break` or
        `return` of the script is intercepted.
        """
        if not self.is_training:
            reason = "must be in a loop over a prepared loader"
            remedy = "begin that loop after model.train(), and outside of no_grad()"
            raise NotElastic(self._backward_name, "not in a training loop", reason, remedy)
        if self._step is None:  # the others have finished this loop
            clear_gradients(loop_of(self.job).kept.parameters())
            return
        self._step.log(loss=loss)
        if not self._awaits_backward:
            reason = "a batch may have only one"
            remedy = "add the losses and call it once, or see docs/loop.md"
            raise NotElastic(self._backward_name, "called twice", reason, remedy)
        self._checks.check_loop(self._script_loop)
        self._advance()
        self._checks.check_iterators(self._script_loop)
        loop = loop_of(self.job)
        if self._script_loop is not None and (loop.script.will_put_back or loop.status.step_is_abandoned):
            is_healthy = loop.ranks.are_own and not loop.status.step_is_abandoned
            if is_healthy and (refusal := self._script_loop.refusal()) is not None:
                raise refusal
            # The script counts the step as done and may leave its loop, but this worker has a further batch in the
            # step, or repeats it. There the count is restored, and the script will leave its loop again.
            self._script_loop.trap_exit(NotElastic("return", f"step {self._step.number}", *LEFT_TOO_SOON))

    def norm_before_clipping(self, computed: Any) -> Any:
        """Return the gradient norm for the script, given the one that the framework's clipping has `computed`.

        The norm is logged, and a replacement gets the logged value, as it can't compute that again.
        """
        if not (self.is_training and self.is_step_complete and loop_of(self.job).ranks.are_several):
            return computed
        call_site = str([(code.co_qualname, line) for code, line in place_in_script()[:1]])
        return ranks_of(loop_of(self.job)).logged_norm(call_site, computed)

    def weigh(self, count: float | torch.Tensor) -> None:
        if self._step is not None:
            self._step.weigh(count)
            self._is_weighed = True
