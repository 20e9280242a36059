"""How the workers exchange the values of a collective outside of batches: before, in and after a training.

Each function returns the values of the workers that are there, by rank; None if this process only follows the others,
and can't know what they got. Nothing is pickled.

Before the first training run, values pass through `collectives/` in the run folder. A replacement reads them by the
script's line, so it may leave out calls, as when it finds a cache that the script has filled.
"""

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from elaswave.base.clock import Deadline
from elaswave.base.files import write_file
from elaswave.communicator.tree_gather import VALUE_BYTES_MAX
from elaswave.core.interim import InterimMembership, interim_membership
from elaswave.core.joining import wait_for_local_rank
from elaswave.errors import ConfigError, DeadlineExceeded, NotElastic, PeerLost
from elaswave.integrations.interface.callers import calling_frame, describe_call
from elaswave.integrations.interface.reductions import in_slices
from elaswave.integrations.ranks.collectives.passes import Combine
from elaswave.integrations.ranks.last_step import restart_from_last_step
from elaswave.integrations.ranks.ranks import last_ranks, ranks_of
from elaswave.job import Job
from elaswave.launch.launch_settings import elasticity_of
from elaswave.launch.worker import arrival
from elaswave.launch.worker.arrival import hidden_variables
from elaswave.launch.worker.node_client import given_local_rank, rank_variables
from elaswave.run.run_folder import EVENTS_FOLDER, has_begun
from elaswave.script.loop.loop import Loop
from elaswave.script.loop.main_worker.main_restart import main_restart
from elaswave.script.loop.main_worker.main_tasks import main_tasks
from elaswave.script.replay.replay import ReplayKind
from elaswave.state import states

Values = dict[int, Any]

COMBINED = -1  # in place of a rank
FOLDER = "collectives"  # in the run folder
FILES_MAX = 1000  # collectives outside of trainings whose values stay there, for workers that come later
FILE_BYTES_MAX = 16 << 20
SHARE_FILES_MAX = 100_000  # the same, once the ranks have divided an evaluation
SHARE_BYTES_MAX = 256 << 20  # of all these files of a rank
BLOCK_BYTES = 4096  # the disk space of a small file
FIRST_POLL_S = 1e-3
DIVIDED = "divided"  # the journal's key for a collective's values in or after an evaluation divided by rank
ALL_HAVE_COME = {DIVIDED: None}  # the journal's entry for a place where the ranks have divided some work
LACKS_SHARE = (
    "lacks the share of a rank that has failed after the training; evaluate before `end_training`, where the job waits "
    "for a replacement"
)
TOO_LARGE = ("outside of a training, a worker sends at most {limit_mb} MB", "pass larger values through a file")
SHARE_TOO_LARGE = (
    f"before the first training, a rank's evaluations send at most {SHARE_BYTES_MAX >> 20} MB in all",
    "gather sums in place of predictions, or evaluate fewer samples there",
)
SAME_ORDER = "let all ranks call the same collectives in the same order"
OFFER = "evaluation"  # the kind of all calls of `Collectives.offer`, whose callers compare their names themselves
NEEDS_RANK = "{call} needs a rank that has failed after the training"
OF_EVALUATION_MAX = 1 << 16  # journal bytes per collective of an evaluation; larger values keep only their shapes


def launched_rank() -> int:
    """Return the rank from the launcher. A standby has that of another worker until it replaces one."""
    return int(rank_variables(int(given_local_rank() or 0), hidden_variables).get("RANK", "0"))


def wait_for_rank(job: Job | None, until: Callable[[], bool] = lambda: False) -> None:
    """Block a standby until it replaces a worker, or until `until` returns true. Other workers don't wait."""
    if not arrival.is_spare():
        return
    if job is None:
        wait_for_local_rank(until)
    else:
        job.member.client.wait_for_local_rank(until)


def shares_folder_with_main(folder: Path) -> bool:
    """Return whether this node sees the first node's run folder: it is that node, or finds several nodes' events."""
    return hidden_variables.get("GROUP_RANK", "0") == "0" or len([*folder.glob(f"{EVENTS_FOLDER}/node-*")]) > 1


def check_storable(call: str, value: Any) -> None:
    """Raise NotElastic if the value given to the collective named `call` can't be sent without pickling."""
    if not states.is_storable(value):
        reason = f"can't send a {type(value).__name__}"
        remedy = "use tensors, arrays, numbers, strings, and lists and dicts of them"
        raise NotElastic("a collective", call, reason, remedy)


