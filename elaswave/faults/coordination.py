"""Files in the run folder through which the processes of a run claim, request and release faults."""

import contextlib
import json
import os
from collections.abc import Sequence
from pathlib import Path
from random import Random

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.files import write_file
from elaswave.errors import ConfigError
from elaswave.reports.ranks import RankState
lazy from elaswave.faults.fault import Fault
lazy from elaswave.faults.scenario import Scenario, load, scenario_toml

FAULTS = "ELASWAVE_FAULTS"  # path of the scenario whose faults workers inject into themselves
FOLDER = "faults"
POLL_S = 0.2  # how often a worker looks for new scenarios


def _path_of(run_folder: Path, name: str) -> Path:
    (run_folder / FOLDER).mkdir(parents=True, exist_ok=True)
    return run_folder / FOLDER / name


def claim(run_folder: Path, name: int | str, rank: int) -> bool:
    """Claim an injected fault for a rank by creating a marker file; return False if it was claimed before.

    So a fault hits a rank once, whatever process holds that rank.
    """
    try:
        _path_of(run_folder, f"{name}-rank-{rank}").touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


def is_claimed(run_folder: Path, name: int | str, rank: int) -> bool:
    return (run_folder / FOLDER / f"{name}-rank-{rank}").exists()


def ranks_hit(run_folder: Path, name: int | str) -> set[int]:
    """Return the ranks that have claimed a fault or one of its repetitions, whose names go on after a dot."""
    folder = run_folder / FOLDER
    claims = [*folder.glob(f"{name}-rank-*"), *folder.glob(f"{name}.*-rank-*")]
    return {int(path.name.rpartition("-rank-")[2]) for path in claims}


def agree_on_victims(run_folder: Path, name: str, ranks: Sequence[int]) -> tuple[int, ...]:
    """Propose `ranks` as the victims of a fault, and return the victims that the run's first caller has proposed.

    This is for victims that are chosen at run time.
    """
    path = _path_of(run_folder, f"{name}-victims")
    write_file(path, json.dumps(list(ranks)), overwrites=False)
    return tuple(json.loads(path.read_text()))


def release(run_folder: Path, name: int | str) -> None:
    """Let the workers go on that the `hold` fault of this name blocks, or will block.

    In the job's own scenario, a fault's name is its position.
    """
    _path_of(run_folder, f"{name}-go").touch()


def is_released(run_folder: Path, name: str) -> bool:
    return (run_folder / FOLDER / f"{name}-go").exists()


def request_faults(run_folder: Path, name: str, scenario: Scenario) -> None:
    """Have the workers of a running job inject a scenario into themselves; its name must be unique in the run."""
    folder = _path_of(run_folder, "orders")
    folder.mkdir(exist_ok=True)
    write_file(folder / f"{name}.toml", scenario_toml(scenario.fault))


class FaultRequests:
    """A worker's reader of the scenarios that `request_faults` puts into the run folder."""

    def __init__(self, run_folder: Path, clock: Clock = SYSTEM) -> None:
        """Prepare to poll the run folder for faults that another process asks the workers to inject."""
        self._folder = run_folder / FOLDER / "orders"
        self._clock = clock
        self._seen_files: set[str] = set()
        self._next_poll_s = 0.0

    def poll(self) -> list[tuple[str, Fault]]:
        """Return the faults that another process has asked this worker to inject since the last call, with their names.

        The folder of requests is read at most every `POLL_S`.
        """
        now = self._clock.monotonic()
        if now < self._next_poll_s:
            return []
        self._next_poll_s = now + POLL_S
        try:
            names = {name for name in os.listdir(self._folder) if name.endswith(".toml")}
        except OSError:
            return []
        new_files = sorted(names - self._seen_files)
        self._seen_files = names
        named_faults = []
        for name in new_files:
            with contextlib.suppress(ConfigError):  # somebody else's file: `request_faults` writes only valid ones
                faults = load(self._folder / name).fault
                named_faults += [
                    (f"{name.removesuffix('.toml')}.{number}", fault) for number, fault in enumerate(faults)
                ]
        return named_faults


def choose_victims(fault: Fault, members: Sequence[RankState], salt: str) -> tuple[int, ...]:
    """Return the ranks of a fault's victims in ascending order, or none if too few members match.

    The salt tells faults of one seed apart.
    """
    nodes = list(dict.fromkeys(member.node_id for member in members))
    candidates = [
        member.rank
        for member in members
        if (not fault.ranks or member.rank in fault.ranks)
        and (fault.stage is None or member.stage == fault.stage)
        and (fault.group is None or member.group == fault.group)
        and (fault.node is None or nodes.index(member.node_id) == fault.node)
        and (fault.holder is None or fault.holder in member.copied_ranks)
    ]
    if fault.random is None:
        return tuple(candidates)
    if len(candidates) < fault.random:
        return ()
    return tuple(sorted(Random(f"{fault.seed} {salt}").sample(candidates, fault.random)))
