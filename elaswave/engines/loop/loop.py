"""The engine for training loops that a script writes itself: from `for step in job.steps` to the committed step."""

import math
import sys
from collections import abc
from collections.abc import Iterator, Mapping
from dataclasses import replace
from types import FrameType
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook
from torch.utils.data import IterableDataset
from torch.utils.hooks import RemovableHandle

from elaswave.base.device import CPU, release_freed_memory, retain_freed_memory
from elaswave.config import Denormals
from elaswave.core.denormals import choose_denormals, unmark_denormals
from elaswave.core.ending import errors_end_worker, exit_status, is_left_by_choice
from elaswave.core.member import Member
from elaswave.engines.loop.buffers import Alike, Buffers
from elaswave.engines.loop.reports import Files, Reports
from elaswave.engines.loop.step import Step
from elaswave.engines.loop.whole_state import WholeState
from elaswave.errors import ConfigError, Dismissed, is_failure
from elaswave.run.event_fields import Left
from elaswave.run.events import StepPart
from elaswave.script.accumulation import UnusedGradients
from elaswave.script.data import epochs as bookmark
from elaswave.script.data.batches import Batches
from elaswave.script.data.epochs import BEFORE, Epochs, Generator, Place, Wanted, kept_by, remember, seed_all
from elaswave.script.data.generators import OwnGenerators, script_variables
from elaswave.script.hints import LOOP_PACKAGES, Hints
from elaswave.script.kept import Kept
from elaswave.script.replay.newcomer import Newcomer
from elaswave.script.replay.replay import Kind
from elaswave.script.replay.steps import ReplayedSteps
from elaswave.script.variables import openings
from elaswave.state.numerics.digests import Digests
from elaswave.state.rng import key_of

COMPARED_EVERY = 16  # with fast sums, workers compare their weights after so many steps; with exact sums after each
OTHER_DIGITS = (
    "goes on after a checkpoint of the script's own. The last digits may differ from those of a run without a stop; "
    "for the same bits, save job.position with it, and give that as job.steps(..., after=)"
)


