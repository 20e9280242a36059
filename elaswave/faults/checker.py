"""Checks from its run folder alone that a run kept all promises; shares only the format of events with the job."""

import math
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence, Sized
from dataclasses import dataclass
from enum import StrEnum
from itertools import accumulate, chain, dropwhile, groupby, pairwise
from pathlib import Path

from elaswave.base.clock import SYSTEM
from elaswave.faults.resource_leaks import find_leaks
from elaswave.faults.run_record import Event, RunRecord, read_record
from elaswave.faults.sample_ledger import audit_samples
from elaswave.run.events import Kind, StepPart

TOLERANCE_S = 10.0  # tolerance on top of every deadline, as a busy machine may notice late that it has passed

WRITE_DELAY_S = 1.0  # all processes of a live run have written their events that are older than this

PARTS = frozenset(StepPart)
ENTERED = (Kind.JOINED, Kind.RECOVERY, Kind.STEP_COMMITTED)  # events of a worker that have the number of its view


class Rule(StrEnum):
    LEDGER = "ledger"  # every micro-batch of every step counts exactly once, and no commit or sample is lost
    DIGESTS = "digests"  # all workers have the same bits, and those of the run without faults
    SURVIVORS = "survivors"  # a survivor keeps its rank, process and memory
    VIEWS = "views"  # views follow one another, and all go on in one line of them
    PRIMARIES = "primaries"  # only one primary leads at a time
    DEADLINES = "deadlines"  # nobody waits for longer than it may
    LEFTOVERS = "leftovers"  # no process, socket or shared memory outlives the run


@dataclass(frozen=True, slots=True, kw_only=True)
class RuleVerdict:
    rule: Rule
    looked_at: str  # what was checked, such as `20 steps`; empty if there was nothing
    violations: tuple[str, ...]  # one line each


def check(
    folder: str | Path, *, reference: Mapping[int, str] | None = None, over: bool = True
) -> tuple[RuleVerdict, ...]:
    """Check from a run's events that it kept all guarantees, and return a verdict for each rule.

    `reference` has each step's state digest in a run without faults. If the run is `over`, leaked processes, sockets
    and shared memory are violations, too.
    """
    record = read_record(Path(folder), math.inf if over else SYSTEM.wall() - WRITE_DELAY_S)
    return tuple(_verdicts(record, reference, over))


def _verdicts(record: RunRecord, reference: Mapping[int, str] | None, over: bool) -> Iterator[RuleVerdict]:
    """Check each rule on a run's events, and yield its violations; check for leaked processes only if it is `over`.

    `reference` has the digest of each step of a run without faults.
    """
    steps = _count(record.all_commits, "step")
    workers = _count(record.workers, "worker process", "worker processes")
    primaries = _count({view["node_id"] for view in record.all(Kind.VIEW)}, "coordinator")
    num_earlier, sample_violations = audit_samples(record)
    earlier = f", after {_count(range(num_earlier), 'earlier run')}" if steps and num_earlier else ""
    skipped = f" ({len(record.skipped_steps)} skipped)" if record.skipped_steps else ""
    results = {
        Rule.LEDGER: (steps + skipped + earlier, chain(_accounting_violations(record), sample_violations)),
        Rule.DIGESTS: (
            steps + (" and a reference" if steps and reference is not None else ""),
            _digest_violations(record, reference),
        ),
        Rule.SURVIVORS: (workers, _survivor_violations(record)),
        Rule.VIEWS: (_count(record.views, "set of workers", "sets of workers"), _view_violations(record)),
        Rule.PRIMARIES: (primaries, _primary_violations(record)),
        Rule.DEADLINES: (workers, _deadline_violations(record)),
    }
    if over:
        results[Rule.LEFTOVERS] = (_count(record.processes, "process", "processes"), find_leaks(record))
    for rule, (looked_at, rule_violations) in results.items():
        yield RuleVerdict(rule=rule, looked_at=looked_at, violations=tuple(rule_violations))


def _count(items: Sized, noun: str, plural: str = "") -> str:
    number = len(items)
    return "" if not number else f"{number} {noun if number == 1 else plural or noun + 's'}"


