"""`step.once`: what nobody can compute again is got once for a batch, whoever computes that, and however often.

A replay must not ask for it at all. So the journal has samples: for each line of the script that calls `step.once`, the
results of the first batch that has come there.

Until its result is stored, `work` may run again, if its worker dies or another worker checks the batch. The first
stored result counts.
"""

import linecache
import zlib
from collections import Counter
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from types import FrameType
from typing import Any

from elaswave.core.member import Member
from elaswave.errors import ConfigError
from elaswave.run.events import StepPart
from elaswave.script.assigned import assigned
from elaswave.script.data.generators import OwnGenerators
from elaswave.script.loop.membership.workers import ActiveWorkers
from elaswave.script.loop.status import LoopStatus
from elaswave.script.once_store import OnceStore, Span
from elaswave.script.replay.replay import Replay, ReplayKind
from elaswave.script.replay.scalar_reads import call_site_of
from elaswave.state import states

ONCE_SEEDS = -5  # in place of a step: the random numbers that follow a kept result
BATCH = "batch"  # in place of a line: the result is the batch itself, which the loader has asked for
SAMPLES_MAX = 4  # of one line; a replay gets the last one for further calls
SAMPLE_BYTES_MAX = 1 << 20  # of a larger result, a replay gets zeros of the same shapes
Samples = dict[str, list[Any]]  # encoded for the journal, by loop and line


@dataclass(slots=True)
class Computation:
    """One computation of a batch, with its calls of `step.once`.

    `position` has the step, the pass, and the batch's number in the step.
    """

    position: tuple[int, int, int]
    batch: Any
    calls: int = 0
    is_in_work: bool = False
    samples: Samples = field(default_factory=dict)


def _line_of(caller: FrameType | None) -> str:
    """Return a key for the calling line, made from its text and from the lines of its callers."""
    if caller is None:
        return ""
    text = linecache.getline(caller.f_code.co_filename, caller.f_lineno).strip()
    return f"{zlib.crc32(text.encode(errors='replace')):x} {call_site_of(caller)}"


