"""A run on a terminal: the progress of `launch` and of workers, and the display of `elaswave top`."""

import sys
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, TextIO

from rich.console import Console as Terminal
from rich.console import Group
from rich.live import Live
from rich.progress_bar import ProgressBar
from rich.table import Table
from rich.text import Text

from elaswave.base.formatting import duration, percent, size
from elaswave.run.event_fields import Raw
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind
from elaswave.run.monitor.recoveries import LiveRun, recoveries, recovery_line, recovery_table
from elaswave.run.monitor.runs import read_history
from elaswave.run.monitor.sinks import Speaker
from elaswave.run.monitor.state import Line, RankState, RunState, State, Tone

STYLES = {Tone.CALM: "dim", Tone.GOOD: "green", Tone.BAD: "yellow"}
STATE_STYLES = {
    State.STARTING: "dim",
    State.RUNNING: "green",
    State.WAITING: "yellow",
    State.FINISHED: "green",
    State.STOPPED: "cyan",
    State.FAILED: "red",
    State.LOST: "red",
}
INDENT = 12  # width of the time at the beginning of a line


class PlainProgress:
    """A sink that prints progress on one worker of the job, for jobs that torchrun starts."""

    def __init__(self, total_steps: int = 0, out: TextIO | None = None) -> None:
        self._run = RunState(total_steps=total_steps)
        self._speaker = Speaker()
        self._out = sys.stdout if out is None else out
        self._broken = False

    def emit(self, event: Raw) -> None:
        if self._broken:
            return
        try:
            speaks = self._speaker.speaks(event)
            line = self._run.observe(event) or self._recovery(event)
            if line is not None and speaks:
                self._write(f"{line}\n")
        except (OSError, ValueError, TypeError):  # a closed stream or a malformed event: print nothing more
            self._broken = True

    def _write(self, text: str) -> None:
        try:
            self._out.write(text)
        except UnicodeEncodeError:  # the worker's locale lacks a character
            self._out.write(text.encode("ascii", "backslashreplace").decode())
        self._out.flush()

    def close(self) -> None:
        self._broken = True

    def _recovery(self, event: Raw) -> Line | None:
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
        self._shown: object = None
        self.run = LiveRun(total_steps=total_steps)
        self._live = Live(console=Terminal(file=out), auto_refresh=False, transient=True) if out.isatty() else None

    def tick(self) -> list[dict[str, Any]]:
        """Process and show new events, and return them; call this a few times a second."""
        events = self._follower.poll()
        for event in events:
            self._show_event(event)
        run = self.run
        state = run.step, run.loss, run.ranks, run.epoch, run.paused, len(run.mttrs_s)
        if self._live is not None and state != self._shown:
            self._live.start()  # hides the cursor: only from the first look on, as `finish` follows in any case
            self._shown = state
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

    def _show_event(self, event: Raw) -> None:
        line = self.run.observe(event)
        if line is not None and not (self._live and event.get("kind") == Kind.STEP_COMMITTED):
            self._say(line)
        for recovery in self.run.measure(event):
            text = textwrap.fill(recovery_line(recovery), self._width() - INDENT, subsequent_indent=" " * INDENT)
            self._say(Line(t=self.run.elapsed_s, text=text, tone=Tone.GOOD))

    def _say(self, line: Line) -> None:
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
        return Group(_headline(run, 40), state)


def _headline(run: RunState, bar_width: int) -> Table:
    row = Table.grid(padding=(0, GAP))
    row.add_row(
        Text(f"step {run.step}/{run.total_steps or '?'}", style="bold"),
        ProgressBar(total=max(run.total_steps, run.step, 1), completed=run.step, width=bar_width),
        Text("loss -" if run.loss is None else f"loss {run.loss:.4f}"),
        Text("" if run.tokens_per_s is None else f"{run.tokens_per_s:,.0f} tokens/s"),
    )
    return row


# -- the display of `elaswave top`: a row per rank, with unusual ones preferred when space is short ----------------

OTHER_LINES = 12  # lines of the screen that don't show ranks
RANKS_MIN = 4
NEWS = 5  # number of shown messages
COLUMNS = ("rank", "state", "step", "time", "stage", "layers", "parts", "device", "clock", "pid", "last news")
LEFT = ("state", "layers", "device", "last news")  # left-aligned columns
OMITTED_FIRST = ("parts", "clock", "layers", "stage", "device", "time")  # omitted on a narrow screen, in this order
NO_CLOCK = "-"  # shown for a worker whose clock isn't set; the column is omitted if there are no others
NEWS_WIDTH = 16  # minimum width of the last column
GAP = 2


