"""`elaswave verify`: compares two runs step by step, bit by bit; 0 equal, 1 different, 2 not comparable."""

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path

from elaswave.base.formatting import text_table
from elaswave.cli.arguments import RUNS_HELP, Parser
from elaswave.reports.comparison import RunResults, Verdict, compare_results
from elaswave.reports.history import build_history, valid_commits
from elaswave.reports.steps import micro_batches_per_step, result_of
from elaswave.run.by_step import EventsByStep
from elaswave.run.event_fields import Commit
from elaswave.run.event_files import Follower
from elaswave.run.event_reading import RawEvent, as_integer, read
from elaswave.run.events import Kind
from elaswave.run.run_folder import find_run, read_config

EXIT_STATUS = {Verdict.EQUAL: 0, Verdict.DIFFERENT: 1, Verdict.INCOMPARABLE: 2}


def run(argv: Sequence[str]) -> int:
    ends = "Exit status: 0 equal, 1 different, 2 not comparable."
    parser = Parser("verify", "Check that two runs are bitwise identical in every step.", ends)
    parser.add_argument("run_a", metavar="RUN_A", help="run folder, or its name in --runs")
    parser.add_argument("run_b", metavar="RUN_B", help="the same")
    parser.add_argument("--runs", default="runs", metavar="FOLDER", help=RUNS_HELP)
    parser.add_argument("--json", action="store_true", help="print one JSON object")
    args = parser.parse_args(list(argv))
    folders = [find_run(name, args.runs) for name in (args.run_a, args.run_b)]
    comparison = compare_results(*map(_read_results, folders))
    if args.json:
        print(json.dumps(asdict(comparison)))
        return EXIT_STATUS[comparison.verdict]
    is_only_length = comparison.verdict is Verdict.DIFFERENT and comparison.first_mismatch_step is None
    print(f"{comparison.verdict}{' in length' * is_only_length}: {comparison.reason}")
    if comparison.verdict is not Verdict.INCOMPARABLE:
        print(f"equal steps: {comparison.equal_steps} of {comparison.common_steps}")
    if comparison.differences:
        first = "" if comparison.first_mismatch_step is None else f"step {comparison.first_mismatch_step}"
        rows = [(difference.what, difference.a, difference.b) for difference in comparison.differences]
        print(f"\n{text_table((first, args.run_a, args.run_b), rows, left=(0, 1, 2))}")
    return EXIT_STATUS[comparison.verdict]


def _read_results(folder: Path) -> RunResults:
    """Read what a run's ledger would give for each step, in the same memory for a run of any length."""
    commits = EventsByStep()

    def other_events() -> Iterator[RawEvent]:
        for event in Follower(folder).stream():
            if event.get("kind") in (Kind.RUN, Kind.WRONG, Kind.WENT_BACK):
                yield event
            elif event.get("kind") == Kind.STEP_COMMITTED and (step := as_integer(event.get("step"))) is not None:
                commits.add(step, event)

    history = build_history(other_events(), read_config(folder))
    expected = micro_batches_per_step(history.config)
    valid = (valid_commits([*_readable(events)], history.wrong, history.went_back) for events in commits.values())
    return RunResults(history.config, (result_of(of_step, expected) for of_step in valid if of_step))


def _readable(commits: Iterable[RawEvent]) -> Iterator[Commit]:
    for event in commits:
        with suppress(ValueError):
            yield read(Commit, event)
