"""The steps and restarts of an unedited script that keeps its processes, from the events of its agents."""

from dataclasses import dataclass, field, replace
from typing import Any

from elaswave.run.script_events import ScriptEnd, ScriptResumed, ScriptStarted, ScriptStep, ScriptStopped


@dataclass(frozen=True, slots=True, kw_only=True)
class Restart:
    """One restart of a script, from a failure to the next step, however many starts that takes.

    Times are wall seconds.
    """

    cause: str = ""
    step: int  # the last one before it
    fault_t: float
    resumed_step: int | None = None  # this and the next: None if that isn't known
    lost_steps: int | None = None
    mttr_s: float | None = None  # None until a step is done
    steps_per_s_before: float | None = None
    steps_per_s_after: float | None = None


@dataclass(slots=True, kw_only=True)
class ScriptRun:
    name: str
    start: int = 0  # the number of the newest start of the script's processes
    end: str = ""  # of that start, a `ScriptEnd`; empty while it runs
    restarts: list[Restart] = field(default_factory=list)
    _first: ScriptStep | None = None  # this and the next: of the newest start that has taken steps
    _last: ScriptStep | None = None
    _failed_t: float | None = None  # the earliest sign of the failure that is pending
    _timed_steps: int = 0  # this and the next: between the first and the last steps of all starts
    _timed_s: float = 0.0
    _interrupted_start: int | None = None  # the start that has failed, until a later one takes a step

    @property
    def mttrs_s(self) -> list[float]:
        return [restart.mttr_s for restart in self.restarts if restart.mttr_s is not None]

    @property
    def lost_steps(self) -> int:
        return sum(restart.lost_steps or 0 for restart in self.restarts)

    @property
    def steps_per_s(self) -> float | None:
        """The mean rate of steps while the script trains, with its evaluations and saves."""
        return self._timed_steps / self._timed_s if self._timed_steps and self._timed_s > 0 else None

    @property
    def has_stepped(self) -> bool:
        """Whether the script has taken a step since its processes were last started."""
        return self._last is not None and self._last.start == self.start

    def note_start(self, event: ScriptStarted) -> bool:
        """Note that a node has started its processes, and return whether this is the first event of a new start."""
        is_new = event.start > self.start
        if is_new and (self.start or event.cause):
            self._begin_restart(event.t)
        if self._interrupted_start is not None:
            self._update(cause=self.restarts[-1].cause or event.cause)
        if is_new:
            self.start = event.start
            self.end = ""
        return is_new

    def note_failure(self, t: float) -> None:
        """Note a sign of a failure at the wall time `t`. The time to recover counts from the earliest such sign."""
        self._failed_t = min(t, self._failed_t or t)
        if self._interrupted_start is not None:
            self._update(fault_t=self._failed_t)

    def note_stop(self, event: ScriptStopped) -> None:
        """Note that a node's processes have stopped: begin a restart if one follows, or drop it if the job fails."""
        self.end = event.end
        if event.end == ScriptEnd.RESTART:
            self._begin_restart(event.t)
        if event.failed_t is not None and event.start == self._interrupted_start:
            self.note_failure(event.failed_t)
        if event.end == ScriptEnd.FAILED and event.start == self._interrupted_start:  # nothing has restarted
            self.restarts.pop()
            self._interrupted_start = None

    def note_resume(self, event: ScriptResumed) -> None:
        """Add to the pending restart the step that the script has resumed from, and the lost steps, if known."""
        if self._interrupted_start is not None and event.lost_steps is not None:
            self._update(step=event.step + event.lost_steps, resumed_step=event.step, lost_steps=event.lost_steps)

    def note_step(self, event: ScriptStep) -> bool:
        """Update the rates and the last restart with a step, and return whether the step is a new one."""
        last = self._last
        if last is None or last.start != event.start:
            self._first = event
        elif event.step > last.step:
            self._timed_steps += event.step - last.step
            self._timed_s += event.done_t - last.done_t
        else:
            return False
        self._last = event
        if event.start == self._interrupted_start:  # the last step before a failure may be recorded after it
            self._update(step=event.step, steps_per_s_before=self._rate())
        elif self._interrupted_start is not None:
            self._update(mttr_s=max(0.0, event.done_t - self.restarts[-1].fault_t))
            self._interrupted_start = None
            self._failed_t = None
            if self.end == ScriptEnd.RESTART:  # it has failed again before its first step was told
                self._begin_restart(event.t)
        elif self.restarts:
            self._update(steps_per_s_after=self._rate())
        return True

    def _begin_restart(self, t: float) -> None:
        """Add a pending restart, unless one is pending already.

        Nothing records when a node was lost, or a process began to hang: then the last step's time counts as the
        fault's.
        """
        if self._interrupted_start is None:
            self._interrupted_start = self.start
            step, done_t = (0, t) if self._last is None else (self._last.step, self._last.done_t)
            self.restarts.append(Restart(step=step, fault_t=self._failed_t or done_t, steps_per_s_before=self._rate()))

    def _update(self, **values: Any) -> None:
        """Change fields of the newest restart."""
        self.restarts[-1] = replace(self.restarts[-1], **values)

    def _rate(self) -> float | None:
        """Return the steps per second since the script's newest start with steps; None before two are recorded."""
        first, last = self._first, self._last
        if first is None or last is None or last.done_t <= first.done_t:
            return None
        return (last.step - first.step) / (last.done_t - first.done_t)
