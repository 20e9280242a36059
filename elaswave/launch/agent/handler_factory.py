"""Checks torchrun's options, and creates the handler behind `--rdzv-backend=elaswave`.

torchrun comes here through `elaswave_torchrun.py`, its entry point in the group `torchrun.handlers`.
"""

import gc
import logging
import os
import sys
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING

from torch.distributed.elastic.rendezvous.api import RendezvousParameters

from elaswave.base.limits import raise_open_files_limit
from elaswave.base.linux import require_linux
from elaswave.base.log import agent_log
from elaswave.base.processes import end_as_first_process
from elaswave.base.topology import LOOPBACK_ONLY
from elaswave.errors import ElasWaveError, LaunchError
from elaswave.launch import bootstrap
from elaswave.launch.agent import torchrun_flags
from elaswave.launch.agent.rendezvous import ElasticRendezvous
from elaswave.launch.agent.torchrun_flags import TorchrunFlags
lazy from elaswave.config.given import launcher_overrides
lazy from elaswave.config.loading import check_overrides
lazy from elaswave.control.protocol.secret import variables_on_one_machine
lazy from elaswave.control.service.tcp import is_this_host
lazy from elaswave.launch.agent import agent_factory, torch_contract
lazy from elaswave.launch.command import COMMAND_VARIABLE, Command, program_words
lazy from elaswave.launch.launch_settings import RANKS_PENDING, are_loopback, elasticity_of
lazy from elaswave.run.telling import is_followed

if TYPE_CHECKING:
    from elaswave.config import Elasticity


def create_handler(params: RendezvousParameters) -> ElasticRendezvous:
    """Return the rendezvous handler for `torchrun --rdzv-backend=elaswave`, and replace torchrun's agent by ours.

    All settings are checked first, before any process is started. If the installed torch doesn't let its agent be
    replaced, each worker gets a supervisor instead.
    """
    _show_our_errors_plainly()
    require_linux()
    end_as_first_process()
    raise_open_files_limit()  # before any process starts: a script's own store has a connection to every rank
    if is_followed():
        agent_log.setLevel(logging.ERROR)
    if (message := torch_contract.why_too_old()) is not None:
        raise LaunchError(message)
    flags = torchrun_flags.of_running_torchrun()
    settings = _settings_of(params, flags)
    check_overrides(launcher_overrides(os.environ))
    if COMMAND_VARIABLE not in os.environ:
        torchrun = program_words("torchrun", "torch.distributed.run")
        is_torchrun = Path(sys.argv[0]).name in ("torchrun", "run.py")
        program = torchrun if is_torchrun else sys.argv[:1]
        os.environ.update(Command.of(program, sys.argv[1:], os.environ).as_variable())
    handler = ElasticRendezvous(params, settings, flags)
    if handler.meeting.is_at_master:
        _explain_master(*handler.seeds[0], flags.node_rank)
    if params.max_nodes == 1 or are_loopback(handler.seeds):
        os.environ.update(variables_on_one_machine())
    if params.min_nodes > 1 and are_loopback(handler.seeds):
        remedy = "unless all run on this one, name a host that all can reach"
        agent_log.warning("the job needs %d nodes, and %s: %s", params.min_nodes, LOOPBACK_ONLY, remedy)
    problems = torch_contract.problems()
    if not problems:
        os.environ.pop(bootstrap.SUPERVISE, None)
        if params.max_nodes > 1 and not handler.has_parent_launcher:  # `elaswave run` has one node, whatever it allows
            os.environ[RANKS_PENDING] = "1"
        agent_factory.install()
        gc.freeze()  # imported modules are never garbage: skipping them lets the agent exit faster
        return handler
    handler.is_supervised = True
    os.environ[bootstrap.SUPERVISE] = "1"
    agent_log.warning(
        "torchrun's agent cannot be replaced; each worker gets a supervisor instead "
        "(start your own scripts with -m elaswave.launch.supervise): %s",
        "; ".join(problems),
    )
    return handler


def _explain_master(host: str, port: int, node_rank: int) -> None:
    """Tell the user that `--master-addr` and `--node-rank` apply, as torchrun has just said that it ignores them.

    Also warn a first node whose host lacks that address: torchrun's own first node would listen on all interfaces.
    """
    agent_log.info("--master-addr and --node-rank do apply: the nodes meet at %s, port %d", host, port)
    if node_rank == 0 and not is_this_host(host):
        agent_log.warning(
            "this node has --node-rank=0, and %s is no address of its host; if the others reach it there, as through "
            "NAT, give this node alone 0.0.0.0 as the master's address",
            host,
        )


def _settings_of(params: RendezvousParameters, flags: TorchrunFlags) -> Elasticity:
    """Return the agent's elasticity settings from `--rdzv-conf`, the environment and the built-in trainer's config.

    torchrun's own timeouts replace defaults that are shorter.
    """
    module_words = flags.script_words if flags.module and "PYTHON_EXEC" not in os.environ else []
    settings = elasticity_of(params.config, os.environ, module_words)
    timeouts = torchrun_flags.longer_timeouts(flags, settings, os.environ)
    return elasticity_of(params.config | timeouts, os.environ, module_words) if timeouts else settings


def _show_our_errors_plainly() -> None:
    """Print ElasWave errors and failed workers' errors without torchrun's traceback, and nothing about signals."""
    previous_hook = sys.excepthook

    def show(kind: type[BaseException], error: BaseException, trace: TracebackType | None) -> None:
        if issubclass(kind, ElasWaveError):
            agent_log.error(f"error: {error}")
        elif kind.__name__ == "ChildFailedError":
            sys.stderr.write(f"{error}\n")
        elif kind.__name__ == "SignalException":  # it came before the workers had started
            raise SystemExit(128 + error.sigval)  # type: ignore[attr-defined]
        else:
            previous_hook(kind, error, trace)

    sys.excepthook = show
