"""`elaswave launch CONFIG --workers N`: checks the settings, creates the run folder, and runs torchrun's agents."""

import argparse
import contextlib
import json
import os
import shlex
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from elaswave.base.bundled import path_or_bundled
from elaswave.base.encoding import read_text
from elaswave.base.files import write_file
from elaswave.base.formatting import counted
from elaswave.base.log import log
from elaswave.base.redaction import learn_settings
from elaswave.cli import preflight
from elaswave.cli.agents import JobSpec, run_to_end, say, workers_per_agent
from elaswave.cli.arguments import Parser, int_at_least
from elaswave.cli.rehearsal import rehearse
from elaswave.cli.run import job_variables
from elaswave.cli.trace import check_replay, run_on_trace
from elaswave.config import Config, check_file, load_job
from elaswave.config.given import SETTINGS_VARIABLE, given_to_launcher, settings_among
from elaswave.config.readers import unread
from elaswave.engines.pipeline.data.completion import complete
from elaswave.engines.pipeline.data.job_files import num_present, with_tasks
from elaswave.engines.pipeline.planner.scheduler import check_workers
from elaswave.errors import ConfigError
from elaswave.faults.hosts import Hosts
from elaswave.faults.scenario import replay_in
from elaswave.launch import launch_settings
from elaswave.launch.command import Command, program_words, short_path
from elaswave.launch.launch_settings import TRAINER_MODULE
from elaswave.run import run_folder
from elaswave.run.telling import FOLLOWED_VARIABLE
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.damage import report_damage
from elaswave.state.checkpoint.manifests import check_manifest, read_manifest
from elaswave.state.checkpoint.stored_settings import refuse_unread
lazy from elaswave.engines.deepspeed.settings import overrides_of
lazy from elaswave.engines.pipeline.data.length import with_steps

REMEDY_BY_SUFFIX = {
    ".py": "is a script; start it with: elaswave run {options} {file}",
    ".json": "configs are TOML; pass a DeepSpeed config in addition: --deepspeed {file}",
    ".yaml": "configs are TOML, such as configs/train/gpt_tiny.toml",
    ".yml": "configs are TOML, such as configs/train/gpt_tiny.toml",
}
"""Remedies for other kinds of files that are passed as a config, by suffix."""
CONFIG_COPY = "started.toml"  # in the run folder
SCENARIO_COPY = "scenario.toml"