def _text_of(call: str, value: Any, bytes_max: int, refusal: tuple[str, str] = TOO_LARGE) -> str:
    """Encode a collective's value as text.

    Raises NotElastic if it can't be sent, or with the reason and remedy in `refusal` if it exceeds `bytes_max`.
    """
    check_storable(call, value)
    if (text := states.as_text(value, bytes_max)) is None:
        reason, remedy = refusal
        raise NotElastic("a collective", call, reason.format(limit_mb=bytes_max >> 20), remedy)
    return text


def _kind_of(call: str) -> str:
    """Return a collective's name without the script's line, as ranks may call the same one at different lines."""
    return call.partition(" at ")[0]


def _check_same_kind(call: str, others: Iterable[str]) -> None:
    """Raise NotElastic if another rank has come to this call with a collective of another kind."""
    for other in others:
        if _kind_of(other) != _kind_of(call):
            raise NotElastic("a collective", call, f"meets {other} of another rank", SAME_ORDER)


def _device() -> torch.device:
    return torch.accelerator.current_accelerator(check_available=True) or torch.device("cpu")


def were_others_divided(loop: Loop) -> bool:
    """Return, while a new worker replays the script, whether the others sharded the next evaluation's data by rank.

    They did while every rank had a worker. A recorded collective tells it also where a rank has failed since the last
    step.
    """
    event = loop.replay.peek(takes_pending=True)
    if event is not None and event.kind == ReplayKind.COLLECTIVE:
        return isinstance(event.values, dict)
    return loop.ranks.are_several or ranks_of(loop).sharded.had_all


def was_loop_divided(loop: Loop) -> bool:
    """Return, while a new worker replays the script, whether the next collective or barrier had data split by rank."""
    event = loop.replay.peek(takes_pending=True)
    if event is not None and event.kind == ReplayKind.RESULT:
        return event.values[0] == ALL_HAVE_COME
    return event is not None and event.kind == ReplayKind.COLLECTIVE and isinstance(event.values, dict)


def note_divided_loop_after(membership: InterimMembership) -> None:
    """Create a marker file that tells later workers that the ranks split their data after this training."""
    if (mark := _mark_of_division(membership)) is not None:
        with suppress(OSError):
            mark.parent.mkdir(exist_ok=True)
            mark.touch()


def was_loop_divided_after(membership: InterimMembership) -> bool:
    return (mark := _mark_of_division(membership)) is not None and mark.exists()


def _mark_of_division(membership: InterimMembership) -> Path | None:
    folder = arrival.first_folder()
    return folder and folder / FOLDER / f"after-{membership.training_index}-{DIVIDED}"


def in_training(
    loop: Loop,
    call: str,
    rank: Callable[[], int],
    value: Any,
    combine: Combine | None = None,
    *,
    is_divided: bool = False,
) -> Values | None:
    """Exchange the value of the collective named `call` among the workers of a training; return the values by rank.

    Survivors repeat the exchange if a worker fails meanwhile, and ask `rank` again, as this worker's may have changed.
    A replay takes the values from the journal. Returns None if they are unknown, or the step will be repeated.
    `is_divided` marks the entry for `was_loop_divided`. With `combine`, and while all ranks are there, the value is a
    tensor that is exchanged in slices. The result then stands under `COMBINED`, and each rank has None.
    """
    replay = loop.replay
    workers = loop.workers
    loop.close_left_step()
    ranks = ranks_of(loop)
    if replay.is_following and not ranks.catch_up.join_here(value):
        entry = replay.take(ReplayKind.COLLECTIVE)
        recorded = replay.decode(entry[DIVIDED] if isinstance(entry, dict) else entry)
        if recorded and len(recorded) < ranks.size:
            ranks.follow_journal(None)
        if ranks.catch_up.is_past_safe_point:
            recorded = ranks.catch_up.take_result(call, value)
        replay.resume()
        return recorded and dict(recorded)
    if loop.is_catching_up:
        return None
    check_storable(call, value)
    if ranks.are_several and loop.status.is_in_step:
        ranks.snapshots.sample_at(call)

    def attempt() -> list[Any]:
        """Try the all-gather once; with `combine` and all ranks present, reduce the tensor slice by slice."""
        activity = f"calls {call.partition(' ')[0]}"
        main_restart.before_collective(loop, activity)
        ranks.sharded.before_collective()
        if combine is None or len(workers.ids) != loop.status.kind.world_size:
            return ranks.gather_by_rank(activity, rank(), value)
        gather = partial(ranks.gather_by_rank, f"{activity}[{value.numel()}]", rank())
        combined = in_slices(value, lambda local_slice: combine([part for _, part in gather(local_slice)]))
        return [[COMBINED, combined], *([other, None] for other in range(len(workers.ids)))]

    try:
        needs_shares = loop.engine.needing_ranks(arrival.initial_workers()) if ranks.has_evaluated else nullcontext()
        with replay.unrecorded(), needs_shares:
            pairs = ranks.meet(attempt) if ranks.are_several else None
            pairs = pairs or workers.run_together(attempt)
    except PeerLost:  # the step will be offered again
        return None
    if ranks.has_evaluated or is_divided:
        replay.record(ReplayKind.COLLECTIVE, lambda: {DIVIDED: replay.encode(pairs, OF_EVALUATION_MAX)})
    else:
        replay.record(ReplayKind.COLLECTIVE, lambda: replay.encode(pairs))
    replay.resume()
    return dict(pairs)


