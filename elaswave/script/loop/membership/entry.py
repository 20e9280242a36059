"""The way of a worker into a loop: it sets the loop up, replays what it has missed, and joins the others."""

import sys
from collections import abc
from collections.abc import Iterator
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch

from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals, unmark_denormals
from elaswave.errors import ConfigError, Differs, NotElastic
from elaswave.launch import write_sandbox
from elaswave.launch.unedited import start_seed
from elaswave.launch.worker import successor
from elaswave.launch.worker.status import this_worker
from elaswave.script.data import bookmark
from elaswave.script.data.batches import Batches
from elaswave.script.data.epochs import BatchPosition, LoopRequest
from elaswave.script.data.generators import script_variables, seeds_in
from elaswave.script.data.seeds import generators_of
from elaswave.script.loop.buffers.buffers import AccumulationIndex, Buffers
from elaswave.script.loop.checked import CheckedLoop
from elaswave.script.loop.checkpoints import resume
from elaswave.script.loop.checkpoints.position import Position, position_for_script
from elaswave.script.loop.gradients.saved_scales import take_scales
from elaswave.script.loop.kind import Driver
from elaswave.script.loop.main_worker.files import Files
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.loop.main_worker.succession import as_successor
from elaswave.script.loop.membership.boundaries import Boundaries
from elaswave.script.loop.steps.optimizer_hooks import OptimizerHooks
from elaswave.script.replay.newcomer import Newcomer
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.replay.steps import Offer

NESTED_LOOPS = "a training begins within another one; end the first before, and evaluate within torch.no_grad()"
OTHER_DIGITS = (
    "resumes from a checkpoint of the script's own. The last digits may differ from those of a run without a stop; "
    "to avoid that, write it with job.save, or save job.position with it and give that as job.steps(..., after=)"
)


def _refuse_import_of_script() -> None:
    """Raise ConfigError if `multiprocessing` is importing the script for a new process, which would train anew."""
    module = sys.modules.get("__mp_main__")
    if module is not None and module is not sys.modules["__main__"] and module.__name__ == "__mp_main__":
        why = (
            "trains when a new process imports it, as a loader's does; put the training under `if __name__ == "
            '"__main__":`, or give the DataLoader multiprocessing_context="fork"'
        )
        raise ConfigError("the script", sys.argv[0], why)


