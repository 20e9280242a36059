"""The sample schedule of a training: which samples of which source each step has.

It is a pure function of the config and of the data position that the training goes on from, and a step costs the same
whatever its number. A planned change of the blend begins a `Phase` at the data position that the last one has reached.
A resume begins one at the checkpoint's data position, by the same function, so both give the same bits.
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import accumulate, chain, repeat
from math import floor
from typing import NamedTuple, cast

from elaswave.config import ENDLESS, Config
from elaswave.config.ramp import Ramp, ramp_of
from elaswave.engines.pipeline.data.blend import Shares
from elaswave.engines.pipeline.data.microbatch import SampleIds, shuffled_index
from elaswave.engines.pipeline.data.part import Part
from elaswave.errors import ConfigError
from elaswave.state.checkpoint.manifests import DataPosition, SourcePosition
lazy from elaswave.engines.pipeline.data.narrowed_order import NarrowedOrder
lazy from elaswave.engines.pipeline.data.narrowing import narrow

STILL_MISSING = "has no files, and its switch is due; make them or correct the path, and resume"

Tasks = Mapping[int, Sequence[Part]]
"""The parts of each task, by its first step, or by the tokens before it if the config's switches count these.

The last tasks may await their data. Each of those has one part without samples, which names what is missing.
"""


class _Reader(NamedTuple):
    """Reads one part in a phase.

    Attributes:
        number: the index of its source in the data position.
        lead: by how many samples the source is ahead of a training that had this blend from its start.
        index_of: gives the sample that is read after so many others.
        first_id: the id of its first sample. Ids key dropout, and count the sources in the order of their first use.
    """

    part: Part
    number: int
    lead: int
    index_of: Callable[[int], int]
    first_id: int


@dataclass(frozen=True, slots=True)
class Phase:
    """The steps of one task, from a `position` on that has all its sources."""

    position: DataPosition
    shares: Shares
    readers: tuple[_Reader, ...]

    def position_at(self, step: int, samples: int) -> DataPosition:
        """Return the data position after a step of this phase, with which the training has had so many samples."""
        sources = list(self.position.sources)
        for reader, count in zip(self.readers, self.shares.counts_at(samples), strict=True):
            sources[reader.number] = replace(sources[reader.number], count=reader.lead + count)
        return replace(self.position, step=step, samples=samples, sources=tuple(sources))


def _begin_phase(position: DataPosition, parts: Sequence[Part], seed: int) -> Phase:
    """Let each part go on where its source is; one that the data position lacks begins with its first sample."""
    sources = list(position.sources)
    if any(part.exclude for part in parts) or any(source.narrowing for source in sources):
        sources = narrow(sources, parts)
    numbers = {source.identity: number for number, source in enumerate(sources)}
    for slot, part in enumerate(parts):
        if (number := numbers.setdefault(part.identity, len(sources))) == len(sources):
            sources.append(SourcePosition(identity=part.identity, slot=None if part.weight is None else slot))
        source = replace(sources[number], name=part.name, seed=seed, files=part.files, layout=part.layout)
        # Samples of another length are other samples.
        sources[number] = source if source.size == part.size else replace(source, size=part.size, narrowing=None)
    first_ids = list(accumulate((source.size for source in sources), initial=0))
    shares = Shares([part.weight or 1 for part in parts])
    readers = []
    for part, usual_count in zip(parts, shares.counts_at(position.samples), strict=True):
        number = numbers[part.identity]
        source = sources[number]
        readers.append(_Reader(part, number, source.count - usual_count, _order_of(source, part), first_ids[number]))
    return Phase(replace(position, sources=tuple(sources)), shares, tuple(readers))


def _order_of(source: SourcePosition, part: Part) -> Callable[[int], int]:
    if source.narrowing:
        return cast("Callable[[int], int]", NarrowedOrder(source).index)  # see `SampleIds` for its fractions
    return int if part.in_order else partial(shuffled_index, source.key, num_samples=part.size)


@dataclass(frozen=True, slots=True, kw_only=True)
class SampleSchedule:
    """The steps after the `origin`; `schedule_samples` makes it. `first_steps` has that of each task.

    A task that awaits its data has no phase.
    """

    config: Config
    tasks: Tasks
    origin: DataPosition
    ramp: Ramp
    phases: tuple[Phase, ...]
    first_steps: tuple[int, ...]

    @property
    def last_step(self) -> int:
        return self.config.last_step(self.origin.step, self.origin.samples)

    @property
    def seed(self) -> int:
        return self.config.training.seed if self.origin.seed is None else self.origin.seed

    @property
    def awaited_step(self) -> int:
        """The first step whose data is not open; beyond any step if all is."""
        return self.first_steps[len(self.phases)] if len(self.first_steps) > len(self.phases) else 2 * ENDLESS

    @property
    def num_open_tasks(self) -> int:
        return sum(bool(parts[0].size) for parts in self.tasks.values())

    def sources(self) -> list[tuple[str, str, int, str, int]]:
        """Return each source's name, digest, size and key of its order, and the samples read of it at the origin."""
        counts = chain((source.count for source in self.origin.sources), repeat(0))
        return [
            (source.name, source.identity, source.size, f"{source.seed} {source.slot}", count)
            for source, count in zip(self.phases[-1].position.sources, counts, strict=False)
        ]

    def narrowed(self) -> list[tuple[int, int, str, int, int]] | None:
        """Return the value of `Placed.narrowed`."""
        numbers = {number for number, source in enumerate(self.phases[-1].position.sources) if source.narrowing}
        return [
            (number, step, source.identity, source.size, source.narrowing.end if source.narrowing else 0)
            for step, phase in zip(self.first_steps, self.phases, strict=False)
            for number, source in enumerate(phase.position.sources)
            if number in numbers
        ] or None

    @property
    def has_plan(self) -> bool:
        """Whether its sources are a config's files, or have `max_epochs`."""
        return any(part.files or part.max_epochs for part in chain.from_iterable(self.tasks.values()))

    def micro_batches(self, step: int) -> int:
        return self.ramp.batch_of(step)[1] // self.config.training.micro_batch_size

    def tokens_after(self, step: int) -> int:
        """Return the tokens of the training so far. Without `model.sequence_length`, a sample's targets count."""
        model = self.config.model
        length = model.sequence_length if "sequence_length" in model.model_fields_set else 0
        return self.ramp.samples_after(step) * (length or self.origin.targets_per_sample)

    def phase_of(self, step: int) -> Phase:
        return self.phases[bisect_right(self.first_steps, step, 1, len(self.phases)) - 1]

    def position_after(self, step: int) -> DataPosition:
        return self.phase_of(step).position_at(step, self.ramp.samples_after(step))

    def ids(self, step: int, micro_batch: int) -> SampleIds:
        """Return the samples of a micro-batch; any worker gets the same ones, at any time."""
        first, draws = self._draws(step, micro_batch)
        ids, indices = [], []
        for (part, _, _, index_of, first_id), count in draws:
            index = index_of(count)
            ids.append(first_id + floor(index))
            indices.append(part.start + index)
        samples = SampleIds(ids, self.seed, first)
        if indices != ids:
            samples.in_dataset = SampleIds(indices, samples.seed, first)
        return samples

    def spans(self, step: int, micro_batches: Iterable[int]) -> list[tuple[int, int, int]]:
        """Return what some micro-batches read, in ascending order: a source's number, its counts before and after."""
        starts: dict[tuple[int, int], int] = {}  # by source and end
        for micro_batch in micro_batches:
            for reader, count in self._draws(step, micro_batch)[1]:
                starts[reader.number, count + 1] = starts.pop((reader.number, count), count)
        return [(number, start, stop) for (number, stop), start in starts.items()]

    def _draws(self, step: int, micro_batch: int) -> tuple[int, list[tuple[_Reader, int]]]:
        """Return the number of samples before a micro-batch, and for each of its own a reader and that one's count."""
        phase = self.phase_of(step)
        size = self.config.training.micro_batch_size
        first = self.ramp.batch_of(step)[0] + micro_batch * size
        draws = []
        for part, count in map(phase.shares.deal, range(first, first + size)):
            draws.append((phase.readers[part], phase.readers[part].lead + count))
        return first, draws