class Digests(Mapping[int, str]):
    """The state digest of each committed step of a run, for use as a `reference`; they take no memory."""

    def __init__(self, folder: str | Path) -> None:
        self._record = read_record(Path(folder))

    def __getitem__(self, step: int) -> str:
        if commits := self._record.trusted_commits_of(step):
            return commits[-1]["digest"]
        raise KeyError(step)

    def __iter__(self) -> Iterator[int]:
        return filter(self._record.trusted_commits_of, self._record.all_commits)

    def __len__(self) -> int:
        return sum(1 for _ in self)


def digests(folder: str | Path) -> dict[int, str]:
    return dict(Digests(folder))


def violations(verdicts: Sequence[RuleVerdict]) -> list[str]:
    return [f"{verdict.rule}: {text}" for verdict in verdicts for text in verdict.violations]


def _accounting_violations(record: RunRecord) -> Iterator[str]:
    """Yield the violations of the rule that every micro-batch of every step counts once, and no commit is lost."""
    yield from _missing_steps(record)
    size = record.settings.training.train_batch_size // record.settings.training.micro_batch_size
    for step, commits in groupby(record.commits, lambda commit: commit["step"]):
        # A ballot is a worker's record of what it has contributed to a step; its "gradients" are rows of (micro-batch,
        # start layer, stop layer).
        for epoch in sorted({commit["voted"] for commit in commits}):
            counted = record.counted_ballots(step, epoch)
            expected = next((ballot["of"] for ballot in counted if "of" in ballot), size)  # the step's micro-batches
            for text in _miscounted(counted, expected, record.num_layers):
                yield f"step {step}, voted in epoch {epoch}: {text}"
    yield from _lost_commits(record)


def _missing_steps(record: RunRecord) -> Iterator[str]:
    """Yield a message for each gap in the committed steps, except before a checkpoint that the script has loaded."""
    stretches = sorted((first["step"], first["last_step"]) for first in record.stretches)
    if any(event.get("reason") == "finished" for event in record.all(Kind.LEFT)):
        end = record.settings.training.steps + 1
        stretches.append((end, end))
    loaded = _steps_after_loading(record)
    newest = stretches[0][0] - 1 if stretches and record.settings.checkpoint.resume else 0
    for first, last in stretches:
        if first > newest + 1 and first not in loaded:
            yield f"nobody has committed steps {newest + 1} to {first - 1}"
        newest = max(newest, last)


def _steps_after_loading(record: RunRecord) -> set[int]:
    """Return the steps that follow a checkpoint which the script has loaded itself."""
    return {event["step"] for event in record.stretches if event.get("loaded")}


def _miscounted(ballots: Sequence[Event], num_micro_batches: int, num_layers: int) -> Iterator[str]:
    """Yield a message for each micro-batch whose loss or gradients don't count exactly once in a step.

    The `ballots` are the events in which the workers say what they contribute to that step.
    """
    losses = Counter(micro_batch for ballot in ballots for micro_batch in ballot["losses"])
    gradients = Counter(
        (micro_batch, layer)
        for ballot in ballots
        for micro_batch, start, stop in ballot["gradients"]
        for layer in range(start, stop)
    )
    for micro_batch in sorted({*range(num_micro_batches), *losses, *(counted for counted, _ in gradients)}):
        expected = int(micro_batch < num_micro_batches)
        if losses[micro_batch] != expected:
            yield f"the loss of micro-batch {micro_batch} counts {losses[micro_batch]} times"
        wrong = {layer: times for layer in range(num_layers) if (times := gradients[micro_batch, layer]) != expected}
        if wrong:
            yield f"gradients of micro-batch {micro_batch} count (layer: times) {wrong}"


def _lost_commits(record: RunRecord) -> Iterator[str]:
    """Yield the violations of the rule that a worker commits every step in order.

    A recovery may take back at most one step.
    """
    loaded = _steps_after_loading(record)
    newest: dict[int, int] = {}  # by view, the newest step that was committed in it
    for event in record.stretches:
        newest[event["epoch"]] = max(event["last_step"], newest.get(event["epoch"], 0))
    epochs = sorted(newest)
    newest_before = [*accumulate((newest[epoch] for epoch in epochs), max, initial=0)]
    for worker_id, worker in record.workers.items():
        last_step = None
        adopted_step = None  # that others had committed when this worker recovered; it may record that afterwards
        for event in worker.events:
            if event["kind"] == Kind.STEP_COMMITTED:
                if last_step is not None and event["step"] not in (last_step + 1, adopted_step, *loaded):
                    yield f"worker {worker_id} commits step {event['step']} after step {last_step}"
                last_step = event["last_step"]
                adopted_step = None
            elif event["kind"] == Kind.RECOVERY and not _is_restart_from_checkpoint(record, event):
                if last_step is not None and event["step"] == last_step + 1:
                    adopted_step = event["step"]
                last_step = event["step"]
                epoch = event["epoch"]
                before = newest_before[bisect_left(epochs, epoch)]
                if last_step < before - 1:
                    problem = f"step {before} was committed, epoch {epoch} begins from step {last_step}"
                    yield f"{problem} on worker {worker_id}"