def barrier_in_training(loop: Loop) -> None:
    """Wait for all workers that have the state. There is no result, so the journal gets no event."""
    gather_unrecorded(loop, "barrier", lambda: None)


def gather_unrecorded(loop: Loop, name: str, value: Callable[[], Any]) -> list[Any]:
    """All-gather a JSON value that the script doesn't get, at the call `name`; empty in a worker without the state."""
    loop.close_left_step()
    return [] if loop.is_catching_up else _meet_workers(loop, f"calls {name}", value)


def have_all_come(loop: Loop, name: str, rank: Callable[[], int], size: int) -> bool:
    """Wait for a training's workers at the call `name`, and return whether each of the `size` ranks has a worker.

    Only a true answer is recorded, so a replay gets false from the journal of an earlier release.
    """
    replay = loop.replay
    loop.close_left_step()
    if replay.is_following:
        event = replay.peek(takes_pending=True)
        if event is None or event.kind != ReplayKind.COLLECTIVE or event.values != ALL_HAVE_COME:
            return False
        replay.take(ReplayKind.COLLECTIVE)
    elif not loop.is_catching_up and sorted(_meet_workers(loop, f"calls {name}", rank)) == [*range(size)]:
        replay.record(ReplayKind.COLLECTIVE, lambda: ALL_HAVE_COME)
    else:
        return False
    replay.resume()
    return True


def _meet_workers(loop: Loop, activity: str, value: Callable[[], Any]) -> list[Any]:
    """All-gather a JSON value among the workers that have the training state; empty if the step is aborted."""

    def meet() -> list[Any]:
        main_restart.before_collective(loop, activity)
        return loop.workers.gather(activity, value())

    with suppress(PeerLost), loop.replay.unrecorded():
        return loop.workers.run_together(meet)
    return []


def await_files(run: Path, paths: Collection[Path], call: str) -> None:
    """Wait until other workers have written these files, or have begun the training without them.

    Raises DeadlineExceeded after `elasticity.start_timeout_s`.
    """
    deadline = Deadline(elasticity_of({}, os.environ).start_timeout_s)
    pause_s = FIRST_POLL_S
    while not (all(path.exists() for path in paths) or has_begun(run)):
        if deadline.passed():
            why = "every worker must call it; if one needs longer, raise elasticity.start_timeout_s"
            raise DeadlineExceeded(f"{call} before the training has waited {deadline.timeout_s:g} s: {why}")
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, arrival.POLL_S)


def _calls_in(folder: Path) -> Iterator[str]:
    """Yield the calls with which ranks have come to the collective that has this folder."""
    for path in folder.glob("[0-9]*"):
        with path.open(encoding="utf-8") as file:
            yield file.readline().removesuffix("\n")


