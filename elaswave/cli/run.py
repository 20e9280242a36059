"""`elaswave run SCRIPT`: runs the user's training script on this machine, like torchrun."""

import argparse
import importlib.util
import os
import shlex
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing, redirect_stdout
from dataclasses import replace
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

lazy import torch

from elaswave.base import patient_reads
from elaswave.base.bundled import path_or_bundled
from elaswave.base.formatting import counted
from elaswave.cli import preflight
from elaswave.cli.agents import JobSpec, run_to_end, say, say_finished
from elaswave.cli.arguments import Parser
from elaswave.cli.trace import check_replay, run_on_trace
from elaswave.config import Config, check_file
from elaswave.config.given import SETTINGS_VARIABLE, Given
from elaswave.config.loading import check_overrides, setting_names
from elaswave.config.schema import Checkpoint, Run
from elaswave.errors import ConfigError
from elaswave.faults import scenario
from elaswave.faults.coordination import FAULTS
from elaswave.launch import launch_settings
from elaswave.launch.agent.started_script import StartedScript
from elaswave.launch.command import Command, program_words, short_path
from elaswave.launch.launch_settings import variables_for_workers
from elaswave.launch.restarts import resumes
from elaswave.launch.unedited import marks
from elaswave.run import run_folder
from elaswave.run.run_folder import EVENTS_FOLDER

DEFAULT_WORKERS = 2  # default number of workers without accelerators: the job can continue when one is lost
ACCELERATOR_FILES = ("nvidia[0-9]*", "dxg", "kfd", "dri/render*", "accel*", "davinci*", "hl[0-9]*")
"""Patterns for the device files of NVIDIA's, WSL's, AMD's, Intel's and other accelerator drivers."""
UNKNOWN_COUNT = 10**9  # stands for numbers of steps and batches, which only the script knows
OPTION_OF_SETTING = {"run.name": "name", "run.folder": "runs", "elasticity.spares": "spares"}
OPTION_TYPES: dict[str, type] = {"name": str, "runs": Path, "spares": int}

EPILOG = """\
Any setting may stand before SCRIPT, as --section.key value, and wins over the
script's own. Arguments after SCRIPT are passed to the script:
  elaswave run --workers 4 --checkpoint.every_steps 100 train.py --epochs 3

The same with torchrun, also on several machines:
  torchrun --rdzv-backend=elaswave --rdzv-endpoint=HOST:PORT \\
      --nproc-per-node=4 --max-restarts=1000 train.py --epochs 3

Ctrl-C or SIGTERM lets the workers finish their step and stops the job; a second
one kills it. Exit status: 0 finished, 1 failed, 2 wrong use, 128+N stopped by
signal N."""


def run(argv: Sequence[str]) -> int:
    parser = _parser(argv)
    arguments = parser.parse_args(argv)
    with redirect_stdout(sys.stderr):  # the real stdout, which workers inherit, has only the script's output
        return _run_script(parser, arguments)


def _run_script(parser: Parser, arguments: argparse.Namespace) -> int:
    """Check the arguments, create the run folder, run the job to its end, and return the exit status."""
    command = script_command(arguments)
    started_by = _as_typed(parser, arguments, command)
    settings = {SETTINGS_VARIABLE: shlex.join(Given(*pair).word for pair in started_by.settings.items())}
    if arguments.resume_args is not None:
        resumes.split_arguments(arguments.resume_args, "--resume-args")
        settings[launch_settings.RESUME_ARGS] = arguments.resume_args
    elasticity = launch_settings.elasticity_of(_section(started_by, "elasticity"), os.environ)
    config = Config(run=Run(progress=False)).model_copy(update={"elasticity": elasticity})  # workers print progress
    _take_options_from_settings(arguments, started_by.settings)
    workers = default_workers() if arguments.workers is None else arguments.workers
    preflight.check_size(workers, arguments.spares)
    preflight.check_torch(command)
    faults = None if arguments.faults is None else str(path_or_bundled(arguments.faults))
    replay = None if faults is None else scenario.replay_in(Path(faults))
    if replay is not None:
        faults = None
        config = config.model_copy(update={"checkpoint": Checkpoint.model_validate(_section(started_by, "checkpoint"))})
        check_replay(replay, config.checkpoint)
    elif faults is not None:
        # One agent, no emulated hosts. Only the script knows its steps and layout, so those limits are lifted.
        limits = scenario.limits_of(config, arguments.runs, workers, 1, 0)
        limits = replace(limits, steps=UNKNOWN_COUNT, micro_batches=UNKNOWN_COUNT, stages=workers, copies=workers)
        scenario.check_limits(faults, preflight.read_scenario(faults, "--faults").fault, limits)
    port = preflight.usable_port(arguments.port)
    folder = run_folder.create(arguments.runs, arguments.name or Path(arguments.script).stem, option="--runs")
    job = JobSpec(
        run_id=folder.name,
        workers=(workers,) if replay is None else (1,) * workers,
        port=port,
        log_dir=str(folder / "logs"),
        started_by=started_by,
        command=command,
        environment=job_variables(folder, arguments.spares, faults) | settings | variables_for_workers(elasticity),
    )
    with closing(StartedScript(command)) as script:
        if script.joins_job:  # the job of an unedited script begins with a line of its own
            say(f"run folder {short_path(folder)}; starting {counted(workers, 'worker')}")
    if replay is not None:
        return run_on_trace(config, job, folder, replay)[0]
    status = run_to_end(config, job, folder, faults, brief=True, has_steps=lambda: _has_steps(folder))
    if not status:
        try:
            _say_how_it_ended(arguments.script, folder, workers)
        except OSError:  # the run folder can't be read
            say("finished")
    return status


