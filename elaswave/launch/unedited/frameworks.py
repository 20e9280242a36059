"""Makes scripts elastic that don't import elaswave: frameworks get the classes of `elaswave.integrations` as their own.

A worker calls `install` before it runs such a script. As soon as a framework has been imported, its entry class is
replaced wherever it is known by name, and as the base of other libraries' classes, which keep their overrides. A script
is left as it is if it creates a process group itself, uses none of these classes, or asks them for what is not elastic.

Importing this module must stay cheap, and must not import torch: a script may set variables before it does so.
"""

import contextlib
import importlib
import os
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from elaswave.errors import ConfigError, LaunchError
from elaswave.launch.arrival import is_spare
from elaswave.launch.exit_report import is_worker, this_worker
from elaswave.launch.import_hooks import AfterImport
from elaswave.launch.launch_settings import ELASTIC, OWN_PROCESSES, RANKS_PENDING
from elaswave.launch.launcher import started_script
from elaswave.launch.unedited import progress
from elaswave.run.run_folder import VARIABLE

INTEGRATIONS = "elaswave.integrations"
LAUNCHED = f"{INTEGRATIONS}.launched"  # imports accelerate, and every door imports it
DOORS = {
    "accelerate": f"{INTEGRATIONS}.accelerate",
    "transformers.training_args": f"{INTEGRATIONS}.training_arguments",
    "transformers.trainer": f"{INTEGRATIONS}.transformers",
    "transformers.trainer_seq2seq": f"{INTEGRATIONS}.transformers",
    "lightning": f"{INTEGRATIONS}.lightning",
}
"""By a framework's module: the module with the classes that replace its own. Doors are opened in this order."""

_names_accelerate = True  # the user's own code imports it, and not only another package


def install(words: Sequence[str]) -> None:
    """Make this worker's `SCRIPT` or `-m MODULE` elastic, unless it or a module of the user's imports elaswave."""
    if not is_worker() or (imports := started_script.read(words, sys.path)).elastic:
        return
    may_become_elastic = _mark() and not imports.has_group
    global _names_accelerate
    _names_accelerate = imports.accelerate
    AfterImport([TORCH], _watch_groups).begin()
    progress.watch()
    if may_become_elastic:
        follow()
    else:
        _await_ranks()


def follow(*modules: str) -> None:
    """Replace what is to be replaced in some modules, by default the frameworks', as soon as they are imported."""
    modules = modules or tuple(DOORS)
    # A door imports its framework. If the script imports a door itself, that import has to end first, too.
    ours = [LAUNCHED, *(DOORS[name] for name in modules)]
    AfterImport([*modules, *ours], _open_door).begin()


def _open_door(name: str) -> None:
    """Give the module of a framework the elastic classes."""
    if name not in DOORS:
        return
    launched: Any = importlib.import_module(LAUNCHED)
    launched.unedited = os.path.basename(sys.argv[0])
    if name == "accelerate" and not _names_accelerate:
        launched.idle = True
    door = importlib.import_module(DOORS[name])
    for elastic in [getattr(door, exported) for exported in door.__all__]:
        plain = next((base for base in elastic.__mro__[1:] if base.__name__ == elastic.__name__), None)
        if plain is not None:
            replace(plain, elastic)
    if name == "transformers.trainer":  # the Trainer has joined the job itself, and needs accelerate's own
        trainer: Any = sys.modules[name]
        kinds = trainer.Accelerator.__mro__
        trainer.Accelerator = next(kind for kind in kinds if kind.__module__.startswith("accelerate."))


def replace(plain: type, elastic: type) -> None:
    """Use another class in place of `plain`: in modules that know it by name, and below classes derived from it."""
    for name, module in list(sys.modules.items()):
        for attribute, value in list(getattr(module, "__dict__", {}).items()):
            if value is plain and not name.startswith(f"{INTEGRATIONS}."):
                setattr(module, attribute, elastic)
    exempt_packages = f"{INTEGRATIONS}.", f"{plain.__module__.partition('.')[0]}."
    for child in plain.__subclasses__():
        if not child.__module__.startswith(exempt_packages):
            child.__bases__ = tuple(elastic if base is plain else base for base in child.__bases__)


