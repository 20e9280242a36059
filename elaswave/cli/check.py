"""`elaswave check`: checks from a run's folder that it has kept all guarantees; 0 all, 1 not all."""

from collections.abc import Sequence

from rich.console import Console
from rich.text import Text

from elaswave.cli.arguments import RUNS_HELP, Parser
from elaswave.errors import ConfigError
from elaswave.faults import checker
from elaswave.run.event_files import Follower
from elaswave.run.monitor.console import STATE_STYLES
from elaswave.run.monitor.runs import is_over
from elaswave.run.monitor.state import RunState
from elaswave.run.run_folder import describe_trainings, find_run

EPILOG = """\
It reads the events of the run, and searches this machine for processes, sockets
and memory that the run has left behind.

Exit status: 0 all rules hold, 1 a rule is broken, 2 there is no such run, or it
is still running."""


def run(argv: Sequence[str]) -> int:
    about = "Check a run: no sample lost or trained twice, equal state on all workers, no leftovers."
    parser = Parser("check", about, EPILOG)
    parser.add_argument("run", metavar="RUN", help="run folder, or its name in --runs, such as latest")
    parser.add_argument("--reference", metavar="RUN", help="run of the same config without faults, which it must equal")
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help=RUNS_HELP)
    parser.add_argument("--live", action="store_true", help="the run is still running: ignore its live processes")
    arguments = parser.parse_args(argv)
    folder = find_run(arguments.run, arguments.runs)
    run_state = RunState()
    run_state.observe_all(Follower(folder).stream())
    state = run_state.status(over=is_over(run_state))
    if not arguments.live and state.is_ongoing:
        raise ConfigError("RUN", arguments.run, "is still running; check it after its end, or add --live")
    reference = checker.digests(find_run(arguments.reference, arguments.runs)) if arguments.reference else None
    if reference is not None and not reference:
        raise ConfigError("--reference", arguments.reference, "has committed no step; name a run that has finished")
    verdicts = checker.check(folder, reference=reference, over=not arguments.live)
    Console().print(Text(f"{'state':<10} {run_state.describe(state)}", style=STATE_STYLES[state]), soft_wrap=True)
    for verdict in verdicts:
        result = "holds" if verdict.looked_at else "nothing to check"
        if verdict.violations:
            result = "broken"
        print(f"{verdict.rule:<10} {result:<7} {verdict.looked_at}")
        for text in verdict.violations:
            print(f"           {text}")
    unmet_faults = () if state.is_ongoing else run_state.unmet_faults
    for text in unmet_faults:
        print(f"{'faults':<10} {'broken':<7} {text}")
    if trainings := describe_trainings(folder):
        print(f"{'checked':<10} {trainings}")
    return int(bool(unmet_faults) or any(verdict.violations for verdict in verdicts))
