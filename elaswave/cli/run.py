"""`elaswave run SCRIPT`: runs the user's training script on this machine, like torchrun."""

import argparse
import importlib.util
import os
import sys
from collections.abc import Sequence
from dataclasses import replace
from importlib.machinery import PathFinder
from pathlib import Path

from elaswave.base.bundled import path_or_bundled
from elaswave.cli import preflight
from elaswave.cli.agents import JobSpec, run_to_end, say, say_finished
from elaswave.cli.arguments import Parser
from elaswave.config import check_file, from_mapping
from elaswave.errors import ConfigError
from elaswave.faults import scenario
from elaswave.launch import launch_settings
from elaswave.launch.unedited import marks
from elaswave.run import run_folder
from elaswave.run.run_folder import EVENTS_FOLDER

DEFAULT_WORKERS = 2  # default number of workers without accelerators: the job can continue when one is lost
ACCELERATOR_FILES = ("nvidia[0-9]*", "dxg", "kfd", "dri/render*", "accel*", "davinci*", "hl[0-9]*")
"""Files of NVIDIA's, WSL's, AMD's, Intel's and other drivers."""
SILENT_CONFIG = from_mapping(
    {"run": {"progress": False}}
)  # a config without progress output, which the script prints itself
UNKNOWN_COUNT = 10**9  # stands for numbers of steps and batches, which only the script knows
CHECKPOINT_OPTIONS = {
    "every_steps": ("N", "steps between checkpoints"),
    "keep": ("N", "number of checkpoints to keep"),
    "folder": ("FOLDER", "where they are"),
    "resume": ("FROM", "checkpoint or run to go on from, or auto"),
}
ELASTICITY_OPTIONS = {
    "recheck": ("SHARE", "of the batches that a second worker checks"),
    "script_state": ("HOW", "share, name or off: what new workers learn of the script's variables"),
}

EPILOG = """\
Arguments after SCRIPT are passed to the script:
  elaswave run --workers 4 train.py --epochs 3

The same with torchrun, also on several machines:
  torchrun --rdzv-backend=elaswave --rdzv-endpoint=HOST:PORT \\
      --nproc-per-node=4 --max-restarts=1000 train.py --epochs 3

Ctrl-C or SIGTERM lets the workers finish their step and stops the job; a second
one kills it. Exit status: 0 finished, 1 failed, 2 wrong use, 128+N stopped by
signal N."""


def run(argv: Sequence[str]) -> int:
    arguments = _parser().parse_args(argv)
    command = _command(arguments)
    workers = default_workers() if arguments.workers is None else arguments.workers
    preflight.check_size(workers, arguments.spares)
    faults = None if arguments.faults is None else str(path_or_bundled(arguments.faults))
    if faults is not None:
        limits = scenario.limits_of(SILENT_CONFIG, arguments.runs, workers, 1, 0)
        limits = replace(limits, steps=UNKNOWN_COUNT, micro_batches=UNKNOWN_COUNT, copies=workers, checked=False)
        scenario.check_limits(faults, preflight.read_scenario(faults, "--faults").fault, limits)
    settings = _checkpoint_variables(arguments) | _elasticity_variables(arguments)
    port = preflight.usable_port(arguments.port)
    folder = run_folder.create(arguments.runs, arguments.name or Path(arguments.script).stem, option="--runs")
    job = JobSpec(
        run_id=folder.name,
        workers=(workers,),
        port=port,
        log_dir=str(folder / "logs"),
        command=command,
        environment=_environment(folder, arguments.spares, faults) | settings,
    )
    say(f"run folder {os.path.relpath(folder)}; starting {workers} workers")
    status = run_to_end(
        SILENT_CONFIG, job, folder, faults, brief=True, has_steps=lambda: not marks.any_keeps_processes(folder)
    )
    if not status:
        if any((folder / EVENTS_FOLDER).glob("rank-*")):
            say_finished(folder)
        elif outcome := marks.describe_end(folder):
            say(outcome)
        else:
            problem = f"has ended without elaswave.join(): if it trains, each of {workers} workers did so on its own"
            raise ConfigError("SCRIPT", arguments.script, f"{problem}; see docs/loop.md")
    return status


