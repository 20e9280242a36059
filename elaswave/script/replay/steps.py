"""The steps of a loop that others have done, as the script gets them in a replay."""

import copy
import math
import os
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import cached_property
from types import FrameType
from typing import Any

import torch
from torch.utils._pytree import tree_map

from elaswave.base.allocation import reserve_heap, retain_freed_memory
from elaswave.base.user_code import is_of_product
from elaswave.errors import ConfigError
from elaswave.launch.worker import arrival
from elaswave.run.event_fields import Replayed
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.kept import clear_gradients
from elaswave.script.loop.checks.hints import Hints
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.steps.step_state import StepState
from elaswave.script.replay import modes, shortcuts
from elaswave.script.replay.fallback import Fallback
from elaswave.script.replay.inspection import SkippableStepFinder, SkippedSteps
from elaswave.script.replay.replay import ReplayKind
from elaswave.script.replay.stand_ins import CountingProbe
from elaswave.script.replay.unfinished_step import UnfinishedStep
from elaswave.script.replay.verification import Verification
from elaswave.script.variables.objects import class_of_script
from elaswave.state import rng_resharding
from elaswave.state.placeholders import is_sharded

type Offer[Step] = Callable[[int, range, bool], Iterator[Step]]
"""Gets a step's epoch, its batches, and whether it ends that epoch."""

GROWTH = 8  # the most that gradients, their sums and an optimizer usually add, as a multiple of the trained weights


