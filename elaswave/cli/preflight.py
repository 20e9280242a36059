"""Checks before `elaswave launch` starts a process: arguments, data, model, extras, faults and port."""

import os
import socket
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from elaswave.base import releases
from elaswave.base.bundled import path_or_bundled
from elaswave.base.plugins import import_named
from elaswave.base.processes import port_holder
from elaswave.config import MODELS, OPTIMIZERS, Collectives, Config, check_file, read_toml
from elaswave.config.training import Source
from elaswave.errors import ConfigError
from elaswave.faults import hosts as virtual_hosts
from elaswave.launch import launch_settings
from elaswave.launch.agent.started_script import StartedScript
lazy from elaswave.base import device
lazy from elaswave.communicator import torch_group
lazy from elaswave.engines.pipeline import footprint
lazy from elaswave.engines.pipeline.data import files, sources
lazy from elaswave.engines.pipeline.models.shape import shape_of
lazy from elaswave.engines.pipeline.planner.scheduler import check_stages
lazy from elaswave.faults import scenario
lazy from elaswave.reports import sinks

PORT_MAX = 65535
DRIVER = Path("/dev/nvidia0")  # as in `device`, which imports torch


def check_size(workers: int, spares: int | None, agents: int | None = None, hosts: int = 0) -> None:
    """Raise ConfigError unless the numbers of workers, spares, agents and emulated hosts are possible together."""
    if workers < 1:
        raise ConfigError("--workers", workers, "give at least 1")
    if spares is not None and spares < 0:
        raise ConfigError("--spares", spares, "give 0 for none, or more")
    most = min(workers, virtual_hosts.HOSTS_MAX)
    if hosts > most:
        raise ConfigError("--hosts", hosts, f"give at most {most}: every host runs at least one worker")
    if hosts and (reason := virtual_hosts.problem()) is not None:
        raise ConfigError("--hosts", hosts, reason)
    if agents is not None and not 1 <= agents <= workers:
        raise ConfigError("--agents", agents, f"give 1 to {workers}: every agent runs at least one worker")


def check_torch(command: Sequence[str]) -> None:
    """Refuse a script that can't work with the installed torch; this imports neither."""
    torch_version = releases.installed("torch")
    if torch_version is None or releases.is_tested("torch", torch_version):
        return
    with closing(StartedScript(command)) as script:
        modules = script.imports.modules
    if script.imports.uses_elaswave and any(name.endswith(".fully_shard") for name in modules):
        releases.check_torch_for_fsdp(torch_version)


def check_config(config: Config) -> None:
    """Raise ConfigError for what would make every worker fail: missing data or packages, a wrong device or model."""
    if config.data.tokenizer and not sources.uses_model_tokenizer(config):
        check_file("data.tokenizer", sources.tokenizer_file(config))
    for source in sources.file_sources(config):
        _check_source(config, source)
    check_device(config)
    check_model(config)
    sinks.check_packages(config)


def _check_source(config: Config, source: Source) -> None:
    """Raise ConfigError unless a source's path leads to files that this user can read."""
    with sources.naming(source):
        paths = files.files_of(source.kind, path_or_bundled(source.path), files.EVERY_SPLIT, files.ignore)
    for path in paths:
        if not os.access(path, os.R_OK):
            why = "cannot be read by this user" if path.exists() else "no such file or folder"
            raise ConfigError(source.key, str(path), why)


def check_device(config: Config) -> None:
    """Raise ConfigError if the configured device is missing, or the collective backend can't be used with it."""
    kind = config.elasticity.collectives
    wanted = config.training.device
    on_cpu = wanted == "cpu" or (wanted == "auto" and not DRIVER.exists())
    if on_cpu and kind in (Collectives.AUTO, Collectives.LINKS):
        return  # avoids importing torch, which takes a second
    torch_group.check(kind, device.choose(wanted, 0))


def check_model(config: Config) -> None:
    """Raise ConfigError for an unknown model or optimizer, missing base weights, or impossible sizes."""
    for key, name, built_in in (
        ("model.name", config.model.name, MODELS),
        ("optimizer.name", config.optimizer.name, OPTIMIZERS),
    ):
        if name not in built_in and ":" not in name:
            import_named(key, name, built_in)  # raises ConfigError for an unknown name
    if config.model.base and config.model.name in MODELS:  # a class of the user's own may read anything
        check_file("model.base", config.model.base)
    shape = shape_of(config.model)
    if shape is not None:
        check_stages(config.parallelism, len(shape.costs))
    footprint.check_size(config, is_on_cpu=config.training.device == "cpu")  # for `auto`, workers check the rest


def check_faults(path: str, config: Config, workers: int, agents: int, hosts: int) -> None:
    """Raise ConfigError unless a job of this config and size can have all faults of the scenario at `path`."""
    limits = scenario.limits_of(config, Path(config.run.folder), workers, agents, hosts)
    scenario.check_limits(path, read_scenario(path, "--faults").fault, limits)


def read_scenario(path: str, option: str) -> scenario.Scenario:
    """Load a scenario of faults. Raises ConfigError, which names `option`, for a trace, a config or an empty file."""
    if scenario.replay_in(Path(path), option) is not None:
        raise ConfigError(option, path, "is a trace, which starts machines; give it to --faults of `run` or `launch`")
    values = read_toml(Path(path), option)
    if "fault" not in values and values.keys() & Config.model_fields.keys():
        raise ConfigError(option, path, "is a config, not a scenario of faults; configs/faults/ has examples")
    if not values:
        raise ConfigError(option, path, "is empty; write at least one [[fault]], as in configs/faults/")
    return scenario.load(path)


def check_port(port: int) -> None:
    if not 0 < port <= PORT_MAX:
        raise ConfigError("--port", port, f"give a number from 1 to {PORT_MAX}")


def usable_port(port: int) -> int:
    """Return `port` if it is free, or any free port for 0.

    Raises ConfigError for a port in use, with the process that holds it if that is visible.
    """
    if port == 0:
        return launch_settings.free_port()
    check_port(port)
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError as error:
            holder = port_holder(port)
            problem = f"{error.strerror}{f': {holder} listens there' if holder else ''}; choose another one"
            raise ConfigError("--port", port, problem[:1].lower() + problem[1:]) from None
    return port