def schedule_samples(config: Config, tasks: Tasks, origin: DataPosition) -> SampleSchedule:
    """Return the schedule from a position on, whose sources have the identities that they have in `tasks`."""
    ramp = ramp_of(config.training, origin.step, origin.samples)
    counts_tokens = any(switch.tokens for switch in config.data.switches)
    # Of tasks that would begin together, such as all that lie before the origin, the last one counts.
    by_first_step = {}
    for number, (start, parts) in enumerate(tasks.items()):
        first_step = ramp.step_reaching(config.samples_in(start)) + 1 if number and counts_tokens else start
        by_first_step[max(first_step, origin.step + 1)] = parts
    phases = list[Phase]()
    for first_step, parts in by_first_step.items():
        if not parts[0].size and not phases:
            raise ConfigError(parts[0].setting, parts[0].name, STILL_MISSING)
        if not parts[0].size:
            break
        position = phases[-1].position_at(first_step - 1, ramp.samples_after(first_step - 1)) if phases else origin
        phases.append(_begin_phase(position, parts, config.training.seed if origin.seed is None else origin.seed))
    first_steps = tuple(by_first_step)
    return SampleSchedule(
        config=config, tasks=tasks, origin=origin, ramp=ramp, phases=tuple(phases), first_steps=first_steps
    )