@dataclass(eq=False)
class BeforeTraining:
    """Collectives before the first training, when the workers aren't connected yet.

    Each worker leaves a file in the run folder, which restarted workers and standbys find, too. A file's first line
    names the call, and the rest is its value.
    """

    _number: int = 0  # of the last collective that this process has taken part in
    _num_exchanges: int = 0
    _share_bytes_left: int | None = None
    _offer_bytes_left: int = SHARE_BYTES_MAX

    def begin_share(self) -> None:
        """Raise the limits on collectives for an evaluation sharded by rank, which may gather in every batch."""
        if self._share_bytes_left is None:
            self._share_bytes_left = SHARE_BYTES_MAX

    def exchange(self, call: str, value: Any, job: Job | None, *, source: int | None) -> Values | None:
        """Exchange a value through files, and return the values by rank.

        `source` is the only rank whose value is needed, if there is such a rank.
        """
        folder = arrival.first_folder()
        self._num_exchanges += 1
        if folder is None:
            return None
        files_max = FILES_MAX if self._share_bytes_left is None else SHARE_FILES_MAX
        if self._num_exchanges > files_max:
            reason = f"more than {files_max} of them come before the first training"
            raise NotElastic("a collective", call, reason, "send several values in one call")
        if not (arrival.has_one_node() or (source == 0 and shares_folder_with_main(folder))):
            reason = "comes before the training, where several nodes have no links yet"
            remedy = (
                "compute the value on every rank, or broadcast it from rank 0 with a run folder that the nodes share"
            )
            raise NotElastic("a collective", call, reason, remedy)
        ranks = self._ranks_of_node() if source is None else [source]
        texts = self._meet(folder, call, self._text_of(call, value), ranks, job)
        return {rank: states.from_text(text, _device()) for rank, text in texts.items()} or None

    def offer(self, parts: list[Any], job: Job | None) -> Values:
        """All-gather a list of evaluation results through files in the run folder; return the lists by rank.

        These lists have a size limit of their own, so that they leave room for the script's collectives. A list that
        can't be sent arrives empty.
        """
        folder = arrival.first_folder()
        assert folder is not None
        text = states.as_text(parts, self._offer_bytes_left) or ""
        self._offer_bytes_left -= max(len(text), BLOCK_BYTES)
        texts = self._meet(folder, OFFER, text, self._ranks_of_node(), job)
        return {rank: states.from_text(text, _device()) if text else [] for rank, text in texts.items()}

    def _text_of(self, call: str, value: Any) -> str:
        """Encode a collective's value for its file, and raise NotElastic if it exceeds the size limit.

        Once the ranks have divided an evaluation, one limit holds for all values together.
        """
        if self._share_bytes_left is None:
            return _text_of(call, value, FILE_BYTES_MAX)
        text = _text_of(call, value, self._share_bytes_left, SHARE_TOO_LARGE)
        self._share_bytes_left -= len(text)
        return text

    def barrier(self, job: Job | None) -> None:
        """Wait for the workers of this node, and for the main worker if its files are visible here."""
        if (folder := arrival.first_folder()) is not None:
            ranks = {*self._ranks_of_node(), *([0] if shares_folder_with_main(folder) else [])}
            self._meet(folder, describe_call("barrier", calling_frame()), "", ranks, job)

    def _ranks_of_node(self) -> range:
        first = int(hidden_variables.get("RANK", "0")) - int(hidden_variables.get("LOCAL_RANK", "0"))
        return range(first, first + int(hidden_variables.get("LOCAL_WORLD_SIZE", "1")))

    def _meet(self, run: Path, call: str, text: str, ranks: Collection[int], job: Job | None) -> dict[int, str]:
        """Gather through files: write this rank's `text`, wait for the files of `ranks`, and return their texts.

        Once the training has begun, a call that the initial workers have not made gets none.
        """

        def is_over() -> bool:
            folder = run / FOLDER / str(self._number_of(run, call))
            have_come = all((folder / str(rank)).exists() for rank in (*ranks, launched_rank()))
            return (have_come and call in _calls_in(folder)) or has_begun(run)

        if arrival.is_spare() and not is_over():  # a standby may still have to take a failed worker's rank
            wait_for_rank(job, until=is_over)
        number = self._number_of(run, call)
        folder = run / FOLDER / str(number)
        own_path = folder / str(launched_rank())
        if not (has_begun(run) or own_path.exists()):
            folder.mkdir(parents=True, exist_ok=True)
            write_file(own_path, f"{call}\n{text}")
        paths = {rank: folder / str(rank) for rank in ranks}
        await_files(run, paths.values(), call)
        files = {rank: path.read_text("utf-8").split("\n", 1) for rank, path in paths.items() if path.exists()}
        if has_begun(run) and _kind_of(call) not in map(_kind_of, _calls_in(folder)):
            return {}
        _check_same_kind(call, (other for other, _ in files.values()))
        self._number = number
        return {rank: text for rank, (_, text) in files.items()}

    def _number_of(self, run: Path, call: str) -> int:
        """Return the number of the collective to which a call belongs; for an initial worker, that is the next one.

        A later process may leave out calls that its rank has made, as it finds a cache that the script has filled. So
        it goes on to the next collective from the same line, or to the first one to which its rank has yet to come.
        """
        is_over = has_begun(run)
        number = self._number + 1
        while is_over or arrival.has_one_node():  # several nodes may not have agreed on their ranks yet
            folder = run / FOLDER / str(number)
            if is_over and not folder.exists():
                break
            if not (is_over or (folder / str(launched_rank())).exists()) or call in _calls_in(folder):
                return number
            number += 1
        return self._number + 1


