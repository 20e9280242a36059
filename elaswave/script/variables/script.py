"""What one training knows of the script's own variables and objects."""

import weakref
from collections.abc import Callable, Collection, Generator, Iterator, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any

import torch

from elaswave.base.user_code import module_of
from elaswave.communicator.group import Group
from elaswave.config import Elasticity, ScriptState
from elaswave.run.events import Recorder
from elaswave.script.kept import KeptObjects, KeptValues
from elaswave.script.variables import names, objects
from elaswave.script.variables.changes import Changes, within
from elaswave.script.variables.iterators import position_of
from elaswave.script.variables.large_values import LargeValues
from elaswave.script.variables.losses import Losses
from elaswave.script.variables.main_values import MainValues
from elaswave.script.variables.objects import (
    CONTAINERS,
    Reached,
    Roots,
    class_of_script,
    frames_above,
    is_of_script,
    roots_of_script,
    running_frames,
)
from elaswave.script.variables.undo import COPIED_MAX, FILLED_BY_SCRIPTS, Undo, objects_of_script
from elaswave.script.variables.values import Values
from elaswave.state import states
from elaswave.state.checkpoint import migrate

CHANGING_BYTES_MAX = 1 << 30  # of the large tensors that the steps of a sharded model change, and so copy


class Script:
    """One training's access to the script's variables, to undo their changes, and to compare, store and restore them.

    Attributes:
        is_explicit: no frame of the script is read.
        loader: the loader of the present loop.
        held_by_framework: by name, the script's objects to which only a framework leads.
        is_batchwise: the script is in a loop that gets a step's batches one by one, from a prepared loader.
        shown_rows: numbers of the rows of which the script has seen a batch in this step.
        undo_of_step: the snapshot from the start of a step that is repeated if a worker fails in it.
        moved_iterators: by id, the paths of iterators that such a script has advanced in code that was undone.
    """

    def __init__(self, settings: Elasticity, changes: Changes, kept: KeptObjects, recorder: Recorder) -> None:
        """Set up one training's access to the script's variables; nothing is read before its loop begins.

        Args:
            settings: say whether the variables are read and set, and which ones may be lost.
            changes: what the script has changed since its first loop, shared by all its trainings.
            kept: the objects given to `job.keep`, which are left out.
        """
        self._is_off = settings.script_state.is_off
        self.is_explicit = settings.script_state is ScriptState.EXPLICIT
        self.changes = changes
        self._kept = kept
        self._recorder = recorder
        self.loader: Any = None
        self._outer_roots = set[str]()
        self.held_by_framework = dict[str, Any]()
        self.main_values = MainValues(self.roots, self.kept_ids, changes.lost.update)
        self.may_lose = settings.may_lose
        self.losses = Losses(changes.lost, self.may_lose)
        self.large_values = LargeValues(self.main_values, lambda: changes.read(self.roots(), self.kept_ids()))
        self._changing = weakref.WeakValueDictionary[str, torch.Tensor]()  # by path; see `_note_changing`
        self._are_changes_too_large = False
        self.is_batchwise = False
        self.shown_rows = set[int]()
        self.moved_iterators = dict[int, str]()
        self._repeated_batches = set[int]()  # batches that the script has seen in this pass, and that come again
        self._row_size = 1  # see `begin_pass`
        self._before_pass: Undo | None = None
        self._before_batch: Undo | None = None
        self._before_iteration: Undo | None = None
        self.undo_of_step: Undo | None = None
        self._after_step: Undo | None = None  # see `note_forward`
        self._iterators = list[Any]()
        self._positions = dict[int, Any]()  # where the script's iterators stood after the last step, by id
        self._can_repeat_steps = True
        self._left_roots: Roots | None = None  # see `return_to_step`

    def begin(self, loader: Any) -> None:
        """Note the loader of a loop that begins; the first loop also takes the baseline of the script's values."""
        self.loader = loader
        roots = self.roots()
        self._outer_roots = {*roots}
        self.changes.begin(roots, self.kept_ids())

    def inner_functions(self) -> set[str]:
        """Return the paths of the running functions that were called within the loop, such as a framework's hooks."""
        return {name for name, _ in running_frames()} - self._outer_roots

    def note_held(self, things: Sequence[Any]) -> None:
        """Count objects that a framework holds, such as callbacks, as variables, even if no variable leads to them."""
        if self._is_off or not things:
            return
        reached = {id(reached.thing) for reached in self.reachable_objects()}
        for thing in things:
            if id(thing) not in reached:
                reached.add(id(thing))
                name = (class_of_script(thing) or type(thing)).__name__
                self.held_by_framework[f"{name}#{len(self.held_by_framework) + 1}"] = thing

    def hold(self, name: str, values: dict[str, Any]) -> None:
        """Count values that a framework will give to the script's hooks as variables of this rank."""
        self.held_by_framework[name] = values

    def roots(self) -> dict[str, Any]:
        """Return where the paths of the script's variables begin: its modules, running functions and loader.

        There are none if the script's state is off. After `return_to_step`, they are those of that step.
        """
        if self._left_roots is not None:
            return dict(self._left_roots)
        return {} if self._is_off else roots_of_script() | {"job.steps(loader)": self.loader}

    def _snapshot_roots(self) -> dict[str, Any]:
        """Return the roots of all that an undo covers: the script's variables, and objects that a framework holds."""
        return {} if self._is_off else self.roots() | self.held_by_framework

    def frames(self) -> Iterator[FrameType]:
        """Return the frames of the callers of the function that asks; none if the script's state is explicit."""
        return iter(()) if self.is_explicit else frames_above(2)

    def kept_ids(self) -> set[int]:
        """Return the ids of the weights, optimizers and other objects that new workers get with the training state."""
        kept = self._kept
        fully_saved = [
            thing.values if isinstance(thing, KeptValues) else thing
            for thing in kept.objects
            if not _may_have_unsaved_values(thing)
        ]
        optimizers = [part for thing in kept.optimizers for part in (thing, getattr(thing, "state", thing))]
        return {*map(id, (*kept.tree.tensors(), *kept.parameters(), *optimizers, *fully_saved))}

    def small_values(self, read_max: int) -> Values:
        """Read the script's values quickly, with only a sample of each array above `read_max` bytes."""
        return self.changes.small_values(self.roots(), self.kept_ids(), read_max)

    def reachable_objects(self) -> Iterator[Reached]:
        return objects_of_script(self._snapshot_roots(), self.kept_ids())

    def note_answer(self, is_main: bool) -> bool:
        """Note that the script has asked whether this is the main worker, and return the answer `is_main`."""
        if not self._is_off:
            self.main_values.note_question(is_main=is_main)
        return is_main

    # -- code that runs twice ------------------------------------------------------------------------------------

    def snapshot(self, *, is_of_step: bool = False) -> Undo | None:
        """Return a snapshot of the script's variables, to undo code that runs twice; None if their state is off.

        Objects of libraries with a `state_dict()`, such as schedulers, are left out between batches that a script gets
        one by one, but not for a whole step (`is_of_step`).
        """
        if self._is_off:
            return None
        # FSDP2 swaps sharded and gathered parameters, and leaves those of a model without a backward pass gathered.
        layers = self._kept.tree.named_modules() if self._kept.takes_sharded else ()
        left_out = self.kept_ids() | {id(layer._parameters) for _, layer in layers}
        # Between two batches that a script gets one by one, a scheduler may set a rate, and that rate stays.
        has_training_state = is_of_step or not self.is_batchwise
        changing = dict(self._changing) if is_of_step else {}
        copied_max = COPIED_MAX + sum(tensor.nbytes for tensor in changing.values())
        undo = Undo(changing | self._snapshot_roots(), left_out, copied_max, has_training_state=has_training_state)
        if self.is_batchwise:
            undo.note_iterators()
        return undo

    def _restore_snapshot(self, undo: Undo) -> list[str]:
        """Set the variables back to a snapshot, note iterators that have advanced, and return the changed paths."""
        paths = undo.put_back()
        self.moved_iterators |= undo.moved_iterators()
        return paths

    def watch_iterators(self) -> Callable[[], bool]:
        """Return a function that tells whether an iterator of the script has advanced since this call."""
        held = Undo(self._snapshot_roots(), self.kept_ids(), copied_max=0).iterators()
        positions = [(iterator, position_of(iterator)) for _, iterator in held]
        return lambda: any(position_of(iterator) != position for iterator, position in positions)

    def hides(self, number: int) -> bool:
        """Return whether what the script changes while it computes batch `number` must be undone afterwards.

        That is so for a batch that is computed again, or where the script is to count only one batch of each row, a
        group of consecutive batches. This marks the batch's row as shown.
        """
        row = number // self._row_size
        was_shown = row in self.shown_rows
        self.shown_rows.add(row)
        return was_shown if self.is_batchwise or self._row_size > 1 else number in self._repeated_batches

    def begin_pass(self, row_size: int) -> None:
        """Start a pass over a step's batches, of which the script has seen none yet.

        `row_size`: of so many batches in a row, the script sees one; see `Ranks.row_size`.
        """
        self.main_values.begin_step()
        self.changes.resumed_arrays.clear()
        self._reset_seen_batches(row_size)

    def _reset_seen_batches(self, row_size: int) -> None:
        """Forget which batches the script has seen in this pass, and let it see one of each `row_size` from here on."""
        self._row_size = row_size
        self.shown_rows.clear()
        self._repeated_batches.clear()

    def snapshot_before_pass(self) -> None:
        """Take a snapshot of the variables before a pass over a step's batches, for `undo_pass`."""
        self._before_pass = self.snapshot()

    def undo_pass(self, row_size: int) -> None:
        """Undo the script's changes in a loop over a step's batches, which must run again as its results were wrong.

        Does nothing without `snapshot_before_pass`. The changes of only one in `row_size` batches will count in the
        next loop.
        """
        if self._before_pass is None:
            return
        self._before_batch = None
        self._reset_seen_batches(row_size)
        if self.is_batchwise:
            self._before_iteration = self._before_pass
        else:
            self._restore_snapshot(self._before_pass)

    def forget_pass(self) -> None:
        self._before_pass = None

    def repeat_pass(self) -> None:
        """Hide the batches that the script has seen in this pass when they are computed again, as with other scales."""
        self._repeated_batches |= self.shown_rows

    def snapshot_before_batch(self, *, is_first_batch: bool = False) -> None:
        """Take a snapshot of the variables, so that the batch that follows leaves no trace.

        In a script that gets batches one by one, a batch ends in the middle of the loop's body, so the undo reaches
        from one such middle to the next. For a step's first batch, it reaches from the top of the body to
        `end_iteration`.
        """
        if is_first_batch and self.is_batchwise:
            self._before_iteration = self.snapshot()
        else:
            self._before_batch = self.snapshot()

    def end_iteration(self) -> None:
        """Restore this iteration's snapshot, if any, when a script that gets batches one by one asks for the next."""
        undo = self._before_iteration
        self._before_iteration = None
        if undo is not None:
            self._restore_snapshot(undo)

    @property
    def will_put_back(self) -> bool:
        """Whether the script's changes in the present batch will be undone afterwards."""
        return self._before_batch is not None or self._before_iteration is not None

    @contextmanager
    def lasting(self) -> Generator[None]:
        """Exempt the changes in this context from the undo of the present batch; its other changes are still undone."""
        if self._before_batch is None:
            yield
            return
        batch_changes = [(part, before, part.read()) for part, before in self._before_batch.changed_parts()]
        self._before_batch = None
        yield
        batch_changes = [(part, before, after) for part, before, after in batch_changes if part.holds(after)]
        for part, before, _ in batch_changes:
            part.write(before)
        self._before_batch = self.snapshot()
        for part, _, after in batch_changes:
            part.write(after)

    def carried_values(self) -> list[str]:
        """Return the paths of the values that a batch's second computation has left different from its first.

        The script carries these from batch to batch, as a counter; the determinism check reports them.
        """
        return [] if self._before_batch is None else self._before_batch.other_values()

    def put_back(self) -> list[str]:
        """Undo what the script has changed in a batch with a snapshot, and return the changed paths."""
        undo = self._before_batch
        self._before_batch = None
        return [] if undo is None else self._restore_snapshot(undo)

    def snapshot_before_step(self) -> None:
        """Take a snapshot of the variables before a step that is repeated if a worker fails in it."""
        self.undo_of_step = self.snapshot(is_of_step=True)

    def end_step(self, *, is_offered_again: bool) -> None:
        """Drop the snapshot of the script's variables after a step; first restore it if the step will be repeated.

        What can't be undone would change twice, and so is lost.
        """
        undo = self.undo_of_step
        self.undo_of_step = None
        if undo is not None and self._kept.takes_sharded and not self._are_changes_too_large:
            self._note_changing({*undo.too_large()})
        if is_offered_again and undo is not None:
            self._restore_snapshot(undo)
            self.main_values.learn_of_task({})  # the step's tasks come again
            self.changes.lost.update(undo.too_large(), undo.changed_library_objects())

    def _note_changing(self, paths: Collection[str]) -> None:
        """Let the snapshots of later steps copy these large tensors, which a step has changed in place, if they fit."""
        if not paths:
            return
        parts = (part for holder in self.reachable_objects() for part in holder.parts())
        found = {path: part for path, _, part in parts if isinstance(part, torch.Tensor)}
        changing = {**self._changing} | {path: part for path, part in found.items() if objects.readable(path) in paths}
        if sum(tensor.nbytes for tensor in changing.values()) <= CHANGING_BYTES_MAX:
            self._changing.update(changing)
        else:
            self._are_changes_too_large = True

    def find_iterators(self) -> None:
        """Collect the script's iterators from the snapshot of the present step, for `can_repeat_steps`."""
        if self.undo_of_step is not None and self._can_repeat_steps:
            self._iterators = [iterator for _, iterator in self.undo_of_step.iterators()]

    def can_repeat_steps(self) -> bool:
        """Return whether the script's steps can be undone and repeated. Call it after a step.

        It is false for good once a step has changed something that can't be restored, and false for a step that has a
        new iterator.
        """
        positions = {id(iterator): position_of(iterator) for iterator in self._iterators}
        before = self._positions
        self._positions = positions
        self._iterators = []
        has_moved = any(before.get(key, position) != position for key, position in positions.items())
        if has_moved or (self.undo_of_step is not None and self.undo_of_step.too_large()):
            self._can_repeat_steps = False
        return self._can_repeat_steps and positions.keys() <= before.keys()

    def note_forward(self, *, is_in_next_step: bool) -> None:
        """Snapshot the script's variables after a finished step, as a recovery is about to compute that step again.

        `go_forward` sets them afterwards. `is_in_next_step`: the script has gone on to the following step. Only a
        worker that has run the step keeps them.
        """
        if self.undo_of_step is None:
            self._after_step = self.snapshot(is_of_step=True) if is_in_next_step else None
        else:
            self._after_step = self.undo_of_step if is_in_next_step else self.snapshot(is_of_step=True)

    def go_back(self, undo: Undo | None) -> None:
        """Restore the variables to `undo`, the snapshot from the start of an earlier step that is to be repeated.

        Within a step, that happens only when the step's code has run.
        """
        self.main_values.learn_of_task({})
        if self.undo_of_step is not None:
            self.undo_of_step = undo
        elif undo is not None:
            self._restore_snapshot(undo)

    def go_forward(self) -> None:
        """Set the variables to what `note_forward` has kept, after the step has been computed again."""
        undo = self._after_step
        self._after_step = None
        if undo is not None:
            undo.put_back()

    def return_to_step(self) -> None:
        """Restore the variables to the start of the step, for a last checkpoint.

        This also works if an error has left the script's functions.
        """
        if (undo := self.undo_of_step) is not None:
            self._left_roots = {name: root for name, root in undo.roots.items() if name not in self._changing}
        self.end_step(is_offered_again=True)

    # -- new workers and resumed runs ----------------------------------------------------------------------------

    def compare(
        self,
        group: Group,
        survivors: Sequence[int],
        newcomers: Sequence[int],
        device: torch.device,
        own_paths: Collection[str] | None = (),
        *,
        large_paths: Collection[str] = (),
        has_been_main: bool = False,
    ) -> None:
        """Send new workers the script's values that differ there, and the main worker's values. Collective.

        A new worker keeps what it has at its `own_paths`; see `Changes.compare`. `large_paths` is that of `Ranks`.
        """
        roots = self.roots()
        self.changes.compare(
            group,
            survivors,
            newcomers,
            roots,
            self.kept_ids(),
            device,
            self._recorder,
            own_paths and self._as_compared(own_paths),
            self._as_compared(large_paths),
            has_been_main=has_been_main,
        )
        of_main = states.broadcast(
            group, self.main_values.state() if group.rank == survivors[0] else None, survivors[0]
        )
        if group.rank in newcomers:
            self.main_values.load(of_main)

    def _as_compared(self, own_paths: Collection[str]) -> list[str]:
        """Rename paths that begin at a framework's object, such as a callback, to those that `Changes.compare` uses."""
        present = self.small_values(0).by_path if own_paths and self.held_by_framework else {}
        first_paths = {id(value.thing): path for path, value in reversed(present.items())}
        renamed = {name: first_paths.get(id(thing), name) for name, thing in self.held_by_framework.items()}
        parts = (path.partition(".") for path in own_paths)
        return [renamed.get(root, root) + dot + rest for root, dot, rest in parts]

    def stored(self, *, is_in_step: bool = False) -> Any:
        """Return the values that the script has changed since its first loop began, for a checkpoint.

        With `is_in_step`, they are for the main worker's successor, which goes on at this line and needs all, of any
        size.
        """
        return self.changes.stored(self.roots(), self.kept_ids(), is_in_step=is_in_step)

    def take_over(self, stored: Any) -> None:
        """Set the values that another worker has `stored` in the midst of a step, in the main worker's successor."""
        self.changes.take_over(stored, self.roots(), self.kept_ids(), self._recorder)

    def restore(self, stored: Any, *, tells: bool) -> None:
        """Set the script's values from a checkpoint, after a resumed run's replay; with `tells`, report the result."""
        self.changes.restore(stored, self.roots(), self.kept_ids(), self._recorder if tells else None)

    def note_unmade(self, later_paths: Collection[str] = ()) -> None:
        """Count the objects as lost that the replay has not made, except for those that are set later."""
        unmade = self.changes.unmade.difference(within(self.changes.unmade, later_paths))
        present = self.small_values(0).by_path if unmade else {}
        self.changes.lost.update(path for path in unmade if path in present and present[path].thing is None)
        self.changes.unmade = set()

    def restore_older(self, stored: Any, *, tells: bool) -> None:
        """Set the script's values from a checkpoint that has no journal."""
        if stored is None or self._is_off:
            return
        access = older_access(names.Vocabulary(lambda: [reached.thing for reached in self.reachable_objects()]))
        if (lacking := migrate.restore_variables(stored, self.roots(), access)) and tells:
            self.changes.lost.update(lacking)


def older_access(vocabulary: names.Vocabulary) -> migrate.Access:
    """Return what a checkpoint without a journal may do to the script's objects."""
    return migrate.Access(
        objects.attributes_of, objects.set_attribute, objects.set_entries, vocabulary.find, names.may_be_moved
    )


def _may_have_unsaved_values(kept: Any) -> bool:
    """Return whether an object given to `job.keep` may hold values of the script that its saved state lacks."""
    is_filled = isinstance(kept, FILLED_BY_SCRIPTS) and not isinstance(kept, CONTAINERS)
    return is_filled or is_of_script(module_of(type(kept)))