def screen(run: LiveRun, name: str, now_t: float, height: int, width: int = 120, *, over: bool = False) -> Group:
    """The display of a run, for a screen of this size; `over`: all agents of the run have ended."""
    state = run.state(over=over)
    room = max(RANKS_MIN, height - OTHER_LINES - min(NEWS, len(run.lines)))
    news = [Text(str(line), style=STYLES[line.tone], no_wrap=True, overflow="ellipsis") for line in run.lines]
    last = [Text(recovery_line(run.recoveries[-1]), style="green")] if run.recoveries else []
    title = Text(f"{name}  ", style="bold").append(run.describe(state), style=STATE_STYLES[state])
    rows = [(slot, run.state_of(slot, now_t, ended=not state.goes_on)) for _, slot in sorted(run.slots.items())]
    facts = Text("   ".join(_facts(run, over)), style="dim")
    return Group(title, _headline(run, 30), facts, Text(), _grid(rows, room, width), Text(), *last, *news[-NEWS:])


def _facts(run: LiveRun, over: bool) -> list[str]:
    facts = [] if over else [f"workers {len(run.ranks)}", f"spares waiting {len(run.spares)}"]
    facts.append(f"view {run.epoch}")
    if run.step_s is not None:
        facts.append(f"a step takes {duration(run.step_s)}")
    if run.goodput is not None:
        facts.append(f"goodput {percent(run.goodput)}")
    if run.mttrs_s:
        facts.append(f"recoveries {len(run.mttrs_s)}, slowest {duration(max(run.mttrs_s))}")
    if run.checkpoint_step:
        facts.append(f"checkpoint {run.checkpoint_step}")
    return facts


def _grid(rows: Sequence[tuple[RankState, str]], room: int, width: int) -> Group:
    """As many ranks as fit, in order of rank; prefers those that are not training normally."""
    shown = rows
    if len(rows) > room:
        shown = sorted(rows, key=lambda row: (row[1] in ("training", "done"), row[0].rank))[: room - 1]
    cells = [_cells(slot, state) for slot, state in sorted(shown, key=lambda row: row[0].rank)]
    table = Table(box=None, padding=(0, GAP, 0, 0), header_style="dim")
    columns = _columns_that_fit(cells, width)
    for column, needed in columns.items():
        side = "left" if column in LEFT else "right"
        table.add_column(column, justify=side, no_wrap=True, overflow="ellipsis", width=needed)
    for row in cells:
        table.add_row(*(row[column] for column in columns))
    hidden = len(rows) - len(shown)
    return Group(table, *([Text(f"and {hidden} more that train", style="dim")] if hidden else []))


def _columns_that_fit(rows: Sequence[Mapping[str, Text]], width: int) -> dict[str, int]:
    """The columns that fit on the screen, with their widths; the last one gets the remaining space."""
    *others, last = COLUMNS
    needed = {column: max([len(column), *(len(row[column]) for row in rows)]) for column in others}
    if all(row["clock"].plain == NO_CLOCK for row in rows):
        del needed["clock"]

    def left() -> int:
        return width - sum(needed.values()) - GAP * (len(needed) + 1)

    for column in OMITTED_FIRST:
        if left() < NEWS_WIDTH:
            needed.pop(column, None)
    return {**needed, last: max(NEWS_WIDTH, left())}


def _cells(slot: RankState, state: str) -> dict[str, Text]:
    busy = "" if slot.device_busy is None else f" {slot.device_busy}%"
    values = (
        f"{slot.rank}",
        state + (f" ({slot.slowdown:.2g}x)" if state == "slow" else ""),
        f"{slot.step or '-'}",
        duration(slot.step_s),
        "-" if slot.stage is None else f"{slot.stage}",
        ", ".join(str(a) if b == a + 1 else f"{a}-{b - 1}" for a, b in slot.layers) or "-",
        "-" if slot.micro_batches is None else f"{slot.micro_batches}",
        f"{slot.device} {size(slot.device_bytes)}{busy}" if slot.device else "cpu",
        NO_CLOCK if slot.mhz is None else f"{slot.mhz} MHz",
        "-" if slot.pid is None else f"{slot.pid}",
        slot.remark,
    )
    style = "dim" if state == "free" else ""
    row = {column: Text(value, style=style) for column, value in zip(COLUMNS, values, strict=True)}
    row["state"].style = {"training": "green", "done": "green", "free": "dim", "ended": "dim"}.get(state, "yellow")
    return row