class Loop(WholeState):
    """One worker's part of the training loops of a script.

    Attributes:
        computing: the script is in the loop over a step's batches.
        stepped: an optimizer has done a step; who wants to know resets it.
        by_closure: optimizers call closures for the gradients, so they may start before the batches are computed.
    """

    buffers: Buffers
    epochs: Epochs

    def __init__(self, member: Member, kept: Kept | None = None) -> None:
        super().__init__(member, kept)
        self.files, self.reports, self.alike = Files(self), Reports(member, self.crew), Alike(self)
        self.computing = self.by_closure = self.stepped = False
        self.evaluations = self._first = 0
        self._own: list[Generator] = []
        self.generators = OwnGenerators()
        self.hints = Hints(self)
        self.unused_gradients = UnusedGradients(self)
        self.replayed = ReplayedSteps(self)
        self._hooks: list[RemovableHandle] = []
        self._listened: list[bool] = []  # whether numbers were noted when the optimizers began that are stepping
        self._open: tuple[Step, float] | None = None
        self._left = self._is_last_by_break = False

    def for_models(self) -> "Loop":
        """The engine that suits the kept models."""
        return self

    # -- the steps of a loop ---------------------------------------------------------------------------------

    def steps(self, loader: Any, **sizes: Any) -> "Steps":
        self.hints.begin_loop()
        if isinstance(sizes["after"], Mapping):
            bookmark.resume(loader, sizes["after"])
            sizes["after"] = 0
        wanted = Wanted(**sizes)
        return Steps(self._steps(loader, wanted), loader, wanted)

    def _steps(self, loader: Any, wanted: Wanted) -> Iterator[Step]:
        if self._open is not None and not self._left:
            why = "begins inside another training loop; evaluate with job.share(loader), or end the first loop before"
            raise ConfigError("job.steps", f"step {self._open[0].number}", why)
        self.replay.pause()
        self.settle(resumes=False)
        mark = bookmark.read(loader)
        if mark is not None:  # new workers may find a later checkpoint; all meet in the loop with the same number
            self._first = mark["loop"]
        if self.index < 0:
            self.script_seed = torch.initial_seed()
        member = self.member
        self.index = max(self._first, self.index + 1)
        self.wanted = wanted
        if member.done:
            why = "has ended with its first loop; write `with ew.join() as job:` around several loops"
            raise ConfigError("job.steps", "this job", why)
        self.script.begin(loader)
        by_end = wanted.steps is None
        self.batches = Batches(loader, self.data_seed, self._ahead, wanted.batches_per_step, by_end=by_end)
        bookmark.place(loader, self.position_for_script)
        self.buffers = Buffers(self.kept.modules, self.kept.parameters(), self.kept.buffer_rules)
        self.unused_gradients.begin_loop()
        self.kept.begin()
        self._own = list(kept_by([*self.kept.modules, loader.dataset]))
        self.generators.find({"modules": self.kept.modules, **script_variables()}, self._own)
        size = self.batches.size(wanted.first)
        self.epochs = wanted.begun(member.step, size)
        self.place = mark.get("place") if mark else None
        try:
            self._prepare_loop()
            if not (yield from self._catch_up(mark)):
                self._pass_loop()
                return
            self._arrive(wanted.after, mark)
            self.epochs = wanted.begun(self.before, size)
            if self.place is None:
                per_step = self.old_per_step or wanted.batches_per_step
                self.place = wanted.place_after(member.step - self.before, per_step, self.batches.size)
            self.reports.describe(self.index, self.epochs)
            while self._is_open():
                self.crew.boundary(over=False)
                epoch, numbers = self._next_batches()
                if not numbers:
                    break  # iterable data: the previous step was the last one after all
                step = self.open_step(epoch, numbers, ends_epoch=self.epochs.ends(member.step + 1))
                if self.batches.stream:
                    self.batches.stream.forget_before((epoch, numbers[0]))
                self.replay.tell(Kind.STEP, step._place)
                self.draw_for(step.number, BEFORE)
                member.reach(StepPart.SNAPSHOT)  # from here on the script's code runs, which may take long
                yield from self.offer(step)
                self.commit()
            self.unused_gradients.check()
            self.alike.level()
            self.replay.tell(Kind.END)
            self.replay.resume()
            if not member.inside:  # otherwise `with job:` ends the job
                self.end()
        except Dismissed as dismissed:
            member.departed = True
            member.recorder.emit(Left, step=member.step, reason=str(dismissed))
            sys.exit(exit_status(member))  # it has no trained weights
        finally:
            self.batches.close()

    def open_step(self, epoch: int, batches: range, *, ends_epoch: bool) -> Step:
        step = Step(self, self.member.step + 1, epoch, batches, ends_epoch=ends_epoch)
        self._open = (step, self.member.recorder.clock.monotonic())
        self.evaluations = 0
        return step

    def offer(self, step: Step) -> Iterator[Step]:
        """Let the script's code of a step run."""
        self.replay.resume()
        try:
            yield step
        except GeneratorExit:
            self._left = True
            if not self.member.inside and is_left_by_choice(_frame_of_script()):
                with errors_end_worker(self.member):
                    self.end(early=True)
            raise
        self.replay.pause()

    def commit(self) -> None:
        """The script's code of a step has ended."""
        if self.replay.is_on:
            assert self._open is not None
            step, _ = self._open
            self._open = None
            self.replayed.commit(step)
        else:
            self._is_last_by_break = self._left
            self._commit()

    def _is_open(self) -> bool:
        """Find the epoch of the next step, whose length may differ from earlier ones; false if the loop is over."""
        wanted = self.wanted
        before = self.epochs.last
        assert self.place is not None
        epoch, number = self.place
        while epoch != self.epochs.until:
            size = wanted.sized(self.batches.size(epoch, range(number, number + wanted.batches_per_step)))
            if size is None or number < size:
                break
            if not size and self.epochs.until is None:
                raise ConfigError("loader", f"epoch {epoch}", "has no batches; check its sampler")
            epoch = epoch + 1
            number = 0
        else:
            size = self.epochs.size
        self.place = epoch, number
        self.epochs = replace(self.epochs, done=self.member.step, place=self.place, size=size)
        if self.epochs.last != before:
            self.reports.describe(self.index, self.epochs)
        return self.member.step < self.epochs.last

    def _next_batches(self) -> tuple[int, range]:
        """Epoch and batches of the next step: fewer, or none, where iterable data ends and the loop with it."""
        epoch, numbers = self.epochs.places(self.member.step + 1)
        if not self.epochs.by_end:
            return epoch, numbers
        left = self.batches.left((epoch, numbers[0]), len(numbers) + 1)
        if left <= self.epochs.per_step:
            self.epochs = replace(self.epochs, final=self.member.step + (left > 0))
            self.reports.describe(self.index, self.epochs)
        return epoch, numbers[:left]

    def _commit(self) -> None:
        assert self._open is not None
        member = self.member
        step, began_s = self._open
        self._open = None
        if not step.whole:
            why = "was left before all its batches were computed; run `for batch in step` to its end"
            raise ConfigError("job.steps", f"step {step.number}", why)
        # the script's code has ended; the device may still compute
        member.liveness.reached(step.number, StepPart.COMMIT)
        self.alike.commit()
        self.weighed = self.weigh() if self.compares(step.number) else Digests()
        self.weighed.begin()
        self.kept.check()
        self.unused_gradients.note_commit(step)
        self.hints.after(step)
        member.step = step.number
        member.loss = step.means.get("loss", math.nan)
        self.place = step.epoch, step.batches.stop
        member.reach(StepPart.COMMIT)
        retain_freed_memory()
        step_s = member.recorder.clock.monotonic() - began_s
        member.liveness.stepped(step_s)
        member.mark_begun()
        self.reports.commit(step, self.weighed, step_s)
        self.replay.tell(Kind.COMMIT, is_stored=not self._is_last_by_break)  # a resumed run would break again
        self.save_if_due()
        self.files.write_due()

    def compares(self, step: int) -> bool:
        """Whether workers compare their weights after a step."""
        return self.member.is_exact or step % COMPARED_EVERY == 0

    def weigh(self) -> Digests:
        return self.kept.weigh(self.crew.read)

    @property
    def must_prove(self) -> bool:
        """Whether to compute the next batch twice, to compare the gradients; fast kernels of a device may differ."""
        repeats = self.member.is_exact or self.member.device == CPU
        return repeats and not self.gradients.proven and len(self.crew.worker_ids) > 1

    # -- the begin of a loop ---------------------------------------------------------------------------------

    def _prepare_loop(self) -> None:
        """The script has come to a loop, which it may have to live through; with the first, the training begins."""
        if self._hooks:
            return
        member = self.member
        crew = self.crew
        self._hooks = [
            register_optimizer_step_pre_hook(self._before_step),
            register_optimizer_step_post_hook(self._after_step),
        ]
        member.corpus = self.batches.identity()
        length = self.epochs.last - self.epochs.before  # differs if workers have loaded different states
        self.reports.describe(self.index, self.epochs, length)
        member.prepare_offer()
        self.replay.begin_training(crew, Newcomer(member, crew, self.replay.journal), is_later=member.stay is not None)
        if member.view is not None:
            crew.begin()

    def _catch_up(self, mark: Mapping[str, Any] | None) -> abc.Generator[Step, None, bool]:
        """Live through the steps that the journal has of this loop; returns whether the loop goes on behind them."""
        done = mark["step"] + self.wanted.after if mark else -self.wanted.after or None
        if not (yield from self.replayed.of_loop(done)):
            return False
        if self.crew.loop > self.index:  # the checkpoint of a later loop, without a journal
            self.replay.repeat_code()
            return False
        if self.replay.was_resumed and self.replay.has_run and self.crew.loop < self.index:
            self.replayed.check_reached()
        return True

    def _pass_loop(self) -> None:
        """The others, or an earlier run, have finished this loop."""
        self.replay.resume()
        if not self.member.inside:
            self.end()

    def _arrive(self, after: int, mark: Mapping[str, Any] | None) -> None:
        """Start a loop with the others, or go on in theirs. `mark`: position loaded by the script."""
        older = self.inherited.get("changes")
        self.replay.end()
        self.crew.share(lambda: self._begin(after, mark))
        unmark_denormals(self.kept.optimizers)
        self.files.catch_up()
        self.restore_script()
        self.restored = None
        self.is_new = False
        self.stepped = False
        self.together = len(self.kept.things)
        if not self.replayed.has_entered:
            beginning = {"index": self.index, "epoch": self.wanted.epoch, "before": self.before}
            beginning |= {"step": self.member.step, "seeds": [self.seed, self.script_seed]}
            self.replay.tell(Kind.LOOP, lambda: beginning | {"older": self.replay.encode(older)}, is_stored=True)

    def _begin(self, after: int, mark: Mapping[str, Any] | None) -> None:
        """Begin a loop in a worker that has the state; see `_arrive`."""
        member = self.member
        crew = self.crew
        if self.restored is not None:
            self.load(self.restored)
        elif self.is_new or crew.loop < self.index:
            if self.is_new:
                choose_denormals(member, Denormals.FLUSH)
            self.before = member.step
            if crew.loop < self.index:
                crew.loop = self.index
                self.share_new()
            if mark is not None:
                self.before = mark["before"]
                member.step = mark["step"]
                self.seed = mark.get("seed", self.seed)
                self.batches.reseed(self.data_seed)
                self.batches.resume(mark)
                if len(mark.get("exponents", ())) == len(self.kept.parameters()):
                    self.gradients.resume(mark["exponents"])
            if after and self.is_new:
                self.hints.tell("after", OTHER_DIGITS)
            member.step += after

    def state(self) -> dict[str, Any]:
        return super().state() | {"files": self.files.state()}

    def load(self, state: Mapping[str, Any]) -> None:
        super().load(state)
        self.files.load(state.get("files"))

    # -- the end ---------------------------------------------------------------------------------------------

    def settle(self, *, resumes: bool = True) -> None:
        """If the script has left a loop within a step, commit what it has done of the step, and close the loop.

        `resumes`: code of the script follows.
        """
        if self._open is not None and self._left:
            self.replay.pause()
            if self._open[0].passes or self.replay.is_on:
                self.commit()
            else:
                self.replay.tell(Kind.COMMIT)
            self._open = None
            self._left = False
            if resumes:
                self.replay.resume()

    def end(self, *, early: bool = False) -> None:
        """End the job with all others, or raise LaunchError; `early`: the script has left its last loop too soon."""
        member = self.member
        crew = self.crew
        if not member.is_in_job or self.index < 0 or member.done or member.departed:
            return
        self._left = True
        self.replay.pause()
        self.replay.hold_back()
        self.settle(resumes=False)
        if not crew.has_state:
            self.replay.expect(Kind.TRAINING)
            crew.stay()
            self.replay.resume()
            return
        if self.replay.has_run:
            self.replayed.check_reached()
        crew.finish(early=early or member.step < self.epochs.last)
        self.replay.resume()

    def leave(self, member: Member, error: BaseException | None) -> None:
        try:
            if not is_failure(error):
                if member.broken is not None:
                    raise member.broken
                self.end()
        except BaseException as late:
            error = late
            raise
        finally:
            if error is not None and not member.done:
                member.fail(error)
            member.close()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        if self._hooks:
            if self.crew.has_state:  # also if the replay of a resumed run has failed
                self.replay.end()
            self.replay.end_training(is_last=not self.member.stays)
            openings.note_until_batches(is_on=True)
            release_freed_memory()

    # -- used while the script computes ----------------------------------------------------------------------

    def _before_step(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        """Check that an optimizer is kept, and used at the right place."""
        self.kept.check_optimizer(optimizer)
        self.stepped = True
        if self.computing and not self.by_closure:
            why = "must come after the loop over the step's batches: within it, a worker has only its own gradients"
            raise ConfigError("optimizer.step()", f"step {self.member.step + 1}", why)
        self._listened.append(self.replay.numbers.listens)
        self.replay.numbers.listens = False  # optimizers ask for the step count of each parameter
        if not self.replay.is_on:
            self.unused_gradients.note_update()
        elif any(optimizer is kept for kept in self.kept.optimizers):
            self.replayed.before_optimizer(optimizer)

    def _after_step(self, *_: object) -> None:
        if self._listened and self._listened.pop():
            self.replay.numbers.listens = True
        self.replayed.after_optimizer()

    def draw_for(self, *place: int) -> None:
        seed_all(self.seed, *place, own=self._own)
        if place[-1] < 0:  # between batches, where scripts save the state of generators
            remember(self.script_seed)

    def _ahead(self, place: Place) -> Iterator[Place]:
        """Places of the batches that this worker will need after `place`, if members stay the same."""
        if self.replay.is_on:
            return iter(())
        return self.epochs.ahead(self.member.step + 1, place, self.shares.missing, self.shares.even)

    # -- for frameworks --------------------------------------------------------------------------------------

    @property
    def is_between(self) -> bool:
        """Whether this worker is in its training, but outside the loop over a step's batches, as all soon are."""
        is_along = self.replay.follows or not self.behind
        return self.index >= 0 and is_along and not (self.member.done or self.computing)

    @property
    def position(self) -> dict[str, Any] | None:
        """Position in the data, for the checkpoints of a framework, see `go_on`; None before a loop."""
        return self._position() if self.member.is_in_job else None

    def go_on(self, loader: Any, position: Mapping[str, Any]) -> int | None:
        """Let the next loop, over this loader, begin at a `position` that a framework has saved.

        Returns the argument `epoch` for `steps`: after other loops of a job, this one takes the order of the first.
        """
        if not self.member.is_in_job:
            bookmark.resume(loader, position)
            return None
        moved = self.member.step - position["before"]
        loop = position["loop"]
        steps = {name: position[name] + moved for name in ("before", "step")}
        seed = key_of(position["seed"], loop) if loop else position["seed"]
        bookmark.resume(loader, {**position, **steps, "seed": seed})
        return 0

    def position_for_script(self) -> dict[str, Any]:
        """See `Job.position`; the last digits of a step's gradients depend on the scales of their sums."""
        return self._position() | {"exponents": self.gradients.exponents}

    def _position(self) -> dict[str, Any]:
        """Position of the script in its data, for its own checkpoints."""
        number = self.member.step
        place = self.place
        if self._open and self._open[0].whole:
            step = self._open[0]
            number = step.number
            place = (step.epoch, step.batches.stop)
        stream = self.batches.stream and self.batches.stream.known
        position = {"loop": self.index, "before": self.before, "step": number, "place": place}
        return position | {"seed": self.seed, "stream": stream}


def _frame_of_script() -> FrameType | None:
    """The frame whose `for` is closing the steps of a loop."""
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_globals["__name__"].startswith(LOOP_PACKAGES):
        frame = frame.f_back
    return frame


class Steps(Iterator[Step]):
    """The steps of a loop, and with `len()` their number, for schedulers and progress bars."""

    def __init__(self, steps: Iterator[Step], loader: Any, wanted: Wanted) -> None:
        self._steps = steps
        self._loader = loader
        self.wanted = wanted

    def __next__(self) -> Step:
        return next(self._steps)

    def __len__(self) -> int:
        """Steps of the whole loop, also if some of them are done already.

        Raises:
            TypeError: the data does not tell its length.
        """
        wanted = self.wanted
        is_stream = isinstance(self._loader.dataset, IterableDataset)
        if is_stream and wanted.steps is None:
            raise TypeError("iterable data does not tell its length; give job.steps(..., steps=)")
        return wanted.begun(0, None if is_stream else len(self._loader)).last
