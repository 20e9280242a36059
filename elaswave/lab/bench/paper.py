"""The claims of the paper's abstract (https://arxiv.org/abs/2510.00606) beside our figures.

This measures nothing itself. It runs other benches, each in a process of its own, and stores what they print with
`--json`. The page is made of all such files in its folder, so parts may be measured at different times, or by hand.
"""

import argparse
import importlib
import json
import os
import shlex
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

from elaswave.base.clock import SYSTEM
from elaswave.base.files import write_file
from elaswave.errors import BenchError, ConfigError
from elaswave.lab.bench import throughput, train
from elaswave.lab.bench.harness.result import PROGRESS, STOPPED, Result, Spread, Target, at_least
from elaswave.lab.bench.parts import paper_claims, paper_page
from elaswave.lab.bench.parts.paper_claims import StoredResult
from elaswave.launch import bootstrap
from elaswave.run import run_folder

PARTS = {
    "simulated": "throughput --no-emulation",
    "communicator": "communicator --parts recovery --ranks 32 --repetitions 3",
    "migration": "migration --widths 384 --repetitions 1",
    "deviation": "consistency --pretrained 10",
    "snapshots": "snapshot --sizes 1 10 50 --repetitions 4 --steps 2",
    "throughput": "throughput --jobs 2x6 4x1",
    "recovery-1": "mttr --sizes 1 --repetitions 1",
    "recovery-10": "mttr --sizes 10 --repetitions 1",
    "recovery-100": "mttr --sizes 100 --repetitions 1",
}
DEFAULT_PARTS = ("simulated", "communicator")  # the others take minutes, or download a model
ALL = "all"
PAGE = "paper.html"
TABLE = "paper.md"
STOP_TIMEOUT_S = 60.0
TIMEOUT_FACTOR = 20  # times a part's expected duration


def add_arguments(parser: argparse.ArgumentParser) -> None:
    about = "for results and the page; results that are there already are used (default: runs/<utc>-paper)"
    parser.add_argument("--folder", type=Path, metavar="FOLDER", help=about)
    about = (
        f"what to measure, even again: some of {', '.join(PARTS)}, or none; {ALL}: all that the folder lacks "
        "(default: those of the first two that it lacks)"
    )
    parser.add_argument("--parts", nargs="*", choices=[*PARTS, ALL], metavar="PART", help=about)


def duration_s(arguments: argparse.Namespace) -> float:
    return sum(map(_part_duration_s, _parts(arguments)))


def _part_duration_s(part: str) -> float:
    """Return the seconds that a part's bench expects to take with the part's options."""
    name, *args = shlex.split(PARTS[part])
    bench = importlib.import_module(f"{__package__}.{name}")
    parser = argparse.ArgumentParser()
    bench.add_arguments(parser)
    arguments = parser.parse_args(args)
    if hasattr(bench, "prepare_arguments"):
        bench.prepare_arguments(arguments)
    return bench.duration_s(arguments)


def _parts(arguments: argparse.Namespace) -> list[str]:
    """Return the parts to measure: those named, and those of a set for which the folder has no complete result."""
    named = arguments.parts or []
    wanted = PARTS if ALL in named else DEFAULT_PARTS if arguments.parts is None else ()
    lacking = [part for part in wanted if not (arguments.folder and _is_complete(arguments.folder / f"{part}.json"))]
    return [part for part in PARTS if part in named or part in lacking]


def _is_complete(path: Path) -> bool:
    return path.exists() and not any(note.startswith(STOPPED) for note in _read(path).notes)


