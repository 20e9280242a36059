"""`make toolkits`: installs the wheel beside each toolkit, trains by its own command, and kills the main worker."""

# ruff: noqa: T201

import shutil
import sys
import time

from toolkits.arguments import read_arguments
from toolkits.catalog import TOOLKITS
from toolkits.environments import SetupError
from toolkits.jobs import JobFailure


def main() -> int:
    parent, only = read_arguments("make toolkits", __doc__, [toolkit.package for toolkit in TOOLKITS])
    status = 0
    for toolkit in [toolkit for toolkit in TOOLKITS if toolkit.package in only] or TOOLKITS:
        folder = parent / "runs" / toolkit.package
        shutil.rmtree(folder, ignore_errors=True)
        print(f"==> installing into {parent / toolkit.package}", flush=True)
        try:
            environment = toolkit.install(parent)
            began = time.monotonic()
            toolkit.check(environment, folder)
            verdict = f"passed in {time.monotonic() - began:.0f} s"
        except (SetupError, JobFailure) as failure:
            status, verdict = 1, f"FAILED: {failure}"
        print(f"{toolkit.name} {toolkit.release}: {verdict}", flush=True)
    return status


if __name__ == "__main__":
    sys.exit(main())