class Once:
    """Implements `step.once`: it keeps each batch's results, and samples of them for replays."""

    def __init__(
        self,
        member: Member,
        workers: ActiveWorkers,
        replay: Replay,
        status: LoopStatus,
        generators: OwnGenerators,
        seed_generators: Callable[..., None],
    ) -> None:
        """Set up the cache behind `step.once`, so that a recomputed batch reuses non-repeatable calls' results."""
        self._member = member
        self._workers = workers
        self._replay = replay
        self._status = status
        self._generators = generators
        self._seed_generators = seed_generators
        self.store = OnceStore(self._member.run_folder)
        self.is_used = False
        self._computation: Computation | None = None
        self._new_samples: Samples = {}  # sample results that are not in the journal yet
        self._sampled_batch = 0  # the number of the first batch that has added to `_new_samples`
        self._replayed_calls = Counter[str]()

    @contextmanager
    def computing(self, step: int, pass_number: int, number: int, batch: Any) -> Generator[None]:
        """Attribute the calls of `step.once` in this context to a batch that the script computes."""
        computation = Computation((step, pass_number, number), batch)
        self._computation = computation
        try:
            yield
        finally:
            self._computation = None
        if computation.samples and not self._new_samples:
            self._sampled_batch = number
        self._new_samples = computation.samples | self._new_samples

    @property
    def is_in_batch(self) -> bool:
        """Whether `step.once` would store a result now: the script is in a batch, and not in another call's `work`."""
        return self._computation is not None and not self._computation.is_in_work

    # -- results -----------------------------------------------------------------------------------------------

    def get(self, work: Callable[[], Any]) -> Any:
        """Return the stored result of this batch's next `step.once` call, or else run `work` and store its result."""
        computation = self._computation
        assert computation is not None
        computation.calls += 1
        step, pass_number, number = computation.position
        result = self.get_shared(f"{pass_number}-{number}-{computation.calls}", Span(step, step), work)
        self.reseed(*computation.position, computation.calls)
        return result

    def get_shared(self, name: str, span: Span, work: Callable[[], Any], saved: Path | None = None) -> Any:
        """Return the result kept under `name`, or else that of `work`, for the batches of all steps in `span`.

        `saved` is a checkpoint's folder that may have it; see `OnceStore.get`. Call `reseed` afterwards.
        """
        computation = self._computation
        assert computation is not None
        self.is_used = True
        with assigned(computation, is_in_work=True):
            return self.store.get(name, span, computation.position[0], work, self._member.device, saved)

    def reseed(self, *position: int) -> None:
        """Seed all generators after a result, so that the same numbers follow whether its work has run here or not."""
        self._seed_generators(ONCE_SEEDS, *position)
        self._generators.seed(self._status.cursor.seed, ONCE_SEEDS, *position)

    def for_script(self, work: Callable[[], Any], caller: FrameType | None) -> Any:
        """Return the result for the script's call of `Step.once`, and keep a sample of it for replays."""
        line = self._key(_line_of(caller))
        computation = self._computation
        if computation is None:
            return self._outside_of_batches(line, work)
        if computation.is_in_work:
            return work()

        def marked_work() -> tuple[Any, bool]:
            """Call `work`, and return its result and whether that is the batch itself."""
            # The hang detection treats a slow server like slow storage.
            self._member.liveness.note_loading(self._member.step)
            result = work()
            self._member.liveness.note_point(self._member.step, StepPart.FORWARD)
            return result, result is computation.batch

        result, is_batch = self.get(marked_work)
        for key in (line, self._key(BATCH)) if is_batch else (line,):
            self._note_sample(computation.samples, key, result)
        return result

    # -- samples for replays -----------------------------------------------------------------------------------

    def _key(self, line: str) -> str:
        """Return the key of a calling line's samples in the journal, which also names the training and the loop."""
        return f"{self._member.training_index} {self._status.index} {line}"

    def _note_sample(self, samples: Samples, key: str, result: Any) -> None:
        """Add a result to `samples`, if the journal has no sample for `key` yet.

        A replay gets the samples in place of calling the work. Only a few are kept, and none that is too large.
        """
        replay = self._replay
        if replay.lacks_sample(key) and len(samples.setdefault(key, [])) < SAMPLES_MAX:
            encoded = replay.encode(result, SAMPLE_BYTES_MAX)
            # `encode` reduces large tensors to their shapes, but a long list stays large.
            if not isinstance(encoded, str) or len(encoded) <= 4 * SAMPLE_BYTES_MAX:
                samples[key].append(encoded)

    def report(self) -> int | None:
        """Return, for the other workers, the first batch of which this one has new samples; None if it has none."""
        return self._sampled_batch if self._new_samples else None

    def exchange(self, reports: Sequence[int | None]) -> Samples:
        """Broadcast and return the new samples of the worker with the first batch.

        That is the batch which a replay computes.
        """
        offers = [(number, member) for member, number in enumerate(reports) if number is not None]
        return states.broadcast(self._workers.group, self._new_samples, min(offers)[1]) if offers else {}

    def learn(self, samples: Samples) -> None:
        """Write new samples to the journal, once all workers have agreed on the pass and the journal has its event."""
        if samples:
            self._new_samples = {key: new for key, new in self._new_samples.items() if key not in samples}
            self._replay.record(ReplayKind.ONCE, lambda: samples)

    def stand_in(self, load: Callable[[], Any]) -> Any:
        """Return the batch for a replay: a sample if the script keeps its batches with `once`, or else a loaded one.

        The loader of such batches asks a server, so it isn't used.
        """
        samples = self._replay.once_samples.get(self._key(BATCH))
        return self._replay.decode(samples[0]) if samples else load()

    def begin_stand_in(self) -> None:
        """Start a batch of a replay, whose calls of `step.once` get their samples from the first one on."""
        self._replayed_calls.clear()

    def _outside_of_batches(self, line: str, work: Callable[[], Any]) -> Any:
        """Answer a `step.once` call with a recorded sample result, in a replay or in a step that a failure has aborted.

        Anywhere else outside of batches, raise ConfigError. An abandoned step without a sample calls `work`.
        """
        known_samples = self._replay.once_samples
        if self._status.step_is_abandoned and not known_samples.get(line):
            return work()  # nothing of this step counts
        if not (self._replay.is_on or self._status.step_is_abandoned):
            why = "belongs in the loop over the step's batches; elsewhere job.on_main(work) gets something for all"
            raise ConfigError("step.once", f"step {self._member.step + 1}", why)
        if line not in known_samples:
            line = self._likely_line(line)
        if not (samples := known_samples.get(line)):
            why = (
                "has no result for a replay, which asks nobody: the others have not called it, or its result has "
                "megabytes that are no tensors. --elasticity.script_state=off leaves out the replay"
            )
            raise ConfigError("step.once", f"step {self._member.step + 1}", why)
        self._replayed_calls[line] += 1
        # The n-th call gets the n-th sample, or the last one if there are fewer.
        return self._replay.decode(samples[min(self._replayed_calls[line], len(samples)) - 1])

    def _likely_line(self, line: str) -> str:
        """Return the recorded `step.once` call site that best matches an unknown one, after the script was edited.

        That is the same line with other callers, or else the known lines are taken in order.
        """
        known_lines = [key for key in self._replay.once_samples if key != self._key(BATCH)]
        for prefix in (line.rpartition(" ")[0], self._key("")):
            if lines := [key for key in known_lines if key.startswith(prefix)]:
                return next((key for key in lines if key not in self._replayed_calls), lines[-1])
        return line
