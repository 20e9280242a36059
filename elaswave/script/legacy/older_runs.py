"""What the job's own files tell of the steps of a run whose release showed scripts a world size of 1."""

from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from elaswave.base.files import contains
from elaswave.base.log import log
from elaswave.errors import ConfigError
from elaswave.run.event_files import Follower, parse_lines
from elaswave.run.event_reading import as_integer, as_mapping
from elaswave.script.data.batch_size import batch_size_of
from elaswave.script.legacy import corrections
from elaswave.script.legacy.batch_sizes import sizes_by_identity, undivided
from elaswave.state.checkpoint import folders
from elaswave.state.checkpoint.manifests import read_manifest

if TYPE_CHECKING:
    from elaswave.core.member import Member
    from elaswave.script.loop.data import LoopData

RUNS_MAX = 16  # earlier ones whose events are searched
HEAD_BYTES = 1 << 20  # of a file of events; the run's config is among the first
OTHER_SIZE = (
    "{folder} has this data in batches of {size}. Earlier releases showed scripts a world size of 1; to resume "
    "without repeating samples, give the loader {size}"
)
OTHER_ACCUMULATION = (
    "a step has {now} batches, and had {before} in the checkpoint's run, whose release showed scripts a world size of "
    "1. If the script divides its accumulation by the world size: stop, give it the undivided one, and resume from "
    "this same checkpoint"
)


def planned_steps(run_folder: Path, weights_digest: int) -> int | None:
    """Return the length of the first loop of the earlier run that has committed these weights.

    It helps to infer that run's step size. Returns None if the events of that run aren't found.
    """
    quoted_digest = f'"{weights_digest:016x}"'
    for run in folders.runs_before(run_folder)[:RUNS_MAX]:
        with suppress(OSError):
            paths = Follower(run).files()
            if any(contains(path, quoted_digest) for path in paths):
                return next(filter(None, map(_planned_in, paths)), None)
    return None


def _planned_in(path: Path) -> int | None:
    """Return the number of steps in the run's config at the head of a file of events; None if it isn't there."""
    with path.open("rb") as file:
        events, _ = parse_lines(file.read(HEAD_BYTES))
    config = next((event.get("config") for event in events if event.get("kind") == "run"), None)
    return as_integer(as_mapping(as_mapping(config).get("training")).get("steps"))


def check_step_size(
    member: "Member", data: "LoopData", state: Mapping[str, Any] | None, workers: int, *, informs_user: bool
) -> None:
    """Refuse or warn if the global batch size may differ from that of a checkpoint of an earlier release.

    This follows the job's search for a checkpoint of its own, whose `state` is None if it has found none. `workers` is
    the script's world size. The framework has counted its steps, so their size is fixed.
    """
    if workers == 1:
        return
    loader = data.batches.loader
    requested_size = batch_size_of(loader)
    sizes = [] if requested_size is None or data.batches.stream else undivided(requested_size, workers)
    other_sizes = cache(
        partial(sizes_by_identity, loader, [size for size in sizes if size != requested_size], data.seed)
    )
    if state is None:
        _warn_of_skipped_checkpoint(member, other_sizes, informs_user=informs_user)
    elif corrections.saw_one_process(state, workers):
        _check_resumed(member, data, state, other_sizes, informs_user=informs_user)


def _warn_of_skipped_checkpoint(
    member: "Member", other_sizes: Callable[[], Mapping[str, int]], *, informs_user: bool
) -> None:
    """Warn if `checkpoint.resume=auto` has skipped a checkpoint that has the same data with another batch size.

    `auto` takes it for that of another training, which it may be.
    """
    if member.config.checkpoint.resume != folders.AUTO or member.config.checkpoint.folder or not informs_user:
        return
    folder = folders.find_resumable(
        member.config, member.run_folder, lambda manifest: "" if manifest.corpus in other_sizes() else "with other data"
    )
    if folder and folders.run_of(folder) and (size := other_sizes().get(read_manifest(folder).corpus)):
        log.warning(OTHER_SIZE.format(folder=folder, size=size))


def _check_resumed(
    member: "Member",
    data: "LoopData",
    state: Mapping[str, Any],
    other_sizes: Callable[[], Mapping[str, int]],
    *,
    informs_user: bool,
) -> None:
    """Raise ConfigError if the resumed checkpoint has had another batch size, and warn if the step size is in doubt."""
    folder = member.checkpoints.origin
    assert folder is not None
    requested_size = batch_size_of(data.batches.loader)
    identity = read_manifest(folder).corpus
    has_same_batches = identity == member.data_identity and not data.batches.stream
    if not has_same_batches and (size := other_sizes().get(identity)):
        raise ConfigError("DataLoader.batch_size", requested_size, OTHER_SIZE.format(folder=folder, size=size))
    if not informs_user:
        return
    if not has_same_batches:
        log.warning(corrections.unknown_size(requested_size))
    if state["per_step"] > data.request.batches_per_step:
        log.warning(OTHER_ACCUMULATION.format(now=data.request.batches_per_step, before=state["per_step"]))
