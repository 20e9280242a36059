"""Finds the steps that a new worker need not replay, by scans of the script's variables (inspections) between steps.

If two inspections find the same structure, the steps between them have changed nothing but values. The journal then
gets a skip that has these values, and adjacent skips merge. So a replay runs the first and the last step of each loop,
and the few steps in which the script has made objects or hooks.

An inspection covers all that the script can reach. The structure is its objects, aliases, functions and hooks.
"""

from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any, NamedTuple

from elaswave.base import omissions
from elaswave.config import ScriptState
from elaswave.errors import Differs
from elaswave.script.loop.checks.hints import Hints
from elaswave.script.loop.core import LoopCore
from elaswave.script.loop.steps.sized_steps import Steps
from elaswave.script.replay import budget
from elaswave.script.replay.budget import Budget
from elaswave.script.replay.journal import Skip
from elaswave.script.variables import counters, new_code, stack
from elaswave.script.variables.changes import format_paths
from elaswave.script.variables.structure import Structure, differing_paths, forms_of_operands, structure_of
from elaswave.script.variables.values import Values, short_digest

VALUE_MAX = 1 << 16  # bytes; a larger value is in no skip, and comes with the state
TELL_AFTER = 4  # inspections that have found the same path changed
TELL_SHARE = 0.5  # of the inspected steps, that this path keeps from being skipped
CAUSES_MAX = 3  # paths that are remembered of one inspection, or named at once
ALL_CAUSES_MAX = 100
NEW_CODE = "code that ran for the first time"
AROUND_NEXT = "the code around next()"
UNINSPECTED = "variables that can't be inspected"
NAMES_WIDTH = 58  # characters of the paths in a warning, which then has at most 200
Positions = Sequence[counters.Position]  # of the iterators of the loops around a call of `next`


class Inspection(NamedTuple):
    """A scan of the script's variables before a line of the replay log; it keeps none of them alive."""

    line: int
    step: int
    structure: Structure
    digests: Mapping[str, int]
    positions: Positions


class Report(NamedTuple):
    """What a worker tells the others about its variables' changes since it scanned them before the replay log's `line`.

    `line` is None for the first inspection of a loop.
    """

    line: int | None
    has_other_structure: bool
    has_other_stacks: bool
    changed: Sequence[int]
    positions: Positions
    has_failed: bool


class SkippedSteps(NamedTuple):
    """What a replay sets in place of skipped steps: the loop's position, and the changed variables' small values."""

    step: int
    next_batch: Sequence[int]
    paths: Sequence[str]
    values: Sequence[str]
    positions: Positions = ()


class Findings(NamedTuple):
    """The script's variables, by path, whose object structure or whose value has changed since the last scan."""

    structure: list[str]
    values: set[str]