def _is_restart_from_checkpoint(record: RunRecord, recovery: Event) -> bool:
    """Return whether a recovery is the first view of a worker that resumes or goes back to a checkpoint.

    In that view, the worker has not read the checkpoint yet.
    """
    follows_rollback = any(rollback["epoch"] < recovery["epoch"] for rollback in record.all(Kind.WENT_BACK))
    return recovery["step"] == 0 and (follows_rollback or bool(record.settings.checkpoint.resume))


def _digest_violations(record: RunRecord, reference: Mapping[int, str] | None) -> Iterator[str]:
    """Yield a message for each step in which workers differ in digest or loss, or differ from the reference.

    With exact numerics, every execution of a step has the same bits on every worker. Without a reference, steps that a
    faulty worker may have corrupted are reported, too.
    """
    exact = record.settings.training.numerics != "fast"
    for event in record.all(Kind.REVIEWED):
        if event.get("doubtful_from") is not None and reference is None:
            yield f"steps from {event['doubtful_from']} on may be corrupted, as a worker was faulty"
    for step in record.skipped_steps:
        skipping = [commit for commit in record.trusted_commits_of(step) if commit.get("skipped")]
        before = record.trusted_commits_of(step - 1)[-1:]
        if before and any(commit["digest"] != before[0]["digest"] for commit in skipping if exact):
            yield f"step {step} was skipped, but has changed the state"
    for step in record.all_commits:
        workers_by_bits: dict[int, dict[tuple[str, str], str]] = {}
        for event in record.trusted_commits_of(step):
            view = 0 if exact else event["voted"]  # fast numerics may differ between views
            workers_by_bits.setdefault(view, {}).setdefault((event["digest"], repr(event["loss"])), event["worker_id"])
        for _, worker_by_result in sorted(workers_by_bits.items()):
            if len(worker_by_result) > 1:
                yield f"step {step}: workers {', '.join(worker_by_result.values())} have different digests"
            for (digest, _), worker_id in worker_by_result.items():
                expected = digest if reference is None else reference.get(step, "no such step")
                if (digest or exact) and expected != digest:
                    yield f"step {step}: worker {worker_id} has {digest}, the reference {expected}"


def _survivor_violations(record: RunRecord) -> Iterator[str]:
    """Yield the violations of the rule that a worker keeps its rank, process and memory in all its views."""
    ranks: dict[str, tuple[int, int]] = {}  # by worker id, its first rank and pid
    for epoch, published in record.views.items():
        for rank, worker_id, pid in published[0]["members"]:
            if ranks.setdefault(worker_id, (rank, pid)) != (rank, pid):
                before = "rank {} in process {}".format(*ranks[worker_id])
                yield f"worker {worker_id} had {before}, in epoch {epoch} it has rank {rank} in process {pid}"
    for worker_id, worker in record.workers.items():
        join_events = [event for event in worker.events if event["kind"] == Kind.JOINED]
        if len(join_events) > 1:
            yield f"worker {worker_id} has joined {len(join_events)} times"
        pids = worker.pids
        if len(pids) > 1 or ranks.get(worker_id, (0, join_events[0]["pid"]))[1] not in pids:
            yield f"worker {worker_id} has been in processes {sorted(pids)}"
        for event in worker.events:
            if event["kind"] == Kind.RECOVERY and event["memory"] != join_events[0]["memory"]:
                yield f"worker {worker_id} has lost its memory before epoch {event['epoch']}"


