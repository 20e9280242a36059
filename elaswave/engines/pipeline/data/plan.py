"""Says how much of each source a training reads, and refuses a plan that goes beyond `max_epochs`."""

from bisect import bisect_right
from fractions import Fraction
from itertools import pairwise

from elaswave.base.formatting import counted
from elaswave.engines.pipeline.data.listing import SOURCES_SHOWN
from elaswave.engines.pipeline.data.narrowed_order import epochs_of
from elaswave.engines.pipeline.data.sample_schedule import Phase, SampleSchedule
from elaswave.errors import ConfigError
from elaswave.run.event_fields import Placed
from elaswave.run.events import Recorder, Severity
from elaswave.run.telling import tell
from elaswave.state.checkpoint.manifests import SourcePosition


def _last_planned_step(schedule: SampleSchedule) -> int:
    return max(schedule.origin.step, min(schedule.last_step, schedule.awaited_step - 1))


def check_epochs(schedule: SampleSchedule) -> None:
    """Raise ConfigError if a step would read a source beyond its `max_epochs`."""
    stop = _last_planned_step(schedule) + 1
    for phase, (first, following) in zip(schedule.phases, pairwise([*schedule.first_steps, stop]), strict=False):
        _check_phase(schedule, phase, range(first, min(following, stop)))


def _check_phase(schedule: SampleSchedule, phase: Phase, steps: range) -> None:
    """Raise ConfigError for the first source that these steps of a phase read too often."""
    limits = {x.number: Fraction(str(x.part.max_epochs)) for x in phase.readers if x.part.max_epochs}

    def beyond(step: int) -> list[int]:
        before, after = phase.position.sources, schedule.position_after(step).sources
        return [n for n, limit in limits.items() if after[n].count > before[n].count and epochs_of(after[n]) > limit]

    if not (limits and steps and (numbers := beyond(steps[-1]))):
        return
    step = steps[bisect_right(steps, False, key=lambda step: bool(beyond(step)))]
    part, number = next((reader.part, reader.number) for reader in phase.readers if reader.number == beyond(step)[0])
    epochs = epochs_of(schedule.position_after(steps[-1]).sources[number])
    others = f", as for {counted(len(numbers) - 1, 'more source')}" * (len(numbers) > 1)
    why = (
        f"the plan reads {_number(epochs)} epochs of it, beyond max_epochs = {part.max_epochs:g} from step {step:,} on"
        f"{others}; end the training earlier, {'lower its weight, ' * (part.weight is not None)}or raise max_epochs"
    )
    raise ConfigError(part.setting, part.name, why)


def tell_plan(recorder: Recorder, schedule: SampleSchedule) -> None:
    """Tell the plan in a line of its own, behind the event that has the schedule's sources."""
    text = describe_plan(schedule)
    tell(
        recorder,
        Placed,
        step=schedule.origin.step,
        sources=(),
        checkpoint="",
        run="",
        message=text,
        severity=Severity.INFO,
    )


def describe_plan(schedule: SampleSchedule) -> str:
    """Say how many tokens and epochs of each source the training has had at its end; of many, only the most read."""
    step = _last_planned_step(schedule)
    length = schedule.config.model.sequence_length
    sources = [source for source in schedule.position_after(step).sources if source.size]

    def amount(source: SourcePosition) -> str:
        return f"{source.name} {source.count * length:,} tokens, {_number(epochs_of(source))} epochs"

    if len(sources) > SOURCES_SHOWN:
        sources.sort(key=epochs_of, reverse=True)
    texts = [*map(amount, sources[:SOURCES_SHOWN])]
    if rest := sources[SOURCES_SHOWN:]:
        tokens = sum(source.count for source in rest) * length
        most = _number(epochs_of(rest[0]))
        texts.append(f"and {counted(len(rest), 'more source')} {tokens:,} tokens, at most {most} epochs each")
    return f"planned through step {step:,}: {'; '.join(texts)}"


def _number(epochs: Fraction) -> str:
    return f"{float(epochs):,.2f}" if epochs >= Fraction(1, 10) else f"{float(epochs):.2g}"
