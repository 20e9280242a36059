"""Fault injection begins here: reads, checks and writes scenarios, which are lists of faults in TOML.

A recovery can only be tested and measured if the failure comes at a known point, and can be repeated. A scenario says
which fault hits which workers, and when:

    [[fault]]
    what = "kill"
    ranks = [2]
    step = 12
    phase = "backward"

With a `phase`, the victim injects the fault into itself. Without one, the launcher sends the signal from outside:

                            `load`: a `Scenario` with one `Kill`
                    with a phase |                | without a phase
                                 v                v
    `Injector`, in each worker, is called         `ExternalInjector`, in the launcher, follows the
    at each part of a step, and acts when         events, and acts once step 11 is committed. Rank 2
    rank 2 reaches backward in step 12            waits for that before the reduction, for up to 2 s
                                 |                |
                                 v                v
              claim the fault by a file, so that the replacement of rank 2 is spared;
              write the event `fault`; send SIGKILL
                                         |
                                         v
              `elaswave check` reads the events of the run: has each micro-batch counted
              once, do the digests agree, and have the survivors kept their processes?

Read next:
- `fault` has the keys of all faults, and `kinds` what each kind does.
- `injector` and `external_injector` inject them, and `coordination` has the files that both use.
- `checker` verifies the run, with `run_record` and `resource_leaks`.
- `bit_flips`, `wrong_results` and `hosts` simulate corrupted memory, a faulty processor and a network partition.
- `spot_trace` reads traces of spot capacity, which take the place of a list of faults.
"""

import json
import shutil
from collections.abc import Iterable, Iterator, Mapping, Sequence
from enum import StrEnum
from pathlib import Path
from typing import Any

from pydantic import ConfigDict, SerializeAsAny, ValidationError

from elaswave.base.spelling import closest_name, did_you_mean
from elaswave.config import Config, read_toml
from elaswave.config.section import Section
from elaswave.errors import ConfigError
from elaswave.faults import kinds  # noqa: F401  # its classes enter KINDS
from elaswave.faults.fault import KINDS, Fault, Limits, Refusal, Target, Victim
from elaswave.faults.spot_trace import TRACE_SUFFIX, TraceReplay

__all__ = [
    "Fault",
    "Scenario",
    "Target",
    "Victim",
    "What",
    "check_engine",
    "check_keys",
    "check_limits",
    "limits_of",
    "load",
    "scenario_toml",
]

OTHER_WORDS = {"type": "what", "kind": "what", "action": "what", "worker": "ranks", "duration": "for_s"}
"""Keys that users guess, and those that they mean."""

_names: Any = {name.upper(): name for name in KINDS}
What: Any = StrEnum("What", _names)  # names of the kinds, such as `What.KILL`


class Scenario(Section):
    """A list of faults."""

    model_config = ConfigDict(defer_build=True)  # see `Fault`

    fault: tuple[SerializeAsAny[Fault], ...] = ()

    def moved(self, *, steps: int = 0, seed: int = 0) -> Scenario:
        """Return a copy whose faults come `steps` steps later, with `seed` added to their seeds for other choices."""

        def later(fault: Fault) -> Fault:
            step_keys = {key: getattr(fault, key) for key in ("step", "until", "spare_by")}
            moved = {key: step + steps for key, step in step_keys.items() if step is not None}
            return fault.model_copy(update={**moved, "seed": fault.seed + seed})

        return Scenario(fault=tuple(map(later, self.fault)))


def load(path: str | Path) -> Scenario:
    return from_values(read_toml(Path(path), "--faults"), str(path))


def replay_in(path: Path, option: str = "--faults") -> TraceReplay | None:
    """Return how to replay the trace that a file is, or names in its table `[trace]`; None for a list of faults."""
    if path.suffix.lower() == TRACE_SUFFIX:
        return TraceReplay(file=str(path))
    values = read_toml(path, option)
    if "trace" not in values:
        return None
    if others := sorted(values.keys() - {"trace"}):
        raise ConfigError(f"{path}: {others[0]}", values[others[0]], "remove it: a trace is a whole scenario")
    try:
        replay = TraceReplay.model_validate(values["trace"])
    except ValidationError as error:
        problem = error.errors()[0]
        remedy = f"{problem['msg']}; known here: {', '.join(TraceReplay.model_fields)}"
        raise ConfigError(
            f"{path}: {'.'.join(map(str, ('trace', *problem['loc'])))}", problem["input"], remedy
        ) from error
    return replay.model_copy(update={"file": str(path.parent / replay.file)})