def _has_events_of_ranks(folder: Path) -> bool:
    """Return whether any worker has joined the job in this run folder, as its event file shows."""
    names = os.listdir(folder / EVENTS_FOLDER) if patient_reads.exists(folder / EVENTS_FOLDER) else []
    return any(name.startswith("rank-") for name in names)


def _has_steps(folder: Path) -> bool:
    """Return whether the run is an elastic job, which a signal stops only after the current step.

    That is so if a worker has joined, and no marker file says that the script runs as under plain torchrun. The lack of
    such a file alone says nothing: agents write it a moment later.
    """
    return _has_events_of_ranks(folder) and not marks.any_keeps_processes(folder)


def _say_how_it_ended(script: str, folder: Path, workers: int) -> None:
    """Print how a successful run has ended. Raises ConfigError if its workers have each run on their own."""
    if _has_events_of_ranks(folder) and not (workers > 1 and marks.have_run_alone(folder)):
        say_finished(folder)
    elif outcome := marks.describe_end(folder):
        say(outcome)
    else:
        problem = f"has ended without elaswave.join(): if it trains, each of {workers} workers did so on its own"
        raise ConfigError("SCRIPT", script, f"{problem}; see docs/loop.md")


def script_command(arguments: argparse.Namespace) -> tuple[str, ...]:
    """Return the workers' command: the script or `-m` module, and its arguments. Raises ConfigError if it is wrong."""
    if arguments.module:
        if not _is_module(arguments.script):
            raise ConfigError("-m", arguments.script, "there is no such module; run it where `python -m` finds it")
        return ("-m", arguments.script, *arguments.script_arguments)
    script = Path(arguments.script)
    if script.suffix.lower() == ".toml" and not script.is_dir():
        raise ConfigError("SCRIPT", arguments.script, f"is a config; start it with: {_as_launch(arguments)}")
    check_file("SCRIPT", script, may_be_pipe=False)
    return (arguments.script, *arguments.script_arguments)


def _as_launch(arguments: argparse.Namespace) -> str:
    """Return the command `elaswave launch` for a config that was given as a script, with the user's options."""
    given = vars(arguments) | {"run.name": vars(arguments).get("run.name") or vars(arguments).get("name")}
    names = [name for name in given if name in ("workers", "spares", "faults") or "." in name]
    words = [word for name in names if given[name] is not None for word in (f"--{name}", str(given[name]))]
    words += arguments.script_arguments
    workers = [] if any(word.startswith("--workers") for word in words) else ["--workers", str(DEFAULT_WORKERS)]
    return shlex.join(["elaswave", "launch", arguments.script, *workers, *words])


def _is_module(name: str) -> bool:
    """Return whether workers can run a module. Its packages are imported only if it can't be found otherwise."""
    sys.path.insert(0, os.getcwd())  # as `python -m` does
    try:
        top, *inner = name.split(".")
        spec = importlib.util.find_spec(top)
        path = top
        for part in inner:
            path = f"{path}.{part}"
            spec = spec and PathFinder.find_spec(path, spec.submodule_search_locations or [])
        return bool(spec or importlib.util.find_spec(name))
    except Exception:  # its package may raise anything
        return False
    finally:
        sys.path.pop(0)


def default_workers(devices: Path = Path("/dev")) -> int:
    """Return the default number of workers: one for each accelerator, or `DEFAULT_WORKERS` without any.

    torch counts them, but takes seconds to import, so it isn't asked where the kernel shows none.
    """
    if not any(any(devices.glob(name)) for name in ACCELERATOR_FILES):
        return DEFAULT_WORKERS
    return torch.accelerator.device_count() or DEFAULT_WORKERS