def run(arguments: argparse.Namespace) -> Result:
    """Run each part's bench, then write the table and the page of claims from all results in the folder."""
    parts = _parts(arguments)
    folder = arguments.folder or Path(f"runs/{run_folder.utc_stamp(SYSTEM.wall())}-paper")
    folder.mkdir(parents=True, exist_ok=True)
    failures: list[str] = []

    def write() -> Result:
        return _write(folder, failures, prints_table=not arguments.json)

    PROGRESS.partial_result = write
    for part in parts:
        PROGRESS.report(f"{part}: elaswave bench {PARTS[part]}")
        try:
            measure(part, folder)
        except BenchError as error:  # such as for a package that is missing; the other parts don't need it
            failures.append(str(error))
    return write()


def measure(part: str, folder: Path) -> None:
    """Run a part's bench and store its result in the folder; if this process is stopped, the result so far."""
    command = [sys.executable, "-m", train.__name__, "tied", "elaswave.cli.main", "bench", *shlex.split(PARTS[part])]
    variables = {**os.environ, **bootstrap.worker_variables(os.environ), bootstrap.PARENT_PID: str(os.getpid())}
    options = {"cwd": folder, "env": variables, "stdout": subprocess.PIPE, "start_new_session": True}
    with subprocess.Popen([*command, "--json"], text=True, **options) as process:
        try:
            process.communicate(timeout=STOP_TIMEOUT_S + TIMEOUT_FACTOR * _part_duration_s(part))
        except subprocess.TimeoutExpired as error:
            raise BenchError(f"{part}: not done in {error.timeout:.0f} s") from None
        finally:
            process.terminate()
            try:
                output, _ = process.communicate(timeout=STOP_TIMEOUT_S)
            finally:
                process.kill()
            if (line := output.strip().rpartition("\n")[2]).startswith("{"):
                write_file(folder / f"{part}.json", line + "\n")
    if process.returncode:
        raise BenchError(f"{part}: `elaswave bench {PARTS[part]}` ended with status {process.returncode}")


def _read(path: Path) -> StoredResult:
    """Load a result that a bench has printed with `--json`. Raises ConfigError if the file has none."""
    try:
        values = json.loads(path.read_text().strip().rpartition("\n")[2])
        return StoredResult(
            bench=values["bench"],
            command=values["command"],
            config=values["config"],
            contenders={
                name: {metric: Spread(**fields) for metric, fields in metrics.items()}
                for name, metrics in values["contenders"].items()
            },
            ratios={name: Spread(**fields) for name, fields in values["ratio_spreads"].items()},
            targets=[Target(**target) for target in values["targets"]],
            notes=values["notes"],
            machine=values["machine"],
            words=throughput.labels_of(values["config"]) if values["bench"] == "throughput" else {},
        )
    except (OSError, ValueError, LookupError, TypeError, AttributeError) as error:
        why = f"{path.name} is not what `elaswave bench NAME --json` prints ({error!r}); remove it"
        raise ConfigError("--folder", str(path.parent), why) from None


def _write(folder: Path, failures: list[str], *, prints_table: bool) -> Result:
    """Write the table and the page of claims from the results in `folder`, and return all their targets.

    `failures` has the messages of parts that failed, which become notes.
    """
    results = [_read(path) for path in sorted(folder.glob("*.json"), key=lambda path: path.stat().st_mtime)]
    claims = paper_claims.claims(results)
    table = paper_claims.as_markdown(claims)
    write_file(folder / TABLE, table)
    write_file(folder / PAGE, paper_page.page(claims, results))
    if prints_table:
        sys.stdout.write(f"{table}\n")
    command = shlex.join(["elaswave", "bench", "paper", "--folder", str(folder), "--parts", ALL])
    how_to_complete = "" if all(claim.command for claim in claims) else f"; the other claims: {command}"
    return Result(
        bench="paper",
        config={"commands": [result.command for result in results]},
        targets=[
            at_least("claims that were measured", sum(bool(claim.command) for claim in claims), len(claims)),
            *(replace(target, name=result.title(target.name)) for result in results for target in result.targets),
        ],
        notes=[*failures, f"the page with plots: {folder / PAGE}; the table: {folder / TABLE}{how_to_complete}"],
    )