def _command(arguments: argparse.Namespace) -> tuple[str, ...]:
    if arguments.module:
        if not _is_module(arguments.script):
            raise ConfigError("-m", arguments.script, "there is no such module; run it where `python -m` finds it")
        return ("-m", arguments.script, *arguments.script_arguments)
    script = Path(arguments.script)
    if script.suffix.lower() == ".toml" and not script.is_dir():
        raise ConfigError(
            "SCRIPT", arguments.script, f"is a config; start it with: elaswave launch {script} --workers 4"
        )
    check_file("SCRIPT", script, may_be_pipe=False)
    return (arguments.script, *arguments.script_arguments)


def _is_module(name: str) -> bool:
    """Whether workers can run a module; doesn't import its packages, unless it can't be found without."""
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
    """One for each accelerator. torch counts them, but takes seconds to import: not where the kernel shows none."""
    if not any(any(devices.glob(name)) for name in ACCELERATOR_FILES):
        return DEFAULT_WORKERS
    import torch

    return torch.accelerator.device_count() or DEFAULT_WORKERS


def _checkpoint_variables(arguments: argparse.Namespace) -> dict[str, str]:
    """The options `--checkpoint.KEY`, for scripts that don't read settings from their own arguments."""
    values = {key: value for key in CHECKPOINT_OPTIONS if (value := getattr(arguments, f"checkpoint.{key}"))}
    from_mapping({"checkpoint": values})  # raises for a wrong one
    return {launch_settings.CHECKPOINT_VARIABLE_PREFIX + key.upper(): value for key, value in values.items()}


def _elasticity_variables(arguments: argparse.Namespace) -> dict[str, str]:
    """The options `--elasticity.KEY`, together with the settings that the environment has."""
    values = {key: value for key in ELASTICITY_OPTIONS if (value := getattr(arguments, f"elasticity.{key}"))}
    return launch_settings.variables_for_workers(launch_settings.elasticity_of(values, os.environ)) if values else {}


def _environment(folder: Path, spares: int | None, faults: str | None) -> dict[str, str]:
    variables = {
        run_folder.RUN_FOLDER_VARIABLE: str(folder),
        launch_settings.GRACE_VARIABLE: "0.05",  # a new job has no existing primary
        "OMP_NUM_THREADS": os.environ.get("OMP_NUM_THREADS", "1"),  # torchrun's default, set here to avoid its warning
    }
    if spares is not None:
        variables[launch_settings.SPARES_VARIABLE] = str(spares)
    if faults is not None:
        variables[scenario.FAULTS] = os.path.abspath(faults)
    return variables


def _parser() -> Parser:
    parser = Parser("run", "Run a training script on this machine; lost workers are replaced.", EPILOG)
    parser.add_integer("--workers", "N", f"number of workers (default: one per accelerator, or {DEFAULT_WORKERS})")
    parser.add_integer("--spares", "S", "number of spares, which replace lost workers (default 1)")
    parser.add_argument("--faults", metavar="FILE", help="scenario of faults to inject, such as configs/faults/x.toml")
    parser.add_argument("--name", help="part of the run folder's name (default: the script's name)")
    parent = Path(os.environ.get(run_folder.PARENT_VARIABLE, "runs"))
    about = "parent of all run folders (default: $ELASWAVE_RUNS, or runs)"
    parser.add_argument("--runs", type=Path, default=parent, metavar="FOLDER", help=about)
    parser.add_integer("--port", "P", "loopback port (default: a free one)", 0)
    for key, (metavar, about) in CHECKPOINT_OPTIONS.items():
        parser.add_argument(f"--checkpoint.{key}", metavar=metavar, help=f"{about}, unless the script sets it")
    for key, (metavar, about) in ELASTICITY_OPTIONS.items():
        parser.add_argument(f"--elasticity.{key}", metavar=metavar, help=about)
    parser.add_argument("-m", dest="module", action="store_true", help="SCRIPT is a module, as for python -m")
    parser.add_argument("script", metavar="SCRIPT", help="Python file, such as one for torchrun")
    parser.add_argument("script_arguments", nargs=argparse.REMAINDER, metavar="...", help="arguments for the script")
    return parser