class ReplayedSteps:
    """Offers the script the steps of the journal, with stand-in batches and the recorded results.

    Attributes:
        inspector: finds the steps that a replay can skip.
        fallback: starts a new process if a replay has gone wrong.
        verification: checks the replay of a resumed run.
        unfinished: completes the step in which an error has ended the earlier run.
        needs_batches: a framework's loop over batches runs code of the script, which may need to have run in every
            step.
    """

    def __init__(self, loop: LoopCore, hints: Hints) -> None:
        """Prepare to run a new worker's script through steps that others have done, with their recorded results."""
        self._loop = loop
        self.inspector = SkippableStepFinder(loop, hints)
        self.fallback = Fallback(loop.member, loop.workers, loop.replay, lambda: loop.status.present_step is not None)
        self.verification = Verification(loop.member, loop.workers, loop.replay, loop.status, self.fallback)
        self.unfinished = UnfinishedStep(loop)
        self.needs_batches = True
        self._batch: Any = NO_BATCH
        self._probes = CountingProbe(loop.script.reachable_objects)
        self._stepped_optimizers: set[int] = set()  # ids of the optimizers that have their state
        self._hidden_gradients: list[tuple[torch.Tensor, torch.Tensor]] = []
        self.has_entered = False  # the journal has the beginning of the present loop
        self._num_steps = 0  # replayed steps that `report` has not recorded yet

    def offer_steps[Step](self, last_done: int | None, offer: Offer[Step]) -> Generator[Step, None, bool]:
        """Yield a loop's recorded steps to the script for a replay; return whether it then trains on in that loop.

        `last_done`: the step of a checkpoint that the script has loaded itself, counted within the loop if negative.
        `offer` makes a step, yields it and commits it.
        """
        loop = self._loop
        replay = self._loop.replay
        self._batch = NO_BATCH
        self.has_entered = False
        if not self._enter():
            return not replay.is_skipping
        if last_done is not None and last_done < 0:
            last_done = loop.cursor.steps_before - last_done
        num_before = self._num_steps
        while (event := replay.peek(can_join=True)) is not None:
            if event.kind == ReplayKind.SKIP:
                self._skip(SkippedSteps(*event.values), last_done or 0, has_replayed_step=self._num_steps > num_before)
                continue
            is_loaded = event.kind == ReplayKind.STEP and last_done is not None and event.values[0] <= last_done
            if event.kind == ReplayKind.STEP and not is_loaded:  # its first values are the step's number and epoch
                loop.data.batches.begin_epoch(event.values[1])  # the safe point's variables have what this changes
            loop.ranks.pass_boundary()
            if event.kind != ReplayKind.STEP:
                if event.kind == ReplayKind.END:
                    loop.ranks.follow_journal(replay.take(ReplayKind.END))
                return False
            if is_loaded:
                loop.move_to(event.values[0])
                replay.skip_line()
            else:
                yield from self._offer(replay.take(ReplayKind.STEP), offer)
        self._batch = NO_BATCH
        clear_gradients(loop.kept.parameters() if replay.has_replayed else ())
        return True

    def finish_loop(self) -> bool:
        """Follow the other workers to the end of a loop that the script has left; return whether it joins there."""
        loop = self._loop
        self._batch = NO_BATCH
        if loop.replay.peek(can_join=True) is None:
            clear_gradients(loop.kept.parameters())
            return True
        loop.ranks.pass_boundary()
        loop.ranks.follow_journal(loop.replay.take(ReplayKind.END))
        return False

    def _skip(self, skipped: SkippedSteps, last_done: int, *, has_replayed_step: bool) -> None:
        """Fast-forward a replay over a range of skippable steps; if none of the loop has run yet, replay one first.

        `last_done` is the step of a checkpoint that the script has loaded itself, or 0.
        """
        loop = self._loop
        replay = loop.replay
        if skipped.step <= last_done:
            loop.move_to(skipped.step)
            loop.script.changes.skipped_paths.update(skipped.paths)
            replay.skip_line()
        elif not has_replayed_step:  # the script has made its variables in a step before its own checkpoint
            replay.enter_skip(skipped.step - max(last_done, loop.member.step))
        else:
            replay.take(ReplayKind.SKIP)
            replay.num_skipped += skipped.step - loop.member.step
            self.inspector.apply(skipped, has_own_start=last_done > 0)

    def report(self) -> None:
        """Record how many steps were replayed in a `Replayed` event, when the replay is over."""
        member = self._loop.member
        if self._num_steps:
            member.recorder.emit(Replayed, step=member.step, replayed=self._num_steps)
            self._num_steps = 0

    def _enter(self) -> bool:
        """Find the beginning of the script's loop in the journal; false if that has nothing of it."""
        loop = self._loop
        replay = self._loop.replay
        replay.is_skipping = False
        while (event := replay.peek()) is not None and self._lies_before(event.kind, event.values):
            replay.skip_line()
        if event is None:
            return False
        if (
            event.kind == ReplayKind.LOOP
            and event.values["index"] > loop.status.index
            and not self._is_at(event.values)
        ):
            replay.is_skipping = True
            return False
        if (beginning := replay.take(ReplayKind.LOOP)) is None:
            return False
        self.has_entered = True
        loop.status.index = beginning["index"]
        seed, script_seed = beginning["seeds"]
        loop.move_to(beginning["step"], steps_before=beginning["before"], seed=seed, script_seed=script_seed)
        loop.script.restore_older(replay.decode(beginning["older"]), tells=False)
        return True

    def _lies_before(self, kind: str, values: Any) -> bool:
        """Return whether an event is of a loop that the script leaves out, as it has loaded a checkpoint of its own."""
        loop = self._loop
        if loop.replay.has_replayed:
            return False
        if kind != ReplayKind.LOOP:
            return True
        return values["index"] < loop.status.index or (values["epoch"] or 0) < loop.data.request.first_epoch

    def _is_at(self, beginning: Mapping[str, Any]) -> bool:
        """Return whether the script's first loop starts at the same later epoch as a loop that the journal has.

        It then stands for that loop. `beginning` has the values of the journal's `LOOP` event.
        """
        loop = self._loop
        return (
            not loop.replay.has_replayed
            and loop.data.request.first_epoch > 0
            and beginning["epoch"] == loop.data.request.first_epoch
        )

    def _offer[Step](self, recorded: Sequence[Any], offer: Offer[Step]) -> Iterator[Step]:
        """Move the loop to the step whose event has the `recorded` values, and let `offer` yield it."""
        loop = self._loop
        number, epoch, start, stop, ends_epoch, size, *of_ranks = recorded
        loop.ranks.follow_journal(*of_ranks)
        loop.move_to(number - 1)
        if not (self._num_steps or loop.replay.is_resuming):
            self._prepare_memory()
        self._num_steps += 1
        loop.member.set_replayed_size(size)
        yield from offer(epoch, range(start, stop), ends_epoch)

    def _prepare_memory(self) -> None:
        """Prepare a replacement's heap for its first steps, in which the others would wait for each new page.

        An unsharded model gets no huge pages. It needs more of them than the failed worker has left behind, and in a
        virtual machine that hands free memory to its host, further ones come more slowly than small pages.
        """
        if self._loop.engine.computes_alone:
            retain_freed_memory()
            return
        trained: list[Any] = [weight for weight in self._loop.kept.parameters() if weight.requires_grad]
        with torch.no_grad():
            local = [weight.to_local() if is_sharded(weight) else weight for weight in trained if weight.is_cpu]
        reserve_heap(GROWTH * sum(weight.numel() * weight.itemsize for weight in local))

    def commit(self, step: StepState) -> None:
        """End a replayed step: consume its commit event, and advance the data position if it had batches."""
        loop = self._loop
        loop.replay.take(ReplayKind.COMMIT)
        self.unfinished.note_end()
        if step.passes:
            batches = loop.data.batches
            is_epoch_over = step.ends_epoch and (batches.has_epochs or not batches.stream)  # else a later loop reads on
            loop.move_to(step.number, next_batch=(step.epoch + 1, 0) if is_epoch_over else step._next_batch)
            loop.member.set_loss(step.means.get("loss", math.nan))

    # -- within a step -------------------------------------------------------------------------------------------

    def batches(self, step: StepState, caller: FrameType) -> Iterator[Any]:
        """Replay a step's loop over batches: yield dummy batches if the script needs any."""
        loop = self._loop
        step.passes += 1
        step.whole = False
        loop.replay.numbers.is_active = False
        clear_gradients(loop.kept.parameters())
        is_of_framework = is_of_product(caller.f_globals.get("__name__"))
        is_needed = self.needs_batches if is_of_framework else self._script_needs_batch(caller)
        computes = is_needed or self._batch is NO_BATCH
        if computes:
            dummy_batches = self._dummy_batches(step)
            yield from dummy_batches if is_of_framework else self._probes.hand_out(dummy_batches, caller)
        else:
            shortcuts.give_zero_gradients(loop.kept.parameters())

    @cached_property
    def _is_thorough(self) -> bool:
        """Whether to compute a batch in every step, as a replay that has left out more has failed."""
        return arrival.EVERY_OPERATION in os.environ or modes.are_skips_doubtful()

    def _script_needs_batch(self, caller: FrameType) -> bool:
        """Return whether the script's loop over batches must run in this replayed pass, as it may update counters."""
        event = self._loop.replay.peek()
        # The workers have recorded two flags: whether the loop has counted in this pass, and whether it may count.
        findings = event.values[3:5] if event is not None and event.kind == ReplayKind.PASS else []
        has_counted = findings[:1] != [False]
        may_count = findings[1:] != [False] and self.may_count(caller)  # older journals lack the workers' probe
        return has_counted or may_count or self._is_thorough

    def probed(self, batches: Iterator[Any], caller: FrameType | None) -> Iterator[Any]:
        """Wrap a step's batches so as to detect whether the script's loop over them updates counters or fills lists.

        If the workers have found that it doesn't, a replay needs no batch. They are unchanged if the loop can't be
        probed.
        """
        loop = self._loop
        if caller is None or is_of_product(caller.f_globals.get("__name__")) or not loop.replay.is_recorded:
            return batches
        return self._probes.hand_out(batches, caller) if loop.assignment.missing() else batches

    def may_count(self, caller: FrameType | None) -> bool:
        """Return whether the loop over batches in this frame may count or collect, so that a replay must run it."""
        return caller is None or self._probes.may_count(caller)

    def _dummy_batches(self, step: StepState) -> Iterator[Any]:
        """Yield the loop's first batch as a dummy in a replay, as often as the script sees a batch in this step.

        Then the variables of the loop over batches exist, and no list that it fills is empty.
        """
        loop = self._loop
        if self._batch is NO_BATCH:
            loop.replay.shortcuts.end()
            self._batch = loop.once.stand_in(lambda: loop.data.batches.get_without_processes((step.epoch, 0)))
            loop.replay.shortcuts.begin()
        batch = step._stand_in(self._batch)
        stride = loop.status.kind.data_ranks if loop.script.is_batchwise else len(step.batches)
        try:
            for number in range(0, len(step.batches), stride):
                loop.assignment.current = number
                loop.status.open_batch = number
                loop.once.begin_stand_in()
                with loop.status.computing(), rng_resharding.restoring(loop.generators.keys):
                    yield tree_map(_shallow_copy, batch)
        finally:
            loop.status.open_batch = None

    def before_optimizer(self, optimizer: torch.optim.Optimizer) -> None:
        """Hide the gradients from an optimizer, so that its step does nothing in a replay.

        Each optimizer needs a state that scripts may look at. Unless that is known, it steps once with gradients. One
        that the script defines may rely on them, so it gets them as long as the weights are worthless.
        """
        if class_of_script(optimizer) and not self._loop.replay.is_live:
            return
        if id(optimizer) not in self._stepped_optimizers and not self._loop.ranks.is_live:
            self._stepped_optimizers.add(id(optimizer))
            if not shortcuts.give_zero_moments(optimizer):
                return
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                if parameter.grad is not None:
                    self._hidden_gradients.append((parameter, parameter.grad))
                    parameter.grad = None

    def show_gradients(self) -> bool:
        """Restore the gradients that `before_optimizer` has hidden, and return whether there were any."""
        were_hidden = bool(self._hidden_gradients)
        while self._hidden_gradients:
            parameter, parameter.grad = self._hidden_gradients.pop()
        return were_hidden

    def check_reached(self) -> None:
        """Raise ConfigError, as the script of a resumed run has missed the place of its checkpoint.

        It has ended its training, or begun a loop, beyond that place.
        """
        loop = self._loop
        why = (
            f"was saved in training loop {loop.workers.loop_index + 1}, which the script does not come to in the same "
            "way: it may have been edited, or decide by results that the checkpoint lacks. Let it continue to that "
            "loop, whatever the evaluations before say"
        )
        raise ConfigError("checkpoint.resume", str(loop.member.checkpoints.origin), why)


def _shallow_copy(part: Any) -> Any:
    """Return a copy of a mapping, and anything else as it is: scripts take entries such as labels out of a batch."""
    return copy.copy(part) if isinstance(part, Mapping) else part
