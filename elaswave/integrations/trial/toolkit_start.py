"""Notices how a process of a toolkit's command starts its training; `site_hook` installs this.

Importing this module must not import torch.
"""

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import Any

lazy from torch.optim.optimizer import register_optimizer_step_pre_hook

from elaswave.base.patches import Patch
from elaswave.launch import write_sandbox
from elaswave.launch.worker.import_hooks import AfterImport

TRIAL_START = Patch(
    name="trial-start",
    replaces=("torch.distributed.launcher.api:launch_agent", "torch.autograd:backward"),
    reads=("sys:meta_path", "sys:addaudithook"),
    reason=(
        "A toolkit's command runs once with a `sitecustomize` of ours, until it calls torchrun or begins to train. "
        "That shows which script its workers run."
    ),
    tested="torch",
    switch="Only with `elaswave doctor SCRIPT`.",
)

LAUNCHER = "torch.distributed.launcher.api"


@dataclass(frozen=True, slots=True, kw_only=True)
class Start:
    """What a command has given to torchrun, or else how its process that trains was started."""

    words: Sequence[str] = ()  # that follow `python`; none for what is no script or module
    environment: Mapping[str, str] = field(default_factory=dict)
    folder: str = ""
    workers: int | None = None  # None without torchrun
    other_backend: str = ""  # that it asks for, whatever PET_RDZV_BACKEND says
    other_python: str = ""  # of another environment, which has imported torch


def install(report: Callable[..., None]) -> None:
    """Make this process report its `Start` and stop, when it calls torchrun or begins to train."""
    own_start = Start(words=_own_words(), environment=dict(os.environ), folder=os.getcwd())

    def train(*_: object, **__: object) -> None:
        report(**asdict(own_start))

    def launch_agent(config: Any, entrypoint: Any, arguments: Sequence[Any], *_: object, **__: object) -> None:
        """Report what the command has given to torchrun, in place of starting its workers."""
        is_standalone = config.rdzv_endpoint == "localhost:0"  # see `launch/agent/standalone.py`
        start = Start(
            words=arguments[1:] if entrypoint == sys.executable and [*arguments[:1]] == ["-u"] else (),
            environment=dict(os.environ),
            folder=os.getcwd(),
            workers=config.nproc_per_node,
            other_backend="" if is_standalone or config.rdzv_backend == "elaswave" else config.rdzv_backend,
        )
        report(**asdict(start))

    def patch(name: str) -> None:
        """Replace torchrun's launch, or hook torch's backward pass and optimizers, once `name` is imported."""
        module: Any = sys.modules[name]
        if name == LAUNCHER:
            TRIAL_START.check()
            module.launch_agent = launch_agent
        else:
            module.autograd.backward = train
            register_optimizer_step_pre_hook(train)

    write_sandbox.watch_safetensors()
    AfterImport(["torch", LAUNCHER], patch).begin()


def _own_words() -> list[str]:
    """Return the words that follow `python` in this process's command; none if it runs no script or module.

    While Python starts, `sys.argv` has `-m` in place of a module's name.
    """
    if sys.argv[0] == "-m":
        return ["-m", sys.orig_argv[-len(sys.argv)].removeprefix("-m"), *sys.argv[1:]]
    return [] if sys.argv[0] in ("", "-", "-c") else [*sys.argv]
