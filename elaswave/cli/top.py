"""`elaswave top`: shows a live job on the terminal, rank by rank; Ctrl-C ends the display, not the job."""

import sys
import threading
from collections.abc import Sequence
from contextlib import suppress

from rich.console import Console, Group
from rich.live import Live
from rich.text import Text

from elaswave.base.clock import SYSTEM
from elaswave.cli.arguments import Parser
from elaswave.reports.live_run import LiveRun
from elaswave.reports.runs import is_over
from elaswave.reports.top_screen import screen
from elaswave.run.event_files import Follower
from elaswave.run.event_sampling import sample_events
from elaswave.run.run_folder import describe_trainings, find_run

REFRESH_S = 0.25
TRAININGS_LINES = 2  # lines that the names of a script's trainings may take
NON_TERMINAL_HEIGHT = 1000  # height of an output that is no terminal


def run(argv: Sequence[str]) -> int:
    about = "Show a job on the terminal, rank by rank. Ctrl-C ends the display, not the job."
    parser = Parser("top", about, "Exit status: 1 when the run has failed or was lost, else 0.")
    parser.add_argument("run", nargs="?", default="latest", help="run folder, or its name in runs/ (default: latest)")
    parser.add_argument("--once", action="store_true", help="print the current state once, and exit")
    arguments = parser.parse_args(argv)
    folder = find_run(arguments.run)
    follower = Follower(folder)
    live_run = LiveRun()
    out = Console()

    def display(height: int) -> Group:
        """Return the screen for the run's present state, in at most `height` lines."""
        trainings = describe_trainings(folder)
        more = [Text(trainings)] if trainings else []
        height -= TRAININGS_LINES * len(more)
        name = folder.resolve().name
        return Group(screen(live_run, name, SYSTEM.wall(), height, out.width, over=is_over(live_run)), *more)

    live_run.observe_all(sample_events(follower))
    if arguments.once or not sys.stdout.isatty():
        out.print(display(NON_TERMINAL_HEIGHT))
    else:
        pause = threading.Event()
        with Live(console=out, screen=True, auto_refresh=False) as live, suppress(KeyboardInterrupt):
            while not pause.wait(REFRESH_S):
                live_run.observe_all(follower.poll())
                live.update(display(out.height), refresh=True)
    return int(live_run.status(over=is_over(live_run)).is_bad)
