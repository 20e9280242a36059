"""Stops a toolkit's command where it calls torchrun or begins to train, and tells `elaswave doctor` what it ran.

Each Python process of the command imports a copy of this file as `sitecustomize`. It may belong to an environment
without elaswave, so only the standard library is imported at the top.
"""

import functools
import importlib
import importlib.util
import json
import os
import signal
import sys
import time

PLAN_VARIABLE = "ELASWAVE_TRIAL_COMMAND"
START_FILE = "start.json"
POLL_S = 0.1


def report(plan: dict, **start: object) -> None:
    """Tell `elaswave doctor` how the command starts its training, by the fields of a `Start`; never return.

    If this process ended, its command would go on to what follows. So it waits while the doctor lives, up to the
    timeout of the doctor's `plan`, and then kills its process group.
    """
    partial = os.path.join(plan["folder"], f"{os.getpid()}.partial")
    with open(os.open(partial, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
        json.dump(start, file)
    os.rename(partial, os.path.join(plan["folder"], START_FILE))
    for _ in range(round(plan["timeout_s"] / POLL_S)):
        if os.path.exists(f"/proc/{plan['doctor']}"):
            time.sleep(POLL_S)
    os.killpg(0, signal.SIGKILL)


def _install(plan: dict) -> None:
    """Make this process stop and report to `elaswave doctor` when it starts a training.

    A Python of another environment than the doctor's does so as soon as it imports torch.
    """

    def refuse_torch(event: str, arguments: tuple) -> None:
        if event == "import" and arguments[0].partition(".")[0] == "torch":
            report(plan, other_python=sys.executable)

    if os.path.realpath(sys.prefix) == plan["prefix"]:
        importlib.import_module("elaswave.integrations.trial.toolkit_start").install(functools.partial(report, plan))
    else:
        sys.addaudithook(refuse_torch)


def _import_hidden_file() -> None:
    """Run the `sitecustomize` that Python would have found without this one."""
    sys.path.remove(os.path.dirname(__file__))
    this = sys.modules.pop(__name__)
    sys.modules[__name__] = importlib.import_module(__name__) if importlib.util.find_spec(__name__) else this


if __name__ == "sitecustomize":
    try:
        _import_hidden_file()
    finally:
        _install(json.loads(os.environ[PLAN_VARIABLE]))
