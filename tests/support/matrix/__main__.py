"""`make matrix`: installs the wheel on old and new releases, runs a job with a kill for each engine and framework.

It needs micromamba, mamba or conda, 20 GB, and half an hour on two cores. `ONLY="newest sharded"` selects environments
and jobs, and `MATRIX=` replaces the folder `build/matrix`. Delete an environment to get newer releases. Python is
conda-forge's except in `oldest`, and so is torch in `py312` and `py313`.

A job has passed if every step has the digest of an undisturbed run, and `elaswave check` holds. In `loop`, `sharded`,
`transformers`, `accelerate` and `lightning`, a replacement must have trained, too. A job is refused if it ends at its
start, with an error that names the torch to install.
"""

# ruff: noqa: T201

import shutil
import sys
from pathlib import Path

from support.matrix.arguments import read_arguments
from support.matrix.environments import ENVIRONMENTS, Environment, SetupError, install, releases
from support.matrix.jobs import JOBS, JobFailure

FAILED = "FAILED"


def run_job(name: str, environment: Environment, parent: Path) -> str:
    """The cell of the table. The job's files stay in `runs`, beside the environments."""
    folder = parent / "runs" / environment.name / name
    shutil.rmtree(folder, ignore_errors=True)
    is_refused = name in environment.refuses
    try:
        (JOBS[name].expect_refusal if is_refused else JOBS[name])(parent / environment.name, folder)
    except JobFailure as failure:
        print(f"{environment.name}, {name}: {FAILED}: {failure}", flush=True)
        return FAILED
    cell = "refused" if is_refused else "passed"
    print(f"{environment.name}, {name}: {cell}", flush=True)
    return cell


def table(columns: dict[str, dict[str, str]]) -> str:
    """As the manual has it."""
    names = next(iter(columns.values()))
    rows = [["", *columns], *([name, *(column[name] for column in columns.values())] for name in names)]
    lines = [f"| {' | '.join(row)} |" for row in rows]
    return "\n".join([lines[0], "|---" * len(rows[0]) + "|", *lines[1:]])


def main() -> int:
    known = [*(environment.name for environment in ENVIRONMENTS), *JOBS]
    parent, only = read_arguments("make matrix", __doc__, known)
    jobs = [name for name in JOBS if name in only] or [*JOBS]
    columns = {}
    for environment in [environment for environment in ENVIRONMENTS if environment.name in only] or ENVIRONMENTS:
        print(f"==> installing into {parent / environment.name}", flush=True)
        try:
            installed = releases(install(environment, parent))
        except SetupError as error:
            print(f"error: environment {environment.name}: {error}", file=sys.stderr)
            return 1
        cells = {f"job: {name}": run_job(name, environment, parent) for name in jobs}
        columns[environment.name] = installed | cells
    print(f"\n{table(columns)}")
    return int(any(FAILED in column.values() for column in columns.values()))


if __name__ == "__main__":
    sys.exit(main())
