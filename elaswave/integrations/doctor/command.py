"""Finds the script that the workers of a toolkit's command run, for `elaswave doctor COMMAND`.

A command is any executable file whose name doesn't end in `.py`, also a shell script.

- If it calls torchrun, the script of its first call is tried, with the arguments, variables, working folder and files
  that the command has prepared. Other options of torchrun, and what the command does afterwards, are left out.
- If it begins to train itself, or is a Python file that ends before that, the command itself runs in each worker.
- If it starts a single Python script that trains, that script is tried.
- If it uses another launcher or another Python environment, `doctor` says why it tries nothing, and ends with status 2.
"""

import ast
import contextlib
import json
import os
import shutil
import subprocess
import sys
from collections.abc import Generator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from unittest.mock import patch

from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.cli.watched_job import POLL_S, describe_failure
from elaswave.errors import ConfigError
from elaswave.integrations.doctor.comparison import Row
from elaswave.integrations.doctor.runs import Trial
from elaswave.integrations.trial import site_hook
from elaswave.integrations.trial.toolkit_start import Start
from elaswave.launch import bootstrap
from elaswave.launch.command import short_path

REMEDY = "give the Python script that its workers run"


@contextlib.contextmanager
def trial_of_command(trial: Trial, workers: int | None) -> Generator[tuple[Trial, Row]]:
    """Yield the trial of the command's script, with the folder, variables and files that the command gives it.

    The command is a toolkit's CLI or a shell script. It is run until it calls torchrun, to find the training script
    that `elaswave doctor` should test.

    `workers` is the user's choice, which wins over the command's. Raises ConfigError if there is no such script.
    """
    name = os.path.basename(trial.words[0])
    log.info(f"{name}, until it calls torchrun or begins to train")
    folder = trial.folder / "command"
    with trial.sandbox(folder) as sandbox:
        environment = trial.environment() | sandbox | _variables_for_site(trial, folder)
        start = _run_until_start(trial, folder, environment)
        if start is not None and not is_worker_itself(start, trial.words):
            if problem := why_unusable(start):
                raise ConfigError("SCRIPT", name, problem)
            script_trial = replace(trial, words=start.words, workers=workers or start.workers or trial.workers)
            with (
                contextlib.chdir(start.folder),
                patch.dict(os.environ, _as_changed(environment, start.environment, str(folder)), clear=True),
            ):
                yield replace(script_trial, earlier_sandboxes=[sandbox]), _row_of(name, start)
            return
    yield trial, Row("command", "", "", f"{name} has not called torchrun, so each worker runs it")


def is_worker_itself(start: Start, command: Sequence[str]) -> bool:
    """Tell whether the process that trains runs the command's own file, as do those that Lightning starts."""
    return start.workers is None and [*start.words[:1]] == [command[0]]


def why_unusable(start: Start) -> str:
    """Return why the script that a command has started can't be tried, or an empty text if it can."""
    if start.other_python:
        return f"runs {start.other_python}; install elaswave in that environment, and use its `elaswave doctor`"
    if not start.words:
        return f"has workers that are no Python script or module; {REMEDY}"
    if start.workers is None and "LOCAL_RANK" in start.environment:
        return f"starts its workers without torchrun; {REMEDY}"
    return ""


def _row_of(name: str, start: Start) -> Row:
    """Return the row of the doctor's table that says which script the command `name` starts, and how."""
    script = f"-m {start.words[1]}" if start.words[0] == "-m" else short_path(start.words[0])
    if start.workers is None:
        return Row("command", "", "", f"{name} starts {script} without torchrun; each worker runs that")
    remark = f"{name} calls torchrun with {script}"
    if start.other_backend:
        remark += f"; it asks for the backend {start.other_backend}, so PET_RDZV_BACKEND=elaswave is not enough"
    return Row("command", "", "", remark)


def _variables_for_site(trial: Trial, folder: Path) -> dict[str, str]:
    """Install the hook that stops a toolkit's command at its call of torchrun, and return the variables that load it.

    The hook is `site_hook`, copied into `folder` as sitecustomize.
    """
    shutil.copy(site_hook.__file__, folder / "sitecustomize.py")
    prefix = os.path.realpath(sys.prefix)
    plan = {"folder": str(folder), "prefix": prefix, "doctor": os.getpid(), "timeout_s": trial.timeout_s}
    return {
        site_hook.PLAN_VARIABLE: json.dumps(plan),
        "PYTHONPATH": os.pathsep.join(filter(None, (str(folder), os.environ.get("PYTHONPATH")))),
        "PATH": os.pathsep.join([os.path.dirname(sys.executable), *os.get_exec_path()]),
        "PET_RDZV_BACKEND": "elaswave",
    }


def _run_until_start(trial: Trial, folder: Path, environment: Mapping[str, str]) -> Start | None:
    """Run the command until it calls torchrun or begins to train, then end it, and return what it was starting.

    The result is None for a Python script that ends before: it may need torchrun's variables. Any other command that
    doesn't come that far raises ConfigError.
    """
    program = trial.words[0]
    start_file = folder / site_hook.START_FILE
    log_file = folder / "output.log"
    deadline = Deadline(trial.timeout_s)
    with log_file.open("w") as output:
        try:
            command = subprocess.Popen(
                trial.words,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
                preexec_fn=partial(bootstrap.die_with_parent, os.getpid()),
            )
        except OSError as error:
            if _is_python(program):
                return None
            raise ConfigError("SCRIPT", program, f"can't be started: {error.strerror}") from None
    try:
        while (status := command.poll()) is None and not (start_file.exists() or deadline.passed()):
            with contextlib.suppress(subprocess.TimeoutExpired):
                command.wait(POLL_S)
    finally:
        trial.end_processes(command)
        text = start_file.read_text() if start_file.exists() else ""
        for path in (start_file, *folder.glob("*.partial")):
            path.unlink(missing_ok=True)  # the variables in it may be secret
    if text:
        return Start(**json.loads(text))
    if status is not None and _is_python(program):
        return None
    when = f"within --timeout {trial.timeout_s:g}" if status is None else f"before it ended with status {status}"
    problem = describe_failure(f"has neither called torchrun nor trained {when}", log_file.read_text(errors="replace"))
    raise ConfigError("SCRIPT", program, f"{problem}; see {short_path(log_file)}")


def _is_python(program: str) -> bool:
    """Return whether a program is a Python script: its file parses as Python, and has an import."""
    with contextlib.suppress(OSError, SyntaxError, ValueError):
        nodes = ast.walk(ast.parse(Path(program).read_bytes()))
        return any(isinstance(node, ast.Import | ast.ImportFrom) for node in nodes)  # a shell's words may parse, too
    return False


def _as_changed(given: Mapping[str, str], passed_on: Mapping[str, str], site: str) -> dict[str, str]:
    """Return this process's variables, with the changes that a toolkit's command has made to its environment.

    The command got the variables `given`, and gave `passed_on` to its script. `site`, the folder of the doctor's hook,
    is left out of PYTHONPATH.
    """
    changed = {name: value for name, value in passed_on.items() if given.get(name) != value}
    if "PYTHONPATH" in changed:
        changed["PYTHONPATH"] = os.pathsep.join(
            entry for entry in passed_on["PYTHONPATH"].split(os.pathsep) if entry != site
        )
    return {name: value for name, value in os.environ.items() if name in passed_on} | changed
