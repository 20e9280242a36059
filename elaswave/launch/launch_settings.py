"""An agent's settings for the job: the seeds and timeouts from torchrun's command line and the environment."""

import contextlib
import json
import os
import secrets
import socket
from collections.abc import Mapping, Sequence
from datetime import timedelta
from pathlib import Path
from typing import Any

from elaswave.base.limits import kernel_text
from elaswave.base.topology import is_loopback
from elaswave.config import Config, Elasticity, from_mapping, load_command
from elaswave.config.given import given_to_launcher, launcher_overrides
from elaswave.config.loading import apply_overrides
from elaswave.config.schema import Checkpoint
from elaswave.control.detector import UNKNOWN_SHARE
from elaswave.errors import ConfigError
from elaswave.run import run_folder

DEFAULT_PORT = 29400
EPHEMERAL_RANGE_FILE = Path("/proc/sys/net/ipv4/ip_local_port_range")
DEFAULT_FIRST_EPHEMERAL = 32768
PORT_CANDIDATES = 12_000
PORT_TRIES = 100
ELASTICITY_VARIABLE = "ELASWAVE_ELASTICITY"
"""The environment variable with a JSON object of `[elasticity]` settings; those of `--rdzv-conf` win over it. Workers
get both from their agent."""
SPARES_VARIABLE = "ELASWAVE_SPARES"  # warm spares per node; wins over both
CHECKPOINT_VARIABLE_PREFIX = (
    "ELASWAVE_CHECKPOINT_"  # followed by a key of `[checkpoint]` in capitals: its value, see `with_launcher_settings`
)
GRACE_VARIABLE = (
    "ELASWAVE_GRACE_S"  # seconds the first node waits for an existing primary; short where there can be none
)
TORCHRUN_MODULE = "torch.distributed.run"
TRAINER_MODULE = "elaswave.train"  # the module that trains what a config says
OWN_PROCESSES = "ELASWAVE_OWN_PROCESSES"
"""The environment variable that is set for a script that doesn't import elaswave, and must keep its processes: an
elastic class may have refused it."""
FALLBACK = "ELASWAVE_FALLBACK"  # 0 ends a job with an error if it can't be elastic
UNPATCHED = "ELASWAVE_UNPATCHED"  # for the workers of a script that has failed its probation
HAS_SET_WORKSPACE = "ELASWAVE_HAS_SET_WORKSPACE"  # the value of CUBLAS_WORKSPACE_CONFIG is not the user's
RESUME_ARGS = "ELASWAVE_RESUME_ARGS"  # added to the arguments of such a script when it restarts with a checkpoint
RESUME_CHECK = "ELASWAVE_RESUME_CHECK"  # 0 lets it restart without loading that checkpoint
ATOMIC_SAVE = "ELASWAVE_ATOMIC_SAVE"  # 0 leaves its `torch.save` as it is
COUNTS_WITH_NVML = "PYTORCH_NVML_BASED_CUDA_CHECK"  # with this variable, torch looks for GPUs without initializing CUDA
RANKS_PENDING = "ELASWAVE_RANKS_PENDING"
"""An environment variable for workers of a job that may have several nodes: 1 until the nodes have agreed on ranks for
a process group, then 0."""
TORCH_TIMEOUTS_S = (600, 1800)  # the defaults for NCCL and gloo, which frameworks pass on unasked
TORCH_CONF_KEYS = frozenset(
    {
        "timeout",
        "join_timeout",
        "last_call_timeout",
        "close_timeout",
        "heartbeat_timeout",
        "keep_alive_interval",
        "keep_alive_max_attempt",
        "read_timeout",
        "is_host",
        "use_libuv",
        "shutdown_timeout",
        "rank",
    }
)
"""Keys of `--rdzv-conf` that torchrun itself adds, or that other backends accept."""


def is_switched_on(variable: str, environ: Mapping[str, str]) -> bool:
    """Return whether a variable that is on by default is on; raise ConfigError for a value other than 0 or 1."""
    value = environ.get(variable) or "1"
    if value not in ("0", "1"):
        raise ConfigError(variable, value, "use 0 to turn it off, or 1")
    return value == "1"


