"""A run on a terminal: the progress of `launch` and of workers.

From a script's second loop on, and in every loop over a loader of Accelerate or Fabric, a progress line says
`step 37 (loop 3 ends at 45)`, and the time left is that of the loop. If the script has loaded a framework's own
checkpoint, as with Accelerate's `load_state()`, the lines count the steps of this run.

A healthy `elaswave run` prints progress and checkpoints, names its run folder, and says what a failure will do to an
unedited script. Any further line names something in the script that needs attention. A failure adds two lines. A join,
a straggler, a new plan and a held-out result add one line each. `elaswave launch` runs no script, so it shows its
progress on stdout.
"""

import shutil
import sys
from typing import Any, TextIO

from rich.console import Console as Terminal
from rich.console import Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from elaswave.base.formatting import counted, duration
from elaswave.base.log import write_beside_bars
from elaswave.reports.live_run import LiveRun
from elaswave.reports.mttr_text import recovered_line, recovery_table
from elaswave.reports.rate_meter import RateMeter
from elaswave.reports.sinks import LoggingWorker
from elaswave.reports.state import RunState
from elaswave.reports.state_text import describe
from elaswave.reports.status import Line, RunStatus, Tone
from elaswave.run.event_files import Follower
from elaswave.run.event_reading import RawEvent
from elaswave.run.events import Kind

STYLES = {Tone.CALM: "dim", Tone.GOOD: "green", Tone.BAD: "yellow", Tone.DETAIL: "dim"}
STATE_STYLES = {
    RunStatus.STARTING: "dim",
    RunStatus.RUNNING: "green",
    RunStatus.WAITING: "yellow",
    RunStatus.FINISHED: "green",
    RunStatus.STOPPED: "cyan",
    RunStatus.FAILED: "red",
    RunStatus.LOST: "red",
}
GAP = 2  # between two columns
FILE_WIDTH = 120  # of tables in an output that is no terminal


def output_width() -> int:
    return shutil.get_terminal_size((FILE_WIDTH, 0)).columns


class PlainProgress:
    """A sink that prints progress on one worker of the job, by default to stderr: stdout belongs to the script."""

    def __init__(self, total_steps: int = 0, out: TextIO | None = None, samples_per_step: int = 0) -> None:
        """Prepare to print progress lines to `out`; the step and batch counts are 0 if they aren't known."""
        self._run = RunState(total_steps=total_steps, rate_meter=RateMeter(samples_per_step))
        self._logging_worker = LoggingWorker()
        self._out = sys.stderr if out is None else out
        self._is_broken = False

    def emit(self, event: RawEvent) -> None:
        """Print an event's line of progress, if it has one and this worker is the one to print it for the whole job."""
        if self._is_broken:
            return
        try:
            is_logging_worker = self._logging_worker.is_writer_of(event)
            line = self._run.observe(event)
            is_news = line is not None and line.tone is not Tone.DETAIL
            is_only_writer = event.get("kind") in (Kind.HELD_OUT, Kind.CHECKPOINT)  # only one worker writes these
            is_message = "severity" in event  # `run.telling` prints it, also where no progress is shown
            if is_news and (is_logging_worker or is_only_writer) and not is_message:
                write_beside_bars(self._out, f"{line}\n")
        except Exception:  # a closed stream, a malformed event, or a bar that can't be drawn: print nothing more
            self._is_broken = True

    def close(self) -> None:
        self._is_broken = True


class Console:
    """Prints the progress of a run from outside the job: a live display on a terminal, otherwise plain lines."""

    def __init__(self, follower: Follower, out: TextIO, total_steps: int = 0) -> None:
        """Prepare to show the events that `follower` tails; the display is live only if `out` is a terminal."""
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
        state = run.step, run.loss, run.num_training, run.epoch, run.is_waiting, len(run.mttrs_s)
        if self._live is not None and state != self._shown_state:
            self._live.start()  # this hides the cursor, so it waits until here, where `finish` is sure to follow
            self._shown_state = state
            self._live.update(self._display(), refresh=True)
        return events

    def close(self) -> None:
        if self._live is not None:
            self._live.stop()
            self._live = None

    def finish(self, *, table: bool = True) -> None:
        """Show the remaining events, end the live display, and print the recoveries if `table` is set."""
        while self.tick():
            pass
        was_live = self._live is not None
        self.close()
        if was_live:  # its display is gone
            self._out.write(f"{self.run.summary()}\n")
        if table and self.run.recoveries:
            self._out.write(f"\n{recovery_table(tuple(self.run.recoveries), self._width())}\n")
        self._out.flush()

    def _width(self) -> int:
        return Terminal(file=self._out).width if self._out.isatty() else output_width()

    def _show_event(self, event: RawEvent) -> None:
        """Update the run's state with an event, and print its line and those of the recoveries that it completes."""
        line = self.run.observe(event)
        # The live display has the progress already.
        if line is not None and line.tone is not Tone.DETAIL and not (line.is_progress and self._live is not None):
            self._print_line(line)
        for recovery in self.run.measure(event):
            self._print_line(Line(t=self.run.newest_event_t, text=recovered_line(recovery), tone=Tone.GOOD))

    def _print_line(self, line: Line) -> None:
        """Print a message, above the live display if there is one."""
        if self._live is not None:
            self._live.console.print(Text(str(line), style=STYLES[line.tone]), soft_wrap=True)
            return
        self._out.write(f"{line}\n")
        self._out.flush()

    def _display(self) -> Group:
        """Return the live display at the bottom of the terminal: progress, workers, and the last recovery."""
        run = self.run
        if run.epoch == 0:
            return Group(Text(describe(run, RunStatus.STARTING), style="dim"))
        state = Text(counted(run.num_training, "worker"), style="dim")
        if run.is_waiting:
            state.append("  paused: waiting for workers", style="yellow")
        if run.recoveries:
            last = run.recoveries[-1]
            ranks = ", ".join(str(rank) for rank in last.lost_ranks)
            state.append(f"  last recovery: rank {ranks} ({last.cause}), {duration(last.mttr_s)}", style="green")
        return Group(headline(run, 20), state)


def headline(run: RunState, bar_width: int, *, is_ongoing: bool = True) -> Table:
    """Return the line of progress: step, bar, loss, rate, and the time left if the run `is_ongoing`."""
    row = Table.grid(padding=(0, GAP))
    row.add_row(
        Text(run.step_text(), style="bold"),
        ProgressBar(total=max(run.total_steps, run.step, 1), completed=run.step, width=bar_width),
        Text("loss -" if run.loss is None else f"loss {run.loss:.4f}"),
        Text(run.rate_meter.rate_text()),
        Text(run.time_left_text() if is_ongoing else ""),
    )
    return row