class LoopEntry:
    """Brings this worker to the first step that it trains in each loop.

    A loop calls `open`, `begin_training`, `catch_up` and `join`, in this order.
    """

    # of the present loop
    _first_epoch_size: int | None
    _loaded_scales: list[int] | None

    def __init__(
        self, loop: CheckedLoop, boundaries: Boundaries, files: Files, optimizer_hooks: OptimizerHooks
    ) -> None:
        """Prepare to enter loops, with the other parts that a loop's start sets up."""
        self._loop = loop
        self._boundaries = boundaries
        self._files = files
        self._optimizer_hooks = optimizer_hooks

    def open(self, loader: Any, request: LoopRequest) -> Position | None:
        """Set up a new loop over a loader: its index, batches, buffers, random generators and epochs.

        Returns the position that the script has loaded from a checkpoint of its own, if any.
        """
        loop = self._loop
        _refuse_import_of_script()
        if loop.status.is_in_step:
            reason = "begins inside another training loop"
            remedy = "evaluate with job.share(loader), or end the first loop before"
            raise NotElastic("job.steps", f"step {loop.member.step + 1}", reason, remedy).or_for_frameworks(
                NESTED_LOOPS
            )
        if loop.script.is_explicit and not loop.member.is_in_with_block:
            why = "can't tell a `break` from an error without looking into the script; write `with ew.join() as job:`"
            raise ConfigError("elasticity.script_state", "explicit", why)
        loop.replay.pause()
        loop.close_left_step(resumes_script=False)
        loop.checkpointing.values_at_end = None
        position = bookmark.read(loader)
        if position is not None:  # new workers may find a later checkpoint; all meet in the loop with the same number
            loop.status.first_index = position["loop"]
        variables = {"kept": loop.kept.given} if loop.script.is_explicit else script_variables()
        if loop.status.index < 0:
            loop.own_seeds = seeds_in({"modules": loop.kept.modules, "loader": loader, **variables})
            loop.status.cursor = replace(
                loop.cursor, seed=loop.member.config.training.seed, script_seed=torch.initial_seed()
            )
        loop.status.index = max(loop.status.first_index, loop.status.index + 1)
        loop.data.request = request
        this_worker.begin_loop()
        if loop.member.has_finished:
            why = "has ended with its first loop; write `with ew.join() as job:` around several loops"
            raise ConfigError("job.steps", "this job", why)
        self._loaded_scales = take_scales(loop.kept.optimizers, request.after)
        loop.kernels.begin_loop()
        batches_class = loop.ranks.batches_of(loader)
        loop.script.begin(loader if batches_class is Batches else None)  # a new worker must not get another rank's
        loop.data.batches = self._open_batches(batches_class, loader)
        bookmark.attach(loader, partial(position_for_script, loop))
        self.sort_buffers()
        loop.checks.unused_gradients.begin_loop()
        loop.kept.begin_loop()
        loop.ranks.begin_loop(loop.status.kind.for_loader(loader))
        self._check_synchronized_norms()
        loop.generators.of_attributes = list(generators_of([*loop.kept.modules, loader.dataset]))
        loop.generators.find({"modules": loop.kept.modules, **variables}, loop.generators.of_attributes)
        self._first_epoch_size = loop.data.batches.size(request.first_epoch)
        loop.data.epochs = request.epochs_after(loop.member.step, self._first_epoch_size)
        loop.status.cursor = replace(loop.cursor, next_batch=position.get("place") if position else None)
        return position

    def _check_synchronized_norms(self) -> None:
        """Keep a job with SyncBatchNorm from shrinking; raise NotElastic if its survivors wouldn't wait for a rank.

        A worker that computes several ranks would repeat the step twice for each such layer.
        """
        layers = (pair for module in self._loop.kept.modules for pair in module.named_modules())
        name = next((name for name, layer in layers if isinstance(layer, torch.nn.SyncBatchNorm)), None)
        if name is not None:
            reason = "is a SyncBatchNorm, which needs all workers at once"
            self._loop.ranks.require_all(NotElastic("model", name, reason, "use BatchNorm"))

    def sort_buffers(self) -> None:
        """Create the loop's `Buffers`, which decide how module buffers are combined over a step's batches.

        Under a framework, norm statistics follow rank 0 as with DDP.
        """
        loop = self._loop
        kept = loop.kept
        averages = loop.status.kind.driver is Driver.JOB_STEPS
        turn_of = None if averages else self._turn_of_first_rank
        loop.buffers = Buffers(kept.modules, kept.parameters(), kept.buffer_rules, kept.derived_parameters(), turn_of)
        loop.checks.comparison.begin_loop(loop.buffers)

    def _turn_of_first_rank(self, number: int) -> AccumulationIndex | None:
        """Return the place of a batch among those of rank 0 in its step; None if it is another rank's."""
        assignment = self._loop.assignment
        numbers = assignment.all_batches[:: self._loop.status.kind.data_ranks]
        return (
            AccumulationIndex(numbers.index(number), len(numbers))
            if number in numbers and not assignment.piece
            else None
        )

    def _open_batches(self, batches_class: type[Batches], loader: Any) -> Batches:
        """Wrap a new loop's data loader for access to batches by position, in its framework's order."""
        loop = self._loop
        kind = loop.status.kind.for_loader(loader)
        return batches_class(
            loader,
            loop.data.seed,
            self._coming_batches,
            loop.data.request.batches_per_step,
            ends_with_data=loop.data.request.steps is None,
            has_epochs=kind.is_of_framework,
            round_size=kind.round_size,
            limit=loop.data.request.limit,
            keeps_loader_order=loader is loop.status.kind.loader,
            reordered=lambda epoch: loop.status.kind.order_for(loop.data.seed),
            dataset_epoch=lambda epoch: loop.status.kind.dataset_epoch_in(epoch, loop.data.batches),
            streams_of_ranks=lambda epoch: loop.status.kind.for_loader(loader).streams_of_ranks,
            as_rank=kind.as_rank,
            stream_as_rank=kind.as_rank if kind.loads_by_rank else nullcontext,
        )

    def _coming_batches(self, position: BatchPosition) -> Iterator[BatchPosition]:
        """Return the batches that this worker will need after a position if none fails or joins, to prefetch them."""
        loop = self._loop
        if loop.replay.is_on:
            return iter(())
        assignment = loop.assignment
        step = loop.member.step + 1
        return loop.data.epochs.upcoming_batches(
            step, position, assignment.missing, assignment.even_share, loop.checks.rechecks.batches_in
        )

    def begin_training(self) -> None:
        """Install the optimizer hooks, identify the data, and begin the training, if this is its first loop."""
        loop = self._loop
        if self._optimizer_hooks.were_installed:
            return
        member = loop.member
        self._optimizer_hooks.install()
        member.set_data_identity(loop.data.batches.identity())
        contents = loop.data.batches.contents_of_objects() if this_worker.knows_rank else ""
        loop.data.digest = member.data_identity + contents
        if this_worker.knows_rank and member.view is None:
            start_seed.follow(resume.marks_to_resume(loop))
            start_seed.compare_data(loop.data.digest)
        # This number differs if workers have loaded different states.
        num_steps = loop.data.epochs.last_step - loop.data.epochs.steps_before
        loop.reports.update_config(num_steps)
        member.prepare_offer()
        loop.replayed.fallback.watch()
        main_tasks.follow(loop)
        newcomer = Newcomer(loop, self._boundaries)
        loop.replay.begin_training(loop.workers, newcomer, is_later=member.interim_membership is not None)
        if member.view is not None:
            self._boundaries.begin_training()

    def catch_up[Step](self, position: Position | None, offer: Offer[Step]) -> abc.Generator[Step, None, bool]:
        """Replay this loop's past steps from the journal (replay log); return False if that loop is over.

        `position` is the one that the script has loaded from a checkpoint of its own, if any. `offer` yields one step.
        """
        loop = self._loop
        after = loop.data.request.after
        last_done = position["step"] + after if position else -after or None
        knows_place = last_done is not None or loop.status.index or loop.data.request.first_epoch
        if not knows_place and (path := write_sandbox.file_history.read_from_present()):
            raise Differs(f"has opened {path}, which this job has written, and may leave out epochs of the others")
        if not (yield from loop.replayed.offer_steps(last_done, offer)):
            return False
        if loop.workers.loop_index > loop.status.index:  # the checkpoint of a later loop, without a journal
            loop.replay.repeat_code()
            return False
        if loop.replay.was_resumed and loop.replay.has_replayed and loop.workers.loop_index < loop.status.index:
            loop.replayed.check_reached()
        return True

    def join(self, position: Position | None) -> None:
        """Begin a loop together with the other workers, or go on in the one that they are in.

        This ends the replay, and sets the state and the next batch. `position` is as in `catch_up`.
        """
        loop = self._loop
        request = loop.data.request
        older_values = loop.checkpointing.inherited_script_state.get("changes")
        self.end_replay()
        loop.replayed.inspector.begin_loop()
        loop.member.check_placement(loop.kept.parameters())
        is_later_training = self._boundaries.begins_later_training
        self._boundaries.begin_loop(lambda: self._begin_with_state(position))
        if is_later_training and loop.member.step == loop.cursor.steps_before:  # only now do all have its seed
            self._compare_streams(position)
        unmark_denormals(loop.kept.optimizers)
        self._files.catch_up()
        loop.checkpointing.late_refusal.watch()
        resume.restore_script_state(loop)
        loop.checkpointing.loaded_state = None
        loop.status.is_initial_worker = False
        self._optimizer_hooks.has_stepped = False
        loop.engine.num_shared = len(loop.kept.objects)
        if not loop.replayed.has_entered:
            loop.replay.record(ReplayKind.LOOP, lambda: self._journal_entry(older_values), is_stored=True)
        loop.data.epochs = request.epochs_after(loop.cursor.steps_before, self._first_epoch_size)
        if loop.cursor.next_batch is None:
            per_step = loop.checkpointing.older_batches_per_step or request.batches_per_step
            next_batch = request.batch_after(
                loop.member.step - loop.cursor.steps_before, per_step, loop.data.batches.size
            )
            loop.status.cursor = replace(loop.cursor, next_batch=next_batch)
        loop.reports.update_config()

    def end_replay(self) -> None:
        """End the replay, as this process has the state and is where the others are."""
        loop = self._loop
        loop.replay.end()
        as_successor.note_joined()
        if loop.is_main and successor.is_successor():
            write_sandbox.move_to_ends()
        loop.replayed.report()

    def _journal_entry(self, older_values: Any) -> dict[str, Any]:
        """Return the journal's event for the start of this loop, from which a replay takes its step and seeds.

        `older_values` has the script's variables from a checkpoint of an older format, if any.
        """
        loop = self._loop
        return {
            "index": loop.status.index,
            "epoch": loop.data.request.epoch,
            "before": loop.cursor.steps_before,
            "step": loop.member.step,
            "seeds": [loop.cursor.seed, loop.cursor.script_seed],
            "older": loop.replay.encode(older_values),
        }

    def _begin_with_state(self, position: Position | None) -> None:
        """Set the state with which the loop begins: a checkpoint's, or in a new loop, the script's own."""
        loop = self._loop
        is_new_loop = loop.status.is_initial_worker or loop.workers.loop_index < loop.status.index
        if loop.checkpointing.loaded_state is not None:
            loop.engine.load_checkpoint(loop.checkpointing.loaded_state)
        elif is_new_loop:
            self._begin_new_loop(position)
        if loop.status.is_initial_worker:
            loop.checks.rechecks.begin_training()
        loop.engine.enter_loop(is_first_step=is_new_loop or loop.checkpointing.loaded_state is not None)

    def _begin_new_loop(self, position: Position | None) -> None:
        """Begin a loop that no worker has been in: at its start, or where the script's own checkpoint has stopped."""
        loop = self._loop
        member = loop.member
        if loop.status.is_initial_worker:
            choose_denormals(member, Denormals.AUTO)
        if loop.status.is_initial_worker and position is None:
            loop.kernels.begin_run(has_loaded_scales=self._loaded_scales is not None)
        last_trained = member.step
        loop.move_to(last_trained, steps_before=last_trained)
        if loop.workers.loop_index < loop.status.index:
            loop.workers.loop_index = loop.status.index
            loop.engine.share_newly_kept()
        if loop.status.is_initial_worker and not self._boundaries.begins_later_training:
            self._compare_streams(position)
        if position is not None:
            loop.move_to(position["step"], steps_before=position["before"], seed=position.get("seed", loop.cursor.seed))
            resume.adopt_marks(loop, position)
            loop.data.batches.resume(position)
        exponents = position.get("exponents") if position is not None else self._loaded_scales
        if exponents is not None and loop.gradients.fits(exponents):
            loop.gradients.resume(exponents)
        elif loop.data.request.after and loop.status.is_initial_worker:
            loop.checks.hints.tell("after", OTHER_DIGITS)
        loop.move_to(member.step + loop.data.request.after)
        if member.step != last_trained:
            loop.reports.loaded_step = member.step

    def _compare_streams(self, position: Position | None) -> None:
        """Check that an iterable data set isn't split by rank, by its first batches, unless resuming. Collective."""
        loop = self._loop
        if this_worker.knows_rank and position is None and not loop.data.request.after:
            loop.checks.comparison.check_first_batches(loop.data.batches, loop.data.request.first_epoch)
