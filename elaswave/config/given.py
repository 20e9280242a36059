"""Settings that were given to a launcher, or stand among the arguments of a script.

## Environment variables

Set these for `torchrun` or `elaswave`, on every node.

- `ELASWAVE_SECRET`: the job's [secret](guarantees.md#security), at least 16 bytes. By default it is in
  `ELASWAVE_SECRET_FILE`, `~/.config/elaswave/secret`, which is made on first use.
- `ELASWAVE_RUNS`: the parent of run folders, unless `--runs` or `run.folder` names one; default `runs`.
- `ELASWAVE_SETTINGS`: any settings, as on a command line; they override the script's.
- `ELASWAVE_CHECKPOINT_EVERY_STEPS`, `ELASWAVE_CHECKPOINT_KEEP`, `ELASWAVE_CHECKPOINT_FOLDER`,
  `ELASWAVE_CHECKPOINT_RESUME`: these settings, where the script leaves the default. Plain `python train.py` then saves
  in `runs/train-checkpoints/`.
- `ELASWAVE_SPARES`: hot standbys per node; overrides `elasticity.spares`.
- `ELASWAVE_SPARE_DELAY_S`: the delay after a membership change until a new standby starts from the script's first line;
  default 3.
- `ELASWAVE_WORKERS`: the number of workers whose global batch a Trainer, Accelerate or Lightning computes; by default
  the number at the start.
- `ELASWAVE_WORKERS_PER_NODE`: in place of `--nproc-per-node`, if torchrun is not started by its command line.
- `ELASWAVE_MAY_DIFFER`: arguments that [may differ](running.md#checks-before-joining) between workers, such as
  `--tag,--shard-dir`; also `script`, `optimizer` and `contents` for a [resume](checkpoints.md#resuming), and
  `rounding` for workers that round differently.
- `ELASWAVE_OWN_PROCESSES=1`: an [unedited script](unedited.md) restarts as a whole.
- `ELASWAVE_FALLBACK=0`: a script that would [fall back](unedited.md#falling-back) ends with an error.
- `ELASWAVE_RESUME_ARGS`: the arguments with which such a script [resumes](unedited.md#resuming); `--resume-args`
  overrides it.
- `ELASWAVE_RESUME_CHECK=0`: such a script may restart [without loading its
  checkpoint](unedited.md#the-check-after-a-restart).
- `ELASWAVE_ATOMIC_SAVE=0`: its `torch.save` writes [in place](unedited.md#complete-files).
- `ELASWAVE_REPLAY_EVERY_OPERATION=1`: a [replay](replacements.md#new-workers) runs all steps, and computes a batch in
  each.
- `ELASWAVE_FORK_SERVER=0`: start an interpreter for every worker.
- `ELASWAVE_FORCE_SUPERVISE=1`: keep torchrun's own agent, and give each worker a supervisor process.

ElasWave also follows `OMP_NUM_THREADS` (`elaswave run` sets 1, as torchrun does), `CUDA_VISIBLE_DEVICES`,
`WANDB_RUN_ID`, [`NCCL_SOCKET_IFNAME` and `GLOO_SOCKET_IFNAME`](running.md#which-network-the-workers-use), `OTEL_*`,
`XDG_CACHE_HOME` for cached tokens, and `XDG_STATE_HOME` for
[accepted releases](compatibility.md#accept-a-changed-release).

### For your script to read

- `ELASWAVE_RUN_FOLDER`: the folder of this run.
- `ELASWAVE_SPARE`: `1` in a process that was started as a standby.
- `RANK`, `LOCAL_RANK`, `WORLD_SIZE`: as at the start, but both ranks become 0 in a worker that becomes the main one.
  Installed libraries and child processes don't see `LOCAL_RANK`, as they would make a process group.

Agents set all other `ELASWAVE_` variables. Remove `ELASWAVE_NODE_SOCKET` for a child process that must not join the
job.
"""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from elaswave.config.readers import Reader, declaration
from elaswave.config.schema import Config
from elaswave.errors import ConfigError

SETTINGS_VARIABLE = "ELASWAVE_SETTINGS"
"""The environment variable with settings as on a command line. `elaswave run` passes its options in it; they win over
the script's settings."""


class Given(NamedTuple):
    """A setting on a command line. `positions` are the indices of its one or two words there."""

    key: str
    value: str
    positions: range = range(0)

    @property
    def section(self) -> str:
        return self.key.partition(".")[0]

    @property
    def readers(self) -> tuple[Reader, ...]:
        return declaration(type(Config.model_fields[self.section].default), self.key.split(".")[1]).readers

    @property
    def word(self) -> str:
        return f"--{self.key}={self.value}"


@dataclass(slots=True)
class LoadedSettings:
    """A record of whether this process has called `load`, and with which overrides."""

    was_called: bool = False
    overrides: set[tuple[str, str]] = field(default_factory=set)  # keys and values


loaded = LoadedSettings()


def is_setting(key: str) -> bool:
    """Return whether a dotted key, such as `training.steps`, names a setting of the config or something within one."""
    section, _, rest = key.partition(".")
    declared = Config.model_fields.get(section)
    return declared is not None and rest.partition(".")[0] in getattr(declared.annotation, "model_fields", ())


def settings_among(words: Sequence[str]) -> Iterator[Given]:
    """Yield the settings among the words of a command line. A setting without a value gets an empty one."""
    for position, word in enumerate(words):
        name, has_value, value = word.partition("=")
        key = name.removeprefix("--").replace("-", "_")
        if not name.startswith("--") or not is_setting(key):
            continue
        following = words[position + 1 : position + 2]
        if has_value or not following or following[0].startswith("--"):
            yield Given(key, value, range(position, position + 1))
        else:
            yield Given(key, following[0], range(position, position + 2))


def given_to_launcher(environ: Mapping[str, str]) -> list[Given]:
    """Return the settings in `ELASWAVE_SETTINGS` in order, so that a later one wins.

    Raises ConfigError for a word that is no setting.
    """
    text = environ.get(SETTINGS_VARIABLE, "")
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(SETTINGS_VARIABLE, text, f"write it as a command line: {str(error).lower()}") from None
    settings = list(settings_among(words))
    used = {position for setting in settings for position in setting.positions}
    if others := [word for position, word in enumerate(words) if position not in used]:
        remedy = f"{others[0]} is no setting; write them as --section.key=value, see docs/settings.md"
        raise ConfigError(SETTINGS_VARIABLE, text, remedy)
    return settings


def launcher_overrides(environ: Mapping[str, str]) -> list[str]:
    """Return the launcher's settings as overrides for a script's config.

    `[elasticity]` is left out: the agent acts on that section, and passes it on.
    """
    return [given.word for given in given_to_launcher(environ) if given.section != "elasticity"]