class AfterTraining:
    """Collectives after a training, among the workers that have finished it and have not failed since.

    The main worker leaves the values in the run folder for later workers.
    """

    def __init__(self) -> None:
        self._counts = Counter[int]()  # the number of collectives so far, by the index of the next training
        self._divided_before = 0  # that index, if the ranks have divided an evaluation since the last training

    def begin_share(self, membership: InterimMembership) -> None:
        """Note that an evaluation is sharded by rank, so that later collectives raise an error if a rank is missing."""
        self._divided_before = membership.training_index

    def exchange(
        self, membership: InterimMembership, call: str, rank: int, value: Any, source: int | None
    ) -> Values | None:
        """Exchange the value of the collective named `call` after a training, and return the values by rank.

        A worker that has started since the training reads the values that rank 0 has left in the run folder, and gets
        None if there are none. `source` is the only rank whose value is needed, if there is such a rank.

        All workers restart if a needed rank has failed. If they can't, and the rank had a share of an evaluation, this
        raises ConfigError.
        """
        self._counts[membership.training_index] += 1
        number = self._counts[membership.training_index]
        folder = arrival.first_folder()
        path = folder and folder / FOLDER / f"after-{membership.training_index}-{number}"
        if not membership.has_state:
            kind, pairs = states.from_text(path.read_text(), _device()) if path and path.exists() else ("", ())
            return dict(pairs) if kind == _kind_of(call) else None
        pairs = _gather_after(membership, call, _text_of(call, [call, rank, value], VALUE_BYTES_MAX))
        if len(pairs) < len(membership.worker_ids) and source not in dict(pairs):
            restart_after_training(membership, call)
        if len(pairs) < len(membership.worker_ids) and self._divided_before == membership.training_index:
            raise ConfigError("a collective", call, LACKS_SHARE)
        is_kept = rank == 0 and number <= FILES_MAX
        if path and is_kept and (text := states.as_text([_kind_of(call), pairs], FILE_BYTES_MAX // 16)):
            with suppress(OSError):
                path.parent.mkdir(exist_ok=True)
                write_file(path, text)
        return dict(pairs)


def _gather_after(membership: InterimMembership, call: str, text: str) -> list[Any]:
    """Gather each worker's `text`, which encodes its call, rank and value; return the pairs of rank and value."""
    texts = main_tasks.meetings(membership).gather(call, text.encode())
    contributions = [states.from_text(other.decode(), _device()) for other in texts]
    _check_same_kind(call, (other for other, _, _ in contributions))
    return [[rank, value] for _, rank, value in contributions]


def restart_after_training(membership: InterimMembership, call: str) -> None:
    """Restart all workers from the last step, as `call` needs a failed rank; return if they can't. Collective."""

    def gather(value: Any) -> list[Any]:
        return [*map(json.loads, main_tasks.meetings(membership).gather("a restart", json.dumps(value).encode()))]

    ranks = last_ranks()
    restart_from_last_step(None if ranks is None else ranks.last_step, NEEDS_RANK.format(call=call), gather)


def offer_after_training(membership: InterimMembership, rank: int, parts: list[Any]) -> Values:
    """All-gather a list of evaluation results among the workers that survive a training; return the lists by rank.

    A list that can't be sent arrives empty. Workers that start later don't come here, so nothing is counted or left
    for them.
    """
    text = states.as_text([OFFER, rank, parts], VALUE_BYTES_MAX) or _text_of(OFFER, [OFFER, rank, []], VALUE_BYTES_MAX)
    return dict(_gather_after(membership, OFFER, text))


def check_none_has_failed() -> None:
    """Raise ConfigError if a worker has failed, so that an evaluation after the training lacks that rank's batches.

    A rank calls this after its own batches. It waits for nobody, as a worker may evaluate alone.
    """
    membership = interim_membership()
    if membership is None or not membership.has_state:
        return
    with suppress(PeerLost):
        membership.communicator.poll()
    if membership.gone().difference(membership.client.newest_view.departed):
        raise ConfigError("an evaluation", "incomplete", LACKS_SHARE)


def are_equal(values: Collection[Any]) -> bool:
    return len({states.as_text(value, sys.maxsize) for value in values}) == 1
