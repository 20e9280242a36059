"""`elaswave check`: checks from a run's folder that it has kept all guarantees; 0 all, 1 not all or failed."""

from collections.abc import Sequence

from rich.console import Console
from rich.text import Text

from elaswave.cli.arguments import RUNS_HELP, Parser
from elaswave.errors import ConfigError
from elaswave.faults import checker
from elaswave.faults.checker import Rule, RuleVerdict
from elaswave.reports.console import STATE_STYLES
from elaswave.reports.runs import is_over
from elaswave.reports.state import RunState
from elaswave.reports.state_text import describe
from elaswave.run.event_files import Follower
from elaswave.run.run_folder import describe_trainings, find_run

EPILOG = """\
It reads the events of the run, and searches this machine for processes, sockets
and memory that the run has left behind.

Exit status: 0 all rules hold, 1 the run has failed or a rule is broken, 2 there
is no such run, or it is still running."""

PROMISES = {
    Rule.LEDGER: "every sample was trained once",
    Rule.DIGESTS: "all workers had the same state and loss after each step",
    Rule.SURVIVORS: "workers that did not fail kept their process, rank and memory",
    Rule.VIEWS: "all workers agreed on who was in the job",
    Rule.PRIMARIES: "only one node coordinated the job at a time",
    Rule.DEADLINES: "no worker waited longer than its timeouts allow",
    Rule.LEFTOVERS: "no process, socket or shared memory was left behind",
}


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
    reference = checker.Digests(find_run(arguments.reference, arguments.runs)) if arguments.reference else None
    if reference is not None and not reference:
        raise ConfigError("--reference", arguments.reference, "has committed no step; name a run that has finished")
    verdicts = checker.check(folder, reference=reference, over=not arguments.live)
    Console().print(Text(f"state: {describe(run_state, state)}", style=STATE_STYLES[state]), soft_wrap=True)
    for verdict in verdicts:
        print(_verdict_text(verdict, has_survivors=not state.is_bad))
    unmet_faults = () if state.is_ongoing else run_state.unmet_faults
    for text in unmet_faults:
        print(f"broken: {text}")
    if trainings := describe_trainings(folder):
        print(f"checked: {trainings}")
    if state.is_bad:
        print("broken: the job has crashed before its end")
    return int(state.is_bad or bool(unmet_faults) or any(verdict.violations for verdict in verdicts))


def _verdict_text(verdict: RuleVerdict, *, has_survivors: bool) -> str:
    """Format the result of one rule as `ok`, `broken` with its violations, or `nothing to check`.

    Without `has_survivors`, as after a crash of the job, the rule about survivors has nothing to check.
    """
    promise = PROMISES[verdict.rule]
    if verdict.violations:
        return "\n    ".join([f"broken: the rule that {promise}", *verdict.violations])
    if not verdict.looked_at or (verdict.rule is Rule.SURVIVORS and not has_survivors):
        return f"nothing to check: whether {promise}"
    return f"ok: {promise} ({verdict.looked_at})"