class SkippableStepFinder:
    """Scans the script's variables between steps, records which steps a replay can skip, and skips them in a replay.

    Attributes:
        causes: the paths for which steps can't be skipped, with the number of these steps.
        framework_structure: returns the part of a framework's state which only a replay can make.
    """

    def __init__(self, loop: LoopCore, hints: Hints) -> None:
        """Set up the periodic scans of the script's variables, which find the steps that a new worker need not replay.

        Steps can be skipped if they have changed only values, and have made no objects or hooks.
        """
        self._loop = loop
        self._hints = hints
        self._clock = loop.member.recorder.clock
        self._is_on = loop.member.config.elasticity.script_state is ScriptState.SHARE
        self._may_be_replayed = loop.member.client.fileno() is not None  # without a launcher, only from a checkpoint
        self._budget: Budget | None = None
        self.framework_structure: Callable[[], Structure] = dict
        self._wrappers: dict[stack.CallSite, list[type]] = {}
        self._last: Inspection | None = None
        self._only_here = Findings([], set())  # changes of the last inspection that not all workers have found
        self._counts_alike = False  # at the last inspection, the loop counters were the same on all workers
        self._num_inspected_steps = 0
        self._times_found = Counter[str]()
        self._num_entries = 0
        self.causes = Counter[str]()
        if self._is_on:
            new_code.start_counting()  # before the replay, whose code isn't new afterwards

    def note_entry(self) -> None:
        """Count that the script begins to iterate over the steps.

        If it does so again in the same loop, an outer loop has advanced.
        """
        self._num_entries += 1

    def begin_loop(self) -> None:
        """As this worker begins to train, start scanning its variables for steps that a new worker need not replay."""
        self._last = None
        if self._is_on:
            self._budget = self._budget or Budget(began_s=self._clock.monotonic())

    @property
    def num_settled_lines(self) -> int:
        """The number of the replay log's first lines that no later scan of the script will mark as skippable.

        Only these are sent to new workers in advance.
        """
        return self._loop.engine.num_final_lines if self._last is None else self._last.line

    @property
    def _can_inspect(self) -> bool:
        """Whether the script is asking for a step that is neither the first nor beyond the last one of its loop."""
        loop = self._loop
        is_between_steps = loop.status.present_step is None and not (
            loop.status.is_left or loop.status.is_ending or loop.replay.is_on
        )
        is_inside = loop.cursor.steps_before < loop.member.step < loop.data.epochs.last_step
        return self._budget is not None and is_between_steps and is_inside

    # -- all workers together, between two steps -----------------------------------------------------------------

    def is_due(self) -> bool:
        """Return whether this worker wants to scan the script for steps that a replay can skip; if any does, all do."""
        step = self._loop.member.step
        if self._budget is None or (self._last is not None and self._last.step == step):
            return False
        if not (self._may_be_replayed or self._loop.member.checkpoints.are_on):
            return False
        is_useful = self._last is None or step + 1 == self._loop.data.epochs.last_step or budget.is_early(step)
        is_useful = is_useful or self._is_at_end_of_first_epoch
        return self._budget.is_due(self._clock.monotonic(), is_useful=is_useful) and self._can_inspect

    @property
    def _is_at_end_of_first_epoch(self) -> bool:
        """Whether the script is right before or after the last step of its first epoch.

        In that step scripts evaluate for the first time, and so make objects.
        """
        loop = self._loop
        epoch, number = loop.data.epochs.next_batch
        first_epoch = loop.data.request.first_epoch
        if epoch == first_epoch:
            return loop.data.epochs.ends_epoch(loop.member.step + 1)
        return (epoch, number) == (first_epoch + 1, 0)

    def inspect(self) -> None:
        """Scan the script's variables; if only values have changed since the last scan, let replays skip those steps.

        Collective. Raises PeerLost, and can be repeated then.

        What only some workers have changed doesn't count: a replay is never the main worker, so it would not make that.
        """
        loop = self._loop
        last = self._last
        began_s = self._clock.monotonic()
        loop.engine.wait_for_pending_step()  # no failure must take back a step that a skip covers
        waited_s = self._clock.monotonic() - began_s
        if not self._can_inspect or (last is not None and last.line == loop.replay.journal.position):
            loop.workers.gather("inspects its script", None)  # for a new worker, or one that was interrupted
            return
        assert self._budget is not None
        loop.member.await_device()
        began_s = self._clock.monotonic()
        present, inspection = self._inspect_script()
        findings = Findings([], set()) if last is None else self._compare(last, inspection, present)
        own_report = Report(
            line=None if last is None else last.line,
            has_other_structure=bool(findings.structure),
            has_other_stacks=AROUND_NEXT in findings.structure,
            changed=[*map(short_digest, findings.values)],
            positions=inspection.positions,
            has_failed=UNINSPECTED in findings.structure,
        )
        cost_s = waited_s + self._clock.monotonic() - began_s
        reports = [Report(*row) for row in loop.workers.gather("inspects its script", own_report) if row]
        began_s = self._clock.monotonic() - cost_s  # without the wait for the others
        self._last = inspection
        self._counts_alike = all(report.positions == inspection.positions for report in reports)
        if last is not None:
            reports = [report for report in reports if report.line == last.line]
            self._conclude(last, inspection, findings, reports, present)
        self._budget = self._budget.after(began_s, self._clock.monotonic())

    def _conclude(
        self,
        last: Inspection,
        inspection: Inspection,
        findings: Findings,
        reports: Sequence[Report],
        present: Values | None,
    ) -> None:
        """Let replays skip the steps between two scans of the script's variables, if all workers' `reports` allow it.

        Otherwise note what prevents the skip. `findings` has this worker's differences between the two, and `present`
        its values, or None if they could not be read.
        """
        num_steps = self._loop.member.step - last.step
        self._num_inspected_steps += num_steps
        if present is None or any(report.has_failed for report in reports):
            self._note_causes([UNINSPECTED], num_steps)
        elif all(report.has_other_structure for report in reports):
            self._note_causes(findings.structure, num_steps)
        elif not self._counts_alike or any(report.has_other_stacks for report in reports):  # a replay may be any rank
            self._note_causes([AROUND_NEXT], num_steps)
        else:
            changed_everywhere = set.intersection(*({*report.changed} for report in reports))
            paths = {path for path in findings.values if short_digest(path) in changed_everywhere}
            self._only_here = Findings(findings.structure, findings.values - paths)
            self._loop.replay.journal.add_skip(self._skip_since(last, inspection, paths, present))

    def _note_causes(self, paths: Sequence[str], num_steps: int) -> None:
        """Count the variables that keep a replay from skipping `num_steps` steps, and warn if one keeps doing so."""
        for path in [path for path in paths if path not in self._only_here.structure][:CAUSES_MAX]:
            if path in self.causes or len(self.causes) < ALL_CAUSES_MAX:
                self.causes[path] += num_steps
                self._times_found[path] += 1
        persistent_causes = [
            path
            for path, times in self._times_found.items()
            if times >= TELL_AFTER and self.causes[path] >= TELL_SHARE * self._num_inspected_steps and path != NEW_CODE
        ]
        if persistent_causes:
            names = format_paths(sorted(persistent_causes, key=len)[:CAUSES_MAX])
            shown = names if len(names) <= NAMES_WIDTH else f"{names[: NAMES_WIDTH - 3]}..."
            self._hints.tell_any_script(
                "no skips",
                f"new workers and resumed runs must replay all steps, as {shown} may change in each, and can't be "
                "copied; see docs/replacements.md#the-replay",
            )

    # -- one worker, for a checkpoint ----------------------------------------------------------------------------

    def skip_to_here(self) -> Skip | None:
        """Return a record that lets a replay skip the steps since the last scan of the script, for a checkpoint.

        Returns None if they have changed more than values. This worker decides that alone, without the reports of the
        others.
        """
        self._may_be_replayed = True
        last = self._last
        if last is None or last.line == self._loop.replay.journal.position or not self._can_inspect:
            return None
        present, inspection = self._inspect_script()
        if present is None:
            return None
        findings = self._compare(last, inspection, present)
        causes = [path for path in findings.structure if path not in self._only_here.structure]
        if causes := causes or ([] if self._counts_alike else [AROUND_NEXT]):
            self.causes |= Counter(causes[:CAUSES_MAX] if len(self.causes) < ALL_CAUSES_MAX else ())
            return None
        return self._skip_since(last, inspection, findings.values - self._only_here.values, present)

    # -- what is compared ----------------------------------------------------------------------------------------

    def _inspect_script(self) -> tuple[Values | None, Inspection]:
        """Scan the script's variables. If that fails, there are no values, and replays don't skip the steps around."""
        with omissions.tolerated(f"new workers and resumed runs must replay more steps, because of {UNINSPECTED}"):
            return self._read_script()
        loop = self._loop
        return None, Inspection(loop.replay.journal.position, loop.member.step, {UNINSPECTED: True}, {}, [])

    def _read_script(self) -> tuple[Values, Inspection]:
        """Return the present values of the script's variables, and a record of their object structure and hashes."""
        loop = self._loop
        with loop.replay.unrecorded():
            present = loop.script.small_values(VALUE_MAX)
            structure = structure_of(present, loop.kept.modules, has_framework=self._loop.status.kind.is_of_framework)
            of_loop, positions = self._inspect_loop(present)
        structure |= self._structure_of_job() | of_loop
        digests = {path: value.digest for path, value in present.by_path.items()}
        return present, Inspection(loop.replay.journal.position, loop.member.step, structure, digests, positions)

    def _compare(self, last: Inspection, inspection: Inspection, present: Values | None) -> Findings:
        """Return the script's variables whose object structure, and those whose value, has changed between two scans.

        A change of structure keeps a replay from skipping the steps in between.
        """
        if present is None or UNINSPECTED in last.structure:
            return Findings([UNINSPECTED], set())
        changed_values = self._loop.script.changes.settable_changes(present, last.digests)
        return Findings(differing_paths(last.structure, inspection.structure), changed_values)

    def _structure_of_job(self) -> Structure:
        """Return the facts about the job whose change keeps a replay from skipping steps, such as what is kept.

        A replay gets them only by reading the journal's lines, or from the script's calls.
        """
        loop = self._loop
        return {
            "job.keep": len(loop.kept.objects),
            "job.save": loop.status.num_saves > 0,
            "step.once": len(loop.replay.once_samples),
            NEW_CODE: new_code.num_instructions(),
        }

    def _inspect_loop(self, present: Values) -> tuple[Structure, Positions]:
        """Describe the script's loops around the steps, for a comparison with a later step, and return their counters.

        Around a call of `next`, any loop of any running function may advance.
        """
        if self._loop.status.kind.is_of_framework:
            return self.framework_structure(), []
        if stack.is_plain_for(place := stack.asking_place()):
            return self._structure_of_for(place), []
        if (stacks := stack.read_stacks()) is None:
            return {AROUND_NEXT: self._loop.member.step}, []
        structure = {AROUND_NEXT: (stacks.layout, forms_of_operands(stacks.others, present))}
        return structure, [*map(counters.position_of, stacks.counters)]

    def _structure_of_for(self, place: stack.CallSite) -> Structure:
        """Describe a plain `for` loop over the steps; a replay can skip steps only while the description is the same.

        An iterator that wraps the steps advances in each step, and only the count of `enumerate` can be set.
        """
        step = self._loop.member.step
        others = [kind for kind in self._wrappers_at(place) if kind is not enumerate]
        advancing = {f"{kind.__name__}() around the steps": step for kind in others}
        return {"the loop over the steps": (place, self._num_entries), **advancing}

    def has_iterators_around_steps(self) -> bool:
        """Return whether an iterator may advance with each step, which a repeated step would not rewind.

        Call it while the script asks for a step.
        """
        if self._loop.status.kind.is_of_framework or self._loop.script.is_explicit:
            return False
        if not self._is_on:
            return True
        return not stack.is_plain_for(place := stack.asking_place()) or bool(self._wrappers_at(place))

    def _wrappers_at(self, place: stack.CallSite) -> list[type]:
        """Return the types of the iterators, such as `zip`, that wrap the steps at a place in the script."""
        if place not in self._wrappers:
            self._wrappers[place] = [*map(type, stack.running_wrappers(Steps, _is_running_steps))]
        return self._wrappers[place]

    # -- skips ---------------------------------------------------------------------------------------------------

    def _skip_since(self, last: Inspection, inspection: Inspection, paths: Collection[str], present: Values) -> Skip:
        """Return the record by which a replay skips the steps since the `last` scan of the script's variables.

        It has the present values of the changed `paths`, and is merged with a skip that ends where it begins.
        """
        loop = self._loop
        journal = loop.replay.journal
        assert loop.cursor.next_batch is not None
        first = last.line
        if (adjacent := journal.skip_at(first - 1)) is not None:
            first = adjacent.first
            paths = {*paths, *SkippedSteps(*adjacent.content).paths}
        with loop.replay.unrecorded():
            values = loop.script.changes.note_skipped(present, paths, loop.replay.limit_of(VALUE_MAX))
        content = SkippedSteps(loop.member.step, loop.cursor.next_batch, sorted(paths), values, inspection.positions)
        return Skip.of(first, journal.position, content)

    def apply(self, skipped: SkippedSteps, *, has_own_start: bool) -> None:
        """Move a replay past skipped steps, by setting the step number, the changed values and the loops' counters.

        Raises Differs. `has_own_start`: the script has loaded a checkpoint of its own, and may count from there.
        """
        loop = self._loop
        num_steps = skipped.step - loop.member.step
        epoch, number = skipped.next_batch
        loop.move_to(skipped.step, next_batch=(epoch, number))
        if epoch != loop.data.epochs.stop_epoch and skipped.step != loop.data.epochs.final_step:
            loop.data.batches.begin_epoch(epoch)  # the skipped steps' values have what this changes
        present = loop.script.small_values(VALUE_MAX)
        loop.script.changes.take_skipped(present, skipped.paths, skipped.values, loop.member.device)
        if self._loop.status.kind.is_of_framework:
            return
        place = stack.asking_place()
        if skipped.positions or not stack.is_plain_for(place):
            _move_counters(skipped, by_rest=has_own_start)
        elif not loop.script.is_batchwise and enumerate in self._wrappers_at(place):
            for wrapper in stack.running_wrappers(Steps, _is_running_steps):
                if type(wrapper) is enumerate and (count := counters.count_of(wrapper)) is not None:
                    count.value += num_steps


def _move_counters(skipped: SkippedSteps, *, by_rest: bool) -> None:
    """Advance the script's loop counters past the steps that a replay skips; raises Differs if the loops don't fit.

    `by_rest`: a range is only to have as many numbers left, as the script may count from a checkpoint of its own.
    """
    stacks = stack.read_stacks()
    fits = stacks is not None and len(stacks.counters) == len(skipped.positions)
    pairs = zip(stacks.counters if stacks else (), skipped.positions, strict=False)
    if not (fits and all(counters.move(counter, position, by_rest=by_rest) for counter, position in pairs)):
        raise Differs(f"has other loops around next() than the workers had after step {skipped.step}")


def _is_running_steps(thing: Any) -> bool:
    return type(thing) is Steps and thing.is_running
