"""What torchrun's flags mean to ElasWave. torchrun passes only some of them to a rendezvous backend.

The others are read from its running `run(args)`, and not from the command line: a framework's launcher has other flags,
and calls that function with what it has made of them and of its config.

## Options of torchrun

With `--rdzv-backend=elaswave`, torchrun's options have these meanings:

- `--rdzv-endpoint=HOST:PORT,HOST:PORT`: where nodes connect. A single node needs none.
- `--master-addr=HOST --master-port=PORT`: the endpoint of several nodes, if there is no other. The job survives that
  host, but no node can join without it.
- `--node-rank=N`: the node's place among the first ranks, if N is below MIN and still free.
- `--standalone`: one node on a free port.
- `--nnodes=MIN:MAX`: the job begins with MIN nodes and never has more than MAX; default 1.
- `--nproc-per-node=N`: workers of this node.
- `--max-restarts=N`: how often each worker can be replaced. torchrun's default is 0: never.
- `--rdzv-id=NAME`: names the job and its run folder. Jobs with different names never connect.
- `--rdzv-conf=KEY=VALUE,...`: settings of [`[elasticity]`](#elasticity) for this node.
- `--virtual-local-rank`: each worker sees one GPU, and a standby gets that of the worker that it replaces. With
  `--no-python` there is no standby then.
- `--numa-binding`: workers are not forked. A standby stays on the cores of the node's last rank; `ELASWAVE_SPARES=0`
  avoids that.
- `--run-path`: the script starts as it does without this option.
- `--rdzv-conf=join_timeout=S` or `timeout=S`: raises `elasticity.wait_for_workers_s`, unless you set that.
- `--shutdown-timeout=S`: raises `elasticity.leave_timeout_s`, unless you set that.
- `--signals-to-handle=SIGUSR2,...`: further signals that [stop the job](running.md#stop) as SIGTERM does.

torchrun also reads each option from a variable, such as `PET_RDZV_BACKEND=elaswave`. It warns that it ignores
`--master-addr` and `--node-rank` with this backend, but ElasWave reads them.

Without the backend, ElasWave refuses a `WORLD_SIZE` above 1, as each process would train a copy of its own. To train
separate copies on purpose, remove that variable.
"""

import argparse
import inspect
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from pathlib import Path

from elaswave.base.patches import Patch
from elaswave.base.user_code import stack_from
from elaswave.config import Elasticity
from elaswave.config.loading import load_job, split_command
from elaswave.errors import ConfigError
from elaswave.launch.launch_settings import TORCHRUN_MODULE, TRAINER_MODULE, seeds_of
from elaswave.run.run_folder import NO_ID

TORCHRUN_FLAGS = Patch(
    name="torchrun-flags",
    reads=("inspect:currentframe", "torch.distributed.run:run"),
    reason=(
        "torchrun doesn't pass `--master-addr`, `--node-rank` and other flags to a rendezvous backend, so they are "
        "read from the argument of its running function."
    ),
    tested="torch",
    switch="Only with `--rdzv-backend=elaswave`.",
)

BACKEND = "elaswave"
SHUTDOWN_TIMEOUT = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"  # torchrun's default for `--shutdown-timeout`
NAME_MAX = 100  # characters of a program's name in that of a run folder
JOIN_TIMEOUTS = ("join_timeout", "timeout")  # keys of `--rdzv-conf`: how long c10d and static wait for the nodes


@dataclass(frozen=True, slots=True, kw_only=True)
class TorchrunFlags:
    """The flags of torchrun that ElasWave reads, under torchrun's names and with its `PET_*` variables applied.

    The defaults are for `elastic_launch`.
    """

    master_addr: str = ""
    master_port: int | str = 0
    node_rank: int = 0
    nproc_per_node: str = ""
    rdzv_conf: str = ""
    standalone: bool = False
    shutdown_timeout: int | None = None
    module: bool = False
    run_path: bool = False
    training_script: str = ""
    training_script_args: Sequence[str] = ()

    @property
    def script_words(self) -> list[str]:
        return [self.training_script, *self.training_script_args] if self.training_script else []