def seeds_of(endpoint: str, max_nodes: int = 1) -> list[tuple[str, int]]:
    """Parse `--rdzv-endpoint`, `host:port,host:port`, into the addresses at which nodes look for their job.

    The port is optional. A node that needs no others may have port 0: a free one.
    """
    words = [word.strip() for word in endpoint.split(",") if word.strip()]
    if not words:
        if max_nodes == 1:
            return [("127.0.0.1", 0)]
        raise ConfigError("--rdzv-endpoint", endpoint, "name one or more nodes as host:port,host:port")
    seeds = [_seed_of(word) for word in words]
    if any(port == 0 for _, port in seeds) and (max_nodes > 1 or len(seeds) > 1):
        why = f"port 0 is a free one, which other nodes can't know; name a port, such as {DEFAULT_PORT}"
        raise ConfigError("--rdzv-endpoint", endpoint, why)
    return seeds


def _seed_of(word: str) -> tuple[str, int]:
    """Parse one rendezvous endpoint, `host` or `host:port`, into its host and port. IPv6 hosts are in brackets."""
    host, colon, port = word.rpartition(":")
    if not colon or word.endswith("]"):
        host = word
        port = str(DEFAULT_PORT)
    if not host or not port.isdigit() or int(port) >= 65536:
        raise ConfigError("--rdzv-endpoint", word, f"write it as host:port, such as 10.0.0.1:{DEFAULT_PORT}")
    return host.strip("[]"), int(port)


def are_loopback(seeds: Sequence[tuple[str, int]]) -> bool:
    """Return whether only nodes of this machine can reach a job at these seeds."""
    return all(is_loopback(host) for host, _ in seeds)


def free_port() -> int:
    """Return a free loopback port, if possible below the ephemeral range, from which the kernel assigns ports."""
    for _ in range(PORT_TRIES):
        port = _first_ephemeral() - 1 - secrets.randbelow(PORT_CANDIDATES)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port
    with socket.socket() as probe:
        probe.bind(("127.0.0.1", 0))
        return int(probe.getsockname()[1])


def _first_ephemeral() -> int:
    """Return the first port of the kernel's ephemeral range, raised if too few ports would lie below it."""
    words = (kernel_text(EPHEMERAL_RANGE_FILE) or "").split()
    first = int(words[0]) if words else DEFAULT_FIRST_EPHEMERAL
    return max(first, PORT_CANDIDATES + 1025)  # keeps all candidates above the privileged ports


def elasticity_of(conf: Mapping[str, Any], environ: Mapping[str, str], command: Sequence[str] = ()) -> Elasticity:
    """Return an agent's elasticity settings, merged from three sources.

    `conf`, torchrun's `--rdzv-conf`, wins over `environ`, and that over `command`: the module and its arguments, whose
    config counts if it is the built-in trainer.
    """
    values: dict[str, Any] = {}
    if command and command[0] == TRAINER_MODULE:
        values.update(load_command(command[1:], TRAINER_MODULE).elasticity.model_dump(exclude_unset=True))
    values.update(_elasticity_in(environ))
    for key, value in conf.items():
        if key in Elasticity.model_fields:
            values |= apply_overrides({}, [f"--elasticity.{key}={value}"])["elasticity"]
        elif key not in TORCH_CONF_KEYS:
            known_keys = ", ".join(sorted(Elasticity.model_fields))
            raise ConfigError(f"--rdzv-conf {key}", value, f"unknown key; use one of {known_keys}")
    if environ.get(SPARES_VARIABLE):
        values["spares"] = environ[SPARES_VARIABLE]
    return _validated(values)


def variables_for_workers(settings: Elasticity) -> dict[str, str]:
    """Return the environment variables that pass an agent's settings on to its workers.

    See `with_launcher_settings`.
    """
    values = settings.model_dump(mode="json", exclude_unset=True, exclude={"spares"})
    return {ELASTICITY_VARIABLE: json.dumps(values)} if values else {}