def from_values(values: Mapping[str, Any], source: str) -> Scenario:
    """Build and check a scenario from parsed TOML. Raises ConfigError, which names the `source` of the values."""
    try:
        scenario = Scenario.model_validate(values)
    except ValidationError as error:
        problem = error.errors()[0]
        key = ".".join(str(part) for part in problem["loc"])
        remedy = (
            _unknown_key_remedy(str(problem["loc"][-1])) if problem["type"] == "extra_forbidden" else problem["msg"]
        )
        if len(problem["loc"]) == 1:  # outside of any fault
            table = "[trace]" if closest_name(key, ["trace"]) else "[[fault]]"
            remedy = f"did you mean {table}? Write that line above the table's keys"
        raise ConfigError(f"{source}: {key}", problem["input"], remedy) from error
    check_keys(source, scenario.fault)
    return scenario


def _unknown_key_remedy(key: str) -> str:
    """Return the remedy for an unknown key of a fault: the kinds that have it, or else similar and known keys."""
    owners = [name for name, kind in KINDS.items() if key in kind.own_keys()]
    if owners:
        return "goes with what = " + " or ".join(f"'{name}'" for name in owners)
    known = {*Fault.model_fields, *(key for kind in KINDS.values() for key in kind.own_keys())}
    return f"unknown key; {did_you_mean(OTHER_WORDS.get(key, key), known)}known here: {', '.join(sorted(known))}"


def scenario_toml(faults: Iterable[Fault]) -> str:
    """Return the text of a scenario file with these faults, without the keys that have their defaults."""
    parts = []
    for fault in faults:
        values = {"what": fault.what, **fault.model_dump(mode="json", exclude_defaults=True)}
        parts.append("\n".join(["[[fault]]", *(f"{key} = {json.dumps(value)}" for key, value in values.items())]))
    return "\n\n".join(parts)


def check_keys(path: str, faults: Sequence[Fault]) -> None:
    """Raise ConfigError for the first fault that no job could have."""
    if not faults:
        raise ConfigError(f"{path}: fault", [], "write at least one [[fault]]")
    _raise_first_refusal(path, faults, (fault.refusals() for fault in faults))


def check_limits(path: str, faults: Sequence[Fault], limits: Limits) -> None:
    """Raise ConfigError for the first fault that this job cannot have."""
    _raise_first_refusal(path, faults, (fault.refusals_for(limits) for fault in faults))


def check_engine(path: str, faults: Sequence[Fault], model_name: str) -> None:
    """Raise ConfigError for the first fault that this job's engine cannot have, as at a phase that it lacks."""
    _raise_first_refusal(path, faults, (fault.refusals_for_engine(model_name) for fault in faults))


def _raise_first_refusal(path: str, faults: Sequence[Fault], refusals_by_fault: Iterable[Iterator[Refusal]]) -> None:
    """Raise ConfigError for the first refusal, a key with its remedy, of any fault in the scenario file `path`."""
    for number, (fault, refusals) in enumerate(zip(faults, refusals_by_fault, strict=True)):
        for key, remedy in refusals:
            raise ConfigError(f"{path}: fault.{number}.{key}", getattr(fault, key), remedy)


def limits_of(config: Config, run_folder: Path, workers: int, agents: int, hosts: int) -> Limits:
    """Return the limits that a job of this config and size sets for faults.

    The run folder, or its parent, need not exist yet.
    """
    existing = next(folder for folder in (run_folder.absolute(), *run_folder.absolute().parents) if folder.exists())
    return Limits(
        workers=workers,
        agents=agents,
        hosts=hosts,
        stages=config.parallelism.stages,
        micro_batches=config.micro_batches,
        steps=config.training.steps,
        copies=config.snapshot.copies,
        free_bytes=shutil.disk_usage(existing).free,
        group_size=config.parallelism.degrees.group_size,
        model_name=config.model.name,
    )