# Any other script keeps its own processes. A worker marks itself by a file in the run folder, which the agent looks for
# when a process is lost. It gets another name as soon as the script uses an elastic class: see `launched.hide`.

TORCH = "torch.distributed.distributed_c10d"  # the module that creates process groups
FOLDER = "processes"
AGENT_LOOKS_S = 60.0  # an agent has seen a mark by then
GROUP = "has created a process group"


def mark_of(worker_id: str) -> Path:
    return Path(os.environ[VARIABLE], FOLDER, worker_id)


def _mark() -> bool:
    """Mark this worker; returns whether its script may become elastic: an elastic class may have refused it before."""
    again = os.environ.pop(OWN_PROCESSES, "")
    with contextlib.suppress(KeyError, OSError):  # it has no agent that would look, or its disk is full
        mark = mark_of(os.environ["ELASWAVE_WORKER_ID"])
        mark.parent.mkdir(exist_ok=True)
        mark.touch()
        os.environ[OWN_PROCESSES] = str(mark)
    return not again


def _watch_groups(name: str) -> None:
    """Notice when this worker creates torch's default process group, or misses it; `name` is `TORCH`."""
    module: Any = sys.modules[name]
    find_others = module.rendezvous
    default_group = module._get_default_group

    def rendezvous(*arguments: Any, **options: Any) -> Any:
        if is_worker() and this_worker.epoch < 0:
            _refuse_group_if_elastic()
            _creates_group()
        return find_others(*arguments, **options)

    def get_default_group() -> Any:
        if not module.is_initialized() and is_worker():
            _refuse_group_if_elastic()
        return default_group()

    module.rendezvous = rendezvous
    module._get_default_group = get_default_group


def _refuse_group_if_elastic() -> None:
    """A framework that has become elastic creates no process group, and has hidden what one is created from."""
    launched: Any = sys.modules.get(LAUNCHED)
    if launched is not None and launched.is_hidden():
        raise ConfigError("torch.distributed", "the default process group", launched.OWN_GROUP)


def _await_ranks() -> None:
    """If the nodes have yet to agree on ranks, ask the agent for that: it ends this process, and starts another."""
    if os.environ.get(RANKS_PENDING) != "1":
        return
    with contextlib.suppress(KeyError, OSError):
        Path(os.environ[OWN_PROCESSES]).write_text(GROUP)
        time.sleep(AGENT_LOOKS_S)
    raise LaunchError(f"this process could not tell its agent that it needs a rank; is {os.environ[VARIABLE]} full?")


def _creates_group() -> None:
    if is_spare():  # it has the rank of another process, and such a script has no use for it
        os._exit(0)
    _await_ranks()
    script = os.path.basename(sys.argv[0])
    size = os.environ.get("WORLD_SIZE", "1")
    if RANKS_PENDING not in os.environ and os.environ.get("GROUP_WORLD_SIZE", "1") != "1":
        why = "that needs elaswave's own agent; install a torch that `elaswave doctor` accepts"
        raise ConfigError("torchrun", script, f"creates a torch process group over several nodes: {why}")
    with contextlib.suppress(KeyError, OSError):
        Path(os.environ[OWN_PROCESSES]).write_text(GROUP)
    if os.environ.get("RANK") == os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0":
        what = "if one is lost, all start again from its last checkpoint; to train on instead, see docs/from_ddp.md"
        sys.stderr.write(f"elaswave: {script} keeps its {size} processes: {what}\n")


def keeps_processes(run_folder: Path) -> bool:
    return any(mark.suffix != ELASTIC for mark in (run_folder / FOLDER).glob("*"))


def told(run_folder: Path) -> str:
    """What the user should know at the end of a run in which no worker has joined a job; empty if that is an error."""
    marks = list((run_folder / FOLDER).glob("*"))
    if any(mark.read_text() for mark in marks):
        return "finished"
    return "finished; each process has run the whole script on its own, see docs/unedited.md" if marks else ""