EPILOG = """\
Every setting of the config can be given on the command line:
  elaswave launch configs/train/gpt_tiny.toml --workers 4 --training.steps 50

Ctrl-C or SIGTERM lets the workers finish their step and stops the job; a second
one kills it. Exit status: 0 finished, 1 failed, 2 wrong use, 128+N stopped by
signal N."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    status: int
    folder: Path


def run(argv: Sequence[str]) -> int:
    return launch(argv).status


def launch(argv: Sequence[str], *, brief: bool = False) -> Outcome:
    """Run a job to its end; `brief` omits table and hints. After a ConfigError or LaunchError nothing has started."""
    parser = _parser()
    arguments, overrides = parser.parse_with_settings(argv)
    overrides = [*(given.word for given in given_to_launcher(os.environ)), *overrides]
    os.environ.pop(SETTINGS_VARIABLE, None)  # it would win over the options
    program = [*program_words("elaswave", "elaswave"), "launch", arguments.config]
    program += parser.given_options(arguments, besides=["faults"])
    started_by = Command.of(program, (), os.environ)
    settings = {given.key: given.value for given in settings_among(overrides)}
    started_by = replace(started_by, settings=settings, faults=arguments.faults or "", is_elaswave=True)
    _check_files(arguments, [*parser.given_options(arguments, besides=["agents", "hosts", "deepspeed"]), *overrides])
    replay = None if arguments.faults is None else replay_in(path_or_bundled(arguments.faults))
    agents = max(arguments.agents or (1 if replay is None else arguments.workers), arguments.hosts)
    preflight.check_size(arguments.workers, arguments.spares, arguments.agents, arguments.hosts)
    if arguments.spares is not None:
        overrides = [*overrides, f"--elasticity.spares={arguments.spares}"]
    if arguments.deepspeed is not None:
        overrides = [*overrides_of(arguments.deepspeed, arguments.workers, arguments.config, overrides), *overrides]
    config = load_job(arguments.config, overrides)
    learn_settings(config.model_dump(exclude_unset=True))
    has_explicit_folder = "folder" in config.run.model_fields_set
    parent = Path(
        config.run.folder if has_explicit_folder else os.environ.get(run_folder.PARENT_VARIABLE) or run_folder.RUNS
    )
    is_auto = config.checkpoint.resume == folders.AUTO  # then earlier runs may say how the data are to be read
    run = run_folder.future_folder(parent, config.run.name) if is_auto else None
    refuse_unread(unread(config, config.readers), config, run, log.warning)
    had_length = "sequence_length" in config.model.model_fields_set
    config = complete(config, run)
    if "sequence_length" in config.model.model_fields_set and not had_length:  # so that no worker has to find it
        say(f"samples have up to {config.model.sequence_length:,} tokens; model.sequence_length sets another length")
        overrides = [*overrides, f"--model.sequence_length={config.model.sequence_length}"]
    if config.model.revision:  # so that no worker asks the Hub again
        overrides = [*overrides, f"--model.revision={config.model.revision}"]
    present = with_tasks(config, num_present(config))  # the workers warn of switches that lack their data
    preflight.check_config(present)
    if config.training.epochs:  # so that no worker has to find the steps
        config = with_steps(config, run)
        overrides = [*overrides, f"--training.steps={config.training.steps}"]
    check_workers(config, max(arguments.workers, config.elasticity.min_workers))
    overrides = [*overrides, *_resume_override(config)]
    if replay is not None:
        check_replay(replay, config.checkpoint)
    elif arguments.faults is not None:
        preflight.check_faults(arguments.faults, config, arguments.workers, agents, arguments.hosts)
    port = preflight.usable_port(arguments.port)
    rehearse(present, say)
    with contextlib.ExitStack() as stack:
        hosts = stack.enter_context(Hosts(arguments.hosts)) if arguments.hosts else None
        folder = run_folder.create(parent, config.run.name, space_bytes=space_needed(config))
        if hosts is not None:
            hosts.router.keep(folder)
        config_copy = _copy_into_run(arguments.config, folder / CONFIG_COPY)
        faults = (
            None if arguments.faults is None or replay else _copy_into_run(arguments.faults, folder / SCENARIO_COPY)
        )
        job = JobSpec(
            run_id=folder.name,
            workers=workers_per_agent(arguments.workers, agents),
            port=port,
            log_dir=str(folder / "logs"),
            started_by=started_by,
            command=("-m", TRAINER_MODULE, "--config", config_copy, *overrides),
            environment=_environment(config, folder, faults, is_single_host=hosts is None),
            hosts=hosts,
        )
        say(f"run folder {short_path(folder)}; starting {counted(arguments.workers, 'worker')}")
        if arguments.workers < config.elasticity.min_workers:
            say(_describe_shortage(config, job, arguments.workers))
        if replay is not None:
            status, last_folder = run_on_trace(config, job, folder, replay)
            return Outcome(status=status, folder=last_folder)
        return Outcome(status=run_to_end(config, job, folder, faults, brief=brief), folder=folder)


def _check_files(arguments: argparse.Namespace, options: Sequence[str]) -> None:
    """Raise ConfigError unless the config, the scenario and DeepSpeed's config are readable files of the right kind.

    `options` are the given ones that `elaswave run` has, too.
    """
    config = arguments.config
    if not os.path.isdir(config) and (remedy := REMEDY_BY_SUFFIX.get(Path(config).suffix.lower())):
        raise ConfigError("config", config, remedy.format(file=shlex.quote(config), options=shlex.join(options)))
    check_file("config", config, suffix=".toml", may_be_pipe=False)
    if arguments.faults is not None:
        check_file("--faults", arguments.faults, suffix=".toml", may_be_pipe=False)
    if arguments.deepspeed is not None:  # importing DeepSpeed takes seconds
        check_file("--deepspeed", arguments.deepspeed, suffix=".json")


def _copy_into_run(file: str, copy: Path) -> str:
    """Copy a user's file into the run folder: replacements need the original text, even if the user edits the file."""
    write_file(copy, read_text(path_or_bundled(file)))
    return str(copy)


