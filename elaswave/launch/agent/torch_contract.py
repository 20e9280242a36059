"""Lists how the launcher expects torchrun's parts to call each other; `TORCHRUN_INTERNALS` has their private names.

`problems()` compares both with the installed torch. If something is missing, the job can still run: torchrun's own
agent stays in place, and every worker gets a supervisor instead (`supervise.py`).
"""

import inspect
import os
from dataclasses import dataclass
from types import CodeType
from typing import Any

import torch

from elaswave.base.foreign_code import resolve, signature_of
from elaswave.base.internals import TORCHRUN_INTERNALS
from elaswave.base.releases import TESTED, install_advice, release_of

FORCE_SUPERVISE = "ELASWAVE_FORCE_SUPERVISE"  # set to 1 to use supervisors although the agent could be replaced

LAUNCHER = "torch.distributed.launcher.api"
_AGENT = "torch.distributed.elastic.agent.server.local_elastic_agent"
_SERVER = "torch.distributed.elastic.agent.server.api"
_PROCESSES = "torch.distributed.elastic.multiprocessing.api"
_HANDLERS = "torch.distributed.elastic.multiprocessing.subprocess_handler"
_TAIL = "torch.distributed.elastic.multiprocessing.tail_log"


@dataclass(frozen=True, slots=True)
class Requirement:
    module: str  # that has it
    path: str  # attribute path inside the module
    parameters: tuple[str, ...] = ()  # that its signature must have; others are allowed
    source: tuple[str, ...] = ()  # names that its code must use, such as attributes that it sets on `self`


REQUIREMENTS = (
    # launch_agent() builds the handler, whose creator installs our agent class, before it looks the class up
    Requirement(LAUNCHER, "LocalElasticAgent"),
    Requirement(LAUNCHER, "launch_agent", source=("get_rendezvous_handler", "LocalElasticAgent")),
    # overridden or called in local_agent.py
    Requirement(_AGENT, "LocalElasticAgent._start_workers", ("worker_group",), ("_pcontext",)),
    Requirement(_AGENT, "LocalElasticAgent._monitor_workers", ("worker_group",), ("pids", "workers", "id")),
    Requirement(_SERVER, "SimpleElasticAgent._invoke_run", ("role",), ("_monitor_workers", "_exit_barrier")),
    Requirement(_SERVER, "SimpleElasticAgent.__init__", ("spec",), ("_remaining_restarts", "_worker_group")),
    Requirement(_SERVER, "SimpleElasticAgent._exit_barrier", source=("_store",)),
    Requirement(_SERVER, "RunResult", ("state", "return_values", "failures")),
    Requirement(_SERVER, "WorkerState.SUCCEEDED"),
    Requirement(_PROCESSES, "PContext.__init__", source=("entrypoint", "args", "envs", "stdouts", "stderrs")),
    Requirement(_PROCESSES, "PContext.close", ("death_sig", "timeout"), ("_close",)),
    Requirement(_PROCESSES, "SubprocessContext._start", source=("subprocess_handlers", "get_subprocess_handler")),
    Requirement(_PROCESSES, "SubprocessContext._close", ("death_sig", "timeout"), ("subprocess_handlers",)),
    Requirement(_PROCESSES, "SubprocessContext.pids", source=("subprocess_handlers",)),
    Requirement(_PROCESSES, "RunProcsResult", ("return_values", "failures", "stdouts", "stderrs")),
    Requirement(_PROCESSES, "ProcessFailure", ("local_rank", "pid", "exitcode", "error_file")),
    Requirement(
        _HANDLERS,
        "get_subprocess_handler",
        ("entrypoint", "args", "env", "stdout", "stderr", "local_rank_id", "numa_options"),
    ),
    Requirement(_HANDLERS, "SubprocessHandler.__init__", source=("local_rank_id", "proc")),
    Requirement(_HANDLERS, "SubprocessHandler.close", ("death_sig",)),
    Requirement(_TAIL, "TailLog", ("name", "log_files", "dst", "log_line_prefixes")),
)


def why_too_old() -> str | None:
    if release_of(torch.__version__) >= release_of(TESTED["torch"]):
        return None
    return f"torch {torch.__version__} is too old for --rdzv-backend=elaswave; {install_advice('torch')}"


def problems(requirements: tuple[Requirement, ...] = REQUIREMENTS) -> list[str]:
    """Return what the installed torch lacks, one line each; empty when the agent can be replaced."""
    if os.environ.get(FORCE_SUPERVISE) == "1":
        return [f"{FORCE_SUPERVISE}=1"]
    if problem := TORCHRUN_INTERNALS.problem():
        return [f"torch {torch.__version__} {problem}"]
    return [line for requirement in requirements if (line := _check(requirement))]


def _check(requirement: Requirement) -> str | None:
    """Return a line that says how the installed torch fails a requirement; None if it meets it."""
    where = f"torch {torch.__version__}: {requirement.module}.{requirement.path}"
    attribute: Any = next(iter(resolve(f"{requirement.module}:{requirement.path}")), None)
    if attribute is None:
        return f"{where} is gone"
    parameters = signature_of(attribute).parameters if requirement.parameters else {}
    if missing := [name for name in requirement.parameters if name not in parameters]:
        return f"{where} no longer takes {', '.join(missing)}"
    names = _names_used(inspect.unwrap(attribute).__code__) if requirement.source else set()
    if missing := [name for name in requirement.source if name not in names]:
        return f"{where} no longer uses {', '.join(missing)}"
    return None


def _names_used(code: CodeType) -> set[str]:
    """Return the global names, attributes and locals that occur in a function's code, comprehensions included."""
    inner_codes = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return {*code.co_names, *code.co_varnames}.union(*map(_names_used, inner_codes))