def adopt_timeout(timeout: timedelta | None) -> None:
    """Raise the collective timeout of this worker's later jobs to match the script's timeout for its process group."""
    if timeout is None or timeout.total_seconds() in TORCH_TIMEOUTS_S:
        return
    settings = elasticity_of({}, os.environ)
    timeout_s = max(settings.collective_timeout_s, min(timeout / UNKNOWN_SHARE, timedelta(days=1)).total_seconds())
    os.environ.update(variables_for_workers(settings.model_copy(update={"collective_timeout_s": timeout_s})))


def with_launcher_settings(config: Config, environ: Mapping[str, str], training: int = 0) -> Config:
    """Return a worker's config with the settings that its launcher was given, which win over the script's.

    `ELASWAVE_CHECKPOINT_*` variables are the exception: they apply only where the script leaves the default, so that
    one launch recipe fits all scripts. `training` is the number of trainings that the script has done before.
    """
    if checkpoint := _checkpoint_in(environ):
        script_choices = config.checkpoint.model_dump(exclude_defaults=True)
        config = config.model_copy(
            update={"checkpoint": from_mapping({"checkpoint": checkpoint | script_choices}).checkpoint}
        )
    if overrides := launcher_overrides(environ):
        script_values = config.model_dump(mode="json", exclude_unset=True, exclude={"elasticity"})
        merged = apply_overrides(script_values, overrides)
        resume = apply_overrides({}, overrides).get("checkpoint", {}).get("resume", "auto")
        if training and resume != "auto":  # that checkpoint is of the first training: later ones have yet to begin
            merged["checkpoint"]["resume"] = ""
        config = from_mapping(merged).model_copy(update={"elasticity": config.elasticity})
    if not (values := _elasticity_in(environ)):
        return config
    script_values = config.elasticity.model_dump(mode="json", exclude_unset=True)
    return config.model_copy(update={"elasticity": _validated({**script_values, **values})})


def checkpoint_folder_without_launcher(config: Config, environ: Mapping[str, str], script: str) -> Config:
    """Return the config with a default checkpoint folder, if variables set checkpoints and no folder is known.

    Variables may turn checkpoints on for `python SCRIPT`, which has no run folder to put them in.
    """
    checkpoint = config.checkpoint
    is_by_variables = _checkpoint_in(environ) or any(
        given.section == "checkpoint" for given in given_to_launcher(environ)
    )
    if checkpoint.folder or not is_by_variables or environ.get(run_folder.RUN_FOLDER_VARIABLE):
        return config
    folder = run_folder.parent_of_runs(environ) / f"{Path(script).stem}-checkpoints"
    return config.model_copy(update={"checkpoint": checkpoint.model_copy(update={"folder": str(folder)})})


def checkpoint_setting(key: str) -> str:
    """Return the text that the launcher was given for a key of `[checkpoint]`, unchecked; empty if it got none."""
    settings = {given.key: given.value for given in given_to_launcher(os.environ)}
    return settings.get(f"checkpoint.{key}") or _checkpoint_in(os.environ).get(key, "")


def _checkpoint_in(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the `[checkpoint]` settings that `ELASWAVE_CHECKPOINT_*` variables give, by key."""
    values = {key: environ.get(CHECKPOINT_VARIABLE_PREFIX + key.upper(), "") for key in Checkpoint.model_fields}
    return {key: value for key, value in values.items() if value}


def _elasticity_in(environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the `[elasticity]` settings that were given to the launcher, overridden by `ELASWAVE_ELASTICITY`."""
    text = environ.get(ELASTICITY_VARIABLE)
    given = apply_overrides({}, [given.word for given in given_to_launcher(environ)]).get("elasticity", {})
    try:
        return given | (dict(json.loads(text)) if text else {})
    except (TypeError, ValueError) as error:
        raise ConfigError(ELASTICITY_VARIABLE, text, f"must be a JSON object: {error}") from None


def _validated(values: Mapping[str, Any]) -> Elasticity:
    # nobody uses these batch sizes: they only have to pass validation for any number of workers
    training = {"train_batch_size": 2**30, "micro_batch_size": 1}
    return from_mapping({"elasticity": values, "training": training}).elasticity