def of_running_torchrun() -> TorchrunFlags:
    """Return the flags of the torchrun whose `run` is on the call stack; the defaults if there is none."""
    for frame in stack_from(inspect.currentframe()):
        module = getattr(frame.f_globals.get("__spec__"), "name", "")  # also if it runs as `__main__`
        if (module, frame.f_code.co_name) == (TORCHRUN_MODULE, "run"):
            TORCHRUN_FLAGS.check()
            given = vars(frame.f_locals["args"])
            names = [field.name for field in fields(TorchrunFlags)]
            return TorchrunFlags(**{name: given[name] for name in names if given.get(name) is not None})
    return TorchrunFlags()


@dataclass(frozen=True, slots=True, kw_only=True)
class RendezvousEndpoints:
    """The addresses at which the nodes of a job find each other."""

    seeds: list[tuple[str, int]]
    is_at_master: bool = False  # by `--master-addr`, whose port belongs to the node with `--node-rank=0`


def meeting_of(endpoint: str, flags: TorchrunFlags, min_nodes: int, max_nodes: int) -> RendezvousEndpoints:
    """Return where the nodes meet: at the rendezvous endpoint, or without one at `--master-addr`.

    A single node needs no known port, so it leaves that of `--master-port` to other jobs.
    """
    if endpoint.strip() or max_nodes == 1 or not flags.master_addr:
        return RendezvousEndpoints(seeds=seeds_of(endpoint, min_nodes if endpoint.strip() else max_nodes))
    port = int(flags.master_port)
    if not 0 < port < 65536:
        raise ConfigError("--master-port", port, "several nodes need a port that all know, such as 29500")
    return RendezvousEndpoints(seeds=[(flags.master_addr.strip("[]"), port)], is_at_master=True)


def wished_index(flags: TorchrunFlags, min_nodes: int) -> int:
    """Return the index that this node asks for: `--node-rank`, or 0 if that is not below `min_nodes`.

    With a higher index, the job might begin while a lower one is missing, which would leave a gap in the ranks.
    """
    return flags.node_rank if 0 <= flags.node_rank < min_nodes else 0


def longer_timeouts(flags: TorchrunFlags, settings: Elasticity, environ: Mapping[str, str]) -> dict[str, float]:
    """Return the elasticity settings to take from the timeouts that the user has given to torchrun, by name.

    Such a timeout counts only if it is longer than the setting, and the user has left that setting alone.
    """
    pairs = (pair.partition("=") for pair in flags.rdzv_conf.split(","))
    conf = {key.strip(): value.strip() for key, _, value in pairs}
    given = {
        "wait_for_workers_s": next((conf[key] for key in JOIN_TIMEOUTS if key in conf), ""),
        "leave_timeout_s": str(flags.shutdown_timeout or environ.get(SHUTDOWN_TIMEOUT, "")),
    }
    return {
        name: float(seconds)
        for name, seconds in given.items()
        if seconds.isdecimal() and name not in settings.model_fields_set and int(seconds) > getattr(settings, name)
    }


def as_typed(argv: Sequence[str], flags: TorchrunFlags, environ: Mapping[str, str]) -> tuple[str, str]:
    """Return the rendezvous backend and the job's name as the user has given them in `argv` or `PET_*` variables.

    torchrun's `--standalone` overrides both in the parsed flags.
    """
    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--rdzv-backend", "--rdzv_backend", nargs="?", default=environ.get("PET_RDZV_BACKEND", ""))
    parser.add_argument("--rdzv-id", "--rdzv_id", nargs="?", default=environ.get("PET_RDZV_ID"))
    typed, _ = parser.parse_known_args(argv[1 : len(argv) - len(flags.script_words)])
    return typed.rdzv_backend, typed.rdzv_id or NO_ID


def name_of_program(flags: TorchrunFlags) -> str:
    """Return the name of the workers' script; for the built-in trainer, `run.name` or else the name of its config."""
    name = Path(flags.training_script).stem
    if flags.module and flags.training_script == TRAINER_MODULE:
        path, overrides = split_command(flags.training_script_args, TRAINER_MODULE)
        run = load_job(path, overrides).run
        name = run.name if "name" in run.model_fields_set else Path(path).stem
    return name[:NAME_MAX]
