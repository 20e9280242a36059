"""`elaswave verify`: compares two runs step by step, bit by bit; 0 equal, 1 different, 2 not comparable."""

import json
from collections.abc import Sequence
from dataclasses import asdict

from elaswave.base.formatting import text_table
from elaswave.cli.arguments import RUNS_HELP, Parser
from elaswave.reports.comparison import Verdict, compare
from elaswave.reports.runs import read_history
from elaswave.run.run_folder import find_run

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
    comparison = compare(*(read_history(folder) for folder in folders))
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
