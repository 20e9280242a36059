"""A run on a terminal: the progress of `launch` and of workers."""

import sys
import textwrap
from collections.abc import Mapping
from typing import Any, TextIO

from rich.console import Console as Terminal
from rich.console import Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from elaswave.base.formatting import duration
from elaswave.run.event_files import Follower
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind
from elaswave.run.monitor.live_run import LiveRun
from elaswave.run.monitor.recoveries import recoveries
from elaswave.run.monitor.recovery_text import recovery_line, recovery_table
from elaswave.run.monitor.runs import read_history
from elaswave.run.monitor.sinks import LoggingWorker
from elaswave.run.monitor.state import Line, RunState, RunStatus, Tone

STYLES = {Tone.CALM: "dim", Tone.GOOD: "green", Tone.BAD: "yellow"}
STATE_STYLES = {
    RunStatus.STARTING: "dim",
    RunStatus.RUNNING: "green",
    RunStatus.WAITING: "yellow",
    RunStatus.FINISHED: "green",
    RunStatus.STOPPED: "cyan",
    RunStatus.FAILED: "red",
    RunStatus.LOST: "red",
}
INDENT = 12  # width of the time at the beginning of a line
PRINTED_BY_WORKERS = (Kind.WRONG, Kind.WENT_BACK, Kind.REVIEWED)  # also where no progress is shown
GAP = 2  # between two columns


class PlainProgress:
    """A sink that prints progress on one worker of the job, for jobs that torchrun starts."""

    def __init__(self, total_steps: int = 0, out: TextIO | None = None) -> None:
        self._run = RunState(total_steps=total_steps)
        self._logging_worker = LoggingWorker()
        self._out = sys.stdout if out is None else out
        self._is_broken = False

    def emit(self, event: RawEvent) -> None:
        if self._is_broken:
            return
        try:
            is_logging_worker = self._logging_worker.is_writer_of(event)
            line = self._run.observe(event) or self._recovery(event)
            if line is not None and is_logging_worker and event.get("kind") not in PRINTED_BY_WORKERS:
                self._write(f"{line}\n")
        except (OSError, ValueError, TypeError):  # a closed stream or a malformed event: print nothing more
            self._is_broken = True

    def _write(self, text: str) -> None:
        try:
            self._out.write(text)
        except UnicodeEncodeError:  # the worker's locale lacks a character
            self._out.write(text.encode("ascii", "backslashreplace").decode())
        self._out.flush()

    def close(self) -> None:
        self._is_broken = True

    def _recovery(self, event: RawEvent) -> Line | None:
        """A line about a recovery; its phases begin when this worker notices the loss, in reports with the fault."""
        phases_s = event.get("phases_s")
        if event.get("kind") != Kind.RECOVERY or not event.get("lost") or not isinstance(phases_s, Mapping):
            return None
        lost = ", ".join(str(rank) for rank in event["lost"])
        phases = "  ".join(f"{name} {1e3 * seconds:.0f}" for name, seconds in phases_s.items())
        total_ms = 1e3 * sum(phases_s.values())
        text = f"recovered from the loss of rank {lost}, {total_ms:.0f} ms after noticing it: {phases}"
        return Line(t=self._run.elapsed_s, text=text)


class Console:
    """Prints the progress of a run from outside the job: a live display on a terminal, otherwise plain lines."""

    def __init__(self, follower: Follower, out: TextIO, total_steps: int = 0) -> None:
        self._follower = follower
        self._out = out
        self._shown_state: object = None
        self.run = LiveRun(total_steps=total_steps)
        self._live = Live(console=Terminal(file=out), auto_refresh=False, transient=True) if out.isatty() else None

    def tick(self) -> list[dict[str, Any]]:
        """Process and show new events, and return them; call this a few times a second."""
        events = self._follower.poll()
        for event in events:
            self._show_event(event)
        run = self.run
        state = run.step, run.loss, run.ranks, run.epoch, run.paused, len(run.mttrs_s)
        if self._live is not None and state != self._shown_state:
            self._live.start()  # hides the cursor: only from the first look on, as `finish` follows in any case
            self._shown_state = state
            self._live.update(self._display(), refresh=True)
        return events

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def finish(self, *, table: bool = True) -> None:
        while self.tick():
            pass
        self.close()
        self._out.write(f"{self.run.summary()}\n")
        if table:
            all_recoveries = recoveries(read_history(self._follower.run_folder))
            self._out.write(f"\n{recovery_table(all_recoveries, self._width())}\n")
        self._out.flush()

    def _width(self) -> int:
        return Terminal(file=self._out).width

    def _show_event(self, event: RawEvent) -> None:
        line = self.run.observe(event)
        if line is not None and not (self._live and event.get("kind") == Kind.STEP_COMMITTED):
            self._print_line(line)
        for recovery in self.run.measure(event):
            text = textwrap.fill(recovery_line(recovery), self._width() - INDENT, subsequent_indent=" " * INDENT)
            self._print_line(Line(t=self.run.elapsed_s, text=text, tone=Tone.GOOD))

    def _print_line(self, line: Line) -> None:
        if self._live is not None:
            self._live.console.print(Text(str(line), style=STYLES[line.tone]), soft_wrap=True)
            return
        self._out.write(f"{line}\n")
        self._out.flush()

    def _display(self) -> Group:
        run = self.run
        if run.epoch == 0:
            return Group(Text("starting: the workers import torch and find each other ...", style="dim"))
        state = Text(f"{len(run.ranks)} workers  view {run.epoch}", style="dim")
        if run.paused:
            state.append("  paused: waiting for workers", style="yellow")
        if run.recoveries:
            last = run.recoveries[-1]
            ranks = ", ".join(str(rank) for rank in last.lost_ranks)
            state.append(f"  last recovery: rank {ranks} ({last.cause}), {duration(last.mttr_s)}", style="green")
        return Group(headline(run, 40), state)


def headline(run: RunState, bar_width: int) -> Table:
    row = Table.grid(padding=(0, GAP))
    row.add_row(
        Text(f"step {run.step}/{run.total_steps or '?'}", style="bold"),
        ProgressBar(total=max(run.total_steps, run.step, 1), completed=run.step, width=bar_width),
        Text("loss -" if run.loss is None else f"loss {run.loss:.4f}"),
        Text("" if run.tokens_per_s is None else f"{run.tokens_per_s:,.0f} tokens/s"),
    )
    return row