def _parser() -> Parser:
    about = "Train a config on this machine; failed workers are replaced."
    parser = Parser("launch", about, EPILOG, settings=True)
    parser.add_argument("config", metavar="CONFIG", help="TOML file, such as configs/train/gpt_tiny.toml")
    parser.add_argument("--workers", type=int, required=True, metavar="N", help="number of workers of the whole job")
    parser.add_integer("--spares", "S", "number of hot standby processes (default 1)")
    parser.add_integer("--agents", "A", "number of torchrun agents (default 1, or one per host)")
    about = "emulate H hosts on this machine, whose network faults can cut"
    parser.add_argument("--hosts", type=int_at_least(2), default=0, metavar="H", help=about)
    parser.add_argument("--faults", metavar="FILE", help="scenario of faults to inject, such as configs/faults/x.toml")
    parser.add_argument("--deepspeed", metavar="FILE", help="ds_config.json with the batch size, optimizer, ... to use")
    parser.add_integer("--port", "P", "loopback port (default: a free one)", 0)
    return parser


def _resume_override(config: Config) -> tuple[str, ...]:
    """Check the checkpoint to resume from, and return an override of `checkpoint.resume` with its real path.

    The real path is needed, as `latest` will soon point to this run. Without a named checkpoint there is no override.
    """
    if config.checkpoint.resume in ("", folders.AUTO):
        return ()
    wanted = folders.parse_path(config.checkpoint.resume, "checkpoint.resume")
    if not folders.is_remote(wanted) and (wanted / "latest_universal").exists():
        return (f"--checkpoint.resume={os.path.abspath(config.checkpoint.resume)}",)  # DeepSpeed's; workers check it
    folder = folders.resolve(config.checkpoint.resume, damage=report_damage)
    manifest = read_manifest(folder)
    check_manifest(manifest, config, folder)  # workers warn of what may differ
    last_step = config.last_step(manifest.step, manifest.place.samples)
    say(f"resuming after step {manifest.step} of {last_step}, from {short_path(folder)}")
    return (f"--checkpoint.resume={folder}",)


def space_needed(config: Config) -> int:
    """Estimate the bytes of disk that the run folder needs, with all checkpoints that exist at once."""
    if config.checkpoint.every_steps == 0:
        return run_folder.SPACE_BYTES
    model = config.model
    # Estimated as for a GPT.
    parameters = 12 * model.layers * model.width**2 + (model.vocabulary + model.sequence_length) * model.width
    checkpoint = config.checkpoint
    num_written = config.training.steps // checkpoint.every_steps
    # With checks for wrong results, some older checkpoints are kept to roll back to.
    num_older = min(checkpoint.num_older, max(0, num_written - checkpoint.keep)) if config.elasticity.recheck else 0
    num_milestones = config.training.steps // checkpoint.save_retain_interval if checkpoint.save_retain_interval else 0
    num_at_once = checkpoint.keep + num_older + num_milestones + 1  # with the one that is being written
    return run_folder.SPACE_BYTES + 12 * parameters * num_at_once  # fp32 weight and two moments


def _environment(config: Config, folder: Path, faults: str | None, *, is_single_host: bool) -> dict[str, str]:
    """Return the environment variables of the agents. `is_single_host` means that no hosts are emulated."""
    return job_variables(folder, config.elasticity.spares, faults, is_single_host=is_single_host) | {
        launch_settings.ELASTICITY_VARIABLE: json.dumps(config.elasticity.model_dump(mode="json", exclude_unset=True)),
        FOLLOWED_VARIABLE: "1" if config.run.progress else "0",  # without progress, this command prints no event
        "OMP_NUM_THREADS": str(config.training.threads),
    }


def _describe_shortage(config: Config, job: JobSpec, workers: int) -> str:
    """Say that the job waits for `elasticity.min_workers`, and give the command that adds a worker."""
    wait_s = config.elasticity.wait_for_workers_s
    variable = run_folder.RUN_FOLDER_VARIABLE
    torchrun = [*program_words("torchrun", "torch.distributed.run"), "--nnodes=1:1000", "--nproc-per-node=1"]
    torchrun += ["--rdzv-backend=elaswave", f"--rdzv-endpoint={job.endpoint}", f"--rdzv-id={job.run_id}"]
    command = Command(
        program=[*torchrun, "--max-restarts=1000"], rest=job.command, variables={variable: job.environment[variable]}
    )
    return (
        f"elasticity.min_workers = {config.elasticity.min_workers}, and there are only {workers}: "
        f"the job waits {wait_s:.0f} s for more. To add one:\n"
        f"  {command}"
    )