def _as_typed(parser: Parser, arguments: argparse.Namespace, script: Sequence[str]) -> Command:
    """Return the command that the user has typed, with all its settings, also those of the environment.

    Raises ConfigError for a wrong setting.
    """
    options = parser.given_options(arguments, besides=["faults", "module", "resume_args"])
    if arguments.resume_args is not None:  # as one word, since its value begins with a dash
        options.append(f"--resume-args={arguments.resume_args}")
    command = Command.of([*program_words("elaswave", "elaswave"), "run", *options], script, os.environ)
    given = {key: value for key, value in vars(arguments).items() if "." in key and value is not None}
    settings = {**command.settings, **given}
    check_overrides([Given(*pair).word for pair in command.settings.items()])
    return replace(command, settings=settings, faults=arguments.faults or "", is_elaswave=True)


def _section(command: Command, name: str) -> dict[str, str]:
    """Return the command's settings of one section, by their keys within it."""
    pairs = command.settings.items()
    return {key.removeprefix(f"{name}."): value for key, value in pairs if key.startswith(f"{name}.")}


def _take_options_from_settings(arguments: argparse.Namespace, settings: Mapping[str, str]) -> None:
    """Copy settings into the options that are short names for them, such as `run.name` into `--name`.

    Raises ConfigError if both are given, with different values.
    """
    defaults = _parser()
    for key, option in OPTION_OF_SETTING.items():
        if key not in settings:
            continue
        value = OPTION_TYPES[option](settings[key])
        if getattr(arguments, option) not in (defaults.get_default(option), value):
            raise ConfigError(key, settings[key], f"is the same setting as --{option}; give one of them")
        setattr(arguments, option, value)


def job_variables(
    folder: Path, spares: int | None, faults: str | None, *, is_single_host: bool = True
) -> dict[str, str]:
    """Return the environment variables that tell the agents the run folder, the spares and the file of faults."""
    variables = {
        run_folder.RUN_FOLDER_VARIABLE: str(folder),
        **({launch_settings.GRACE_VARIABLE: "0.05"} if is_single_host else {}),  # no other primary to wait for
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1"),  # torchrun's default, set here to avoid its warning
    }
    if spares is not None:
        variables[launch_settings.SPARES_VARIABLE] = str(spares)
    if faults is not None:
        variables[FAULTS] = os.path.abspath(faults)
    return variables


class _Setting(argparse.Action):
    """The argparse action that stores a setting.

    It checks the value at once, as a setting without a value has taken the name of the script for one.
    """

    def __call__(self, _parser: object, namespace: argparse.Namespace, value: Any, _option: str | None = None) -> None:  # type: ignore[override]
        check_overrides([Given(self.dest, value).word])
        setattr(namespace, self.dest, value)


def _parser(argv: Sequence[str] = ()) -> Parser:
    """Build the parser of `elaswave run`, with a hidden option for each setting.

    Each dotted option in `argv` gets one too, so that a misspelled setting is reported as such.
    """
    parser = Parser("run", "Run a training script on this machine; failed workers are replaced.", EPILOG)
    parser.add_integer("--workers", "N", f"number of workers (default: one per accelerator, or {DEFAULT_WORKERS})")
    parser.add_integer("--spares", "S", "number of hot standby processes (default 1)")
    parser.add_argument("--faults", metavar="FILE", help="scenario of faults to inject, such as configs/faults/x.toml")
    about = (
        "for a script whose processes all restart: arguments that make it load its checkpoint, added once it has one"
    )
    parser.add_argument("--resume-args", metavar="ARGS", help=f"{about}; write --resume-args='--resume last.pt'")
    parser.add_argument("--name", help="part of the run folder's name (default: the script's name)")
    parent = Path(os.environ.get(run_folder.PARENT_VARIABLE) or run_folder.RUNS)
    about = "parent of all run folders (default: $ELASWAVE_RUNS, or runs)"
    parser.add_argument("--runs", type=Path, default=parent, metavar="FOLDER", help=about)
    parser.add_integer("--port", "P", "loopback port (default: a free one)", 0)
    typed = [word.partition("=")[0].removeprefix("--") for word in argv if word.startswith("--")]
    for key in dict.fromkeys(key for key in (*setting_names(), *typed) if "." in key):
        parser.add_argument(f"--{key}", dest=key.replace("-", "_"), action=_Setting, help=argparse.SUPPRESS)
    parser.add_argument("-m", dest="module", action="store_true", help="SCRIPT is a module, as for python -m")
    parser.add_argument("script", metavar="SCRIPT", help="Python file, such as one for torchrun")
    parser.add_argument("script_arguments", nargs=argparse.REMAINDER, metavar="...", help="arguments for the script")
    return parser