def _view_violations(record: RunRecord) -> Iterator[str]:
    """Yield the violations of the rule that workers continue together only in views that follow from one another."""
    follows = {epoch: published[0]["follows"] for epoch, published in record.views.items()}
    members = {epoch: _worker_ids(published[0]) for epoch, published in record.views.items()}
    for epoch, published in record.views.items():
        ranks = [rank for rank, _, _ in published[0]["members"]]
        if ranks != sorted(set(ranks)) or len(members[epoch]) != len(ranks):
            yield f"view {epoch} has a rank or a worker twice, or not in order: {published[0]['members']}"
        if follows[epoch] >= epoch or (follows[epoch] and follows[epoch] not in follows):
            yield f"view {epoch} follows view {follows[epoch]}"
    if not follows:
        return
    for worker_id, worker in record.workers.items():
        entered = [event["epoch"] for event in worker.events if event["kind"] in ENTERED]
        if any(later < earlier for earlier, later in pairwise(entered)):
            yield f"worker {worker_id} goes back to an earlier view: {entered}"
        for epoch in dict.fromkeys(entered):
            if worker_id not in members.get(epoch, ()):
                yield f"worker {worker_id} is in epoch {epoch}, in which no view has it"
    yield from _split_brain_violations(sorted({event["epoch"] for event in record.all(Kind.STEP_COMMITTED)}), follows)


def _worker_ids(view: Event) -> set[str]:
    return {worker_id for _, worker_id, _ in view["members"]}


def _split_brain_violations(epochs_with_commits: Sequence[int], follows: Mapping[int, int]) -> Iterator[str]:
    """Yield a message for each split brain: a membership view with commits doesn't descend from the previous such view.

    `epochs_with_commits` has the numbers of the views with commits, and `follows` maps each view to its predecessor.
    """
    for earlier, later in pairwise(epoch for epoch in epochs_with_commits if epoch in follows):
        ancestor = later
        while ancestor > earlier:
            ancestor = min(follows.get(ancestor, 0), ancestor - 1)  # always goes down, even if the record has a cycle
        if ancestor != earlier:
            yield f"steps were committed in views {earlier} and {later}, though {later} does not follow from {earlier}"


def _primary_violations(record: RunRecord) -> Iterator[str]:
    """Yield the violations of the rule that one primary leads at a time: a view published twice, or an older term."""
    for epoch, published in record.views.items():
        if len(published) > 1:
            nodes = ", ".join(str(view["node_id"]) for view in published)
            yield f"epoch {epoch} was published {len(published)} times, by nodes {nodes}"
    # a primary may die before it publishes a view, and then nobody has entered it
    entered = {event["epoch"] for kind in ENTERED for event in record.all(kind)}
    for (earlier, before), (later, after) in pairwise((epoch, views[0]) for epoch, views in record.views.items()):
        if after["term"] < before["term"] and later in entered:
            yield f"view {later} is of term {after['term']}, view {earlier} before it of term {before['term']}"


def _deadline_violations(record: RunRecord) -> Iterator[str]:
    """Yield the violations of the rule that no wait is longer than its limit, judged by gaps in members' events."""
    elastic = record.settings.elasticity
    operation_s = elastic.collective_timeout_s
    recovery_s = operation_s + elastic.wait_for_workers_s + elastic.start_timeout_s

    def limit_s(event: Event) -> float:
        """Return how long a worker may be silent next to this event: shorter within a step than in a recovery."""
        computing = event["kind"] in (Kind.BALLOT, Kind.STEP_COMMITTED) or str(event.get("name")) in PARTS
        return operation_s if computing else recovery_s

    stopped_pids = {event["target_pid"] for event in record.all(Kind.FAULT) if event["what"] in ("stop", "hold")}
    last = next(reversed(list(record.views.values())), None)
    remaining = _worker_ids(last[0]) if last else set()
    for worker_id, worker in record.workers.items():
        if worker.pids & stopped_pids:
            continue
        for waited_s, after in worker.silences:
            if waited_s > (allowed_s := limit_s(after)) + TOLERANCE_S:
                name = after.get("name", after["kind"])
                yield f"worker {worker_id} was silent for {waited_s:.1f} s before {name}, {allowed_s:g} s are allowed"
        ended = worker.last["kind"] in (Kind.LEFT, Kind.ERROR) and not worker.last.get("is_warning")
        silent_s = record.newest_t - worker.last["t"]
        if worker_id in remaining and not ended and silent_s > limit_s(worker.last) + TOLERANCE_S:
            yield f"worker {worker_id} was not heard of in the last {silent_s:.1f} s of the run"
        yield from (
            f"worker {worker_id} gave up: {event['message']}"
            for event in dropwhile(lambda event: event["kind"] != Kind.JOINED, worker.events)
            if event["kind"] == Kind.ERROR and "DeadlineExceeded" in event["message"]
        )
