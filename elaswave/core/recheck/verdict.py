"""Diagnose why two workers had different gradients for one batch (pure).

In an inquiry, all workers compute that batch twice, and a third time while their operations are recorded. The
repetitions show whose results are stable. The records show where they diverge: another result for the same arguments
proves a faulty processor, while other operations or arguments are caused by the script.

No worker is expelled without proof: a false alarm is worse than a fault that is found later.

The causes are:

- `processor`: on one of three or more workers, an operation has another result for the same arguments; the job rolls
  back. Or one worker's weights differ in under a quarter of a parameter, not by its script; then nothing is repeated.
- `once`: the wrong result doesn't recur. The worker stays until its 6th time among 3 workers, 3rd among 10, or 2nd
  among 100. The main worker stays until an operation proves the fault.
- `undecided`: there is no majority, or a second faulty processor within 1,000 steps.
- `new worker`: a new worker runs other operations or arguments.
- `script`: another worker does so, as under `if job.is_main:`. A fault outside of torch, as in numpy, counts as this.
- `kernel`: several workers don't repeat their results, or differ only in compiled code.
- `machine`: the CPU, threads, driver or settings differ.

After the last two, the last digits depend on which worker computes what. With two workers or a sharded model, a fault
that comes and goes in step 1, 2, 4, 8 and so on ends the job, as a batch that doesn't repeat its gradients.
"""

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum

FALSE_ALARM = 0.01  # the chance that noise on all workers hits one of them so often that it counts as faulty
STRIKES_ALONE = 3
STRIKES_UNPROVED = 30  # inquiries in which a faulty processor would have shown in some operation
FEW_ELEMENTS = 0.25  # a script that updates a parameter in another way on one worker changes a larger share of it

Strikes = Mapping[str, Sequence[int]]  # by worker id, the steps in which it had a transient mismatch


class Cause(StrEnum):
    PROCESSOR = "processor"  # the suspect leaves, and its device gets no other worker
    ONCE = "once"  # the suspect stays, and the step is recomputed
    UNDECIDED = "undecided"  # some processor is faulty, and no majority tells which: the job ends
    NEW_WORKER = "new worker"  # the suspects have joined later, and leave again
    SCRIPT = "script"  # the job ends, unless its script is unedited
    KERNEL = "kernel"  # for this cause and the next nobody leaves, and batches aren't compared any more
    MACHINE = "machine"


class Divergence(StrEnum):
    """How a worker's recorded operations differ from those of the reference."""

    NONE = "none"
    RESULT = "result"
    OPERATIONS = "operations"


@dataclass(frozen=True, slots=True, kw_only=True)
class RecomputeReport:
    """What one worker has found for the batch of an inquiry.

    Attributes:
        may_have_other_causes: a wrong result here needn't be the processor's fault, as on the main worker, where
            scripts do more.
        seniority: a number that is equal for workers that have joined together, and higher for later ones.
        is_new: the worker has just joined.
        machine: all that changes results without any fault, such as the kind of processor.
        earlier: digests of its gradients in the check that has led to the inquiry; none if it had no part in that.
        repeated: digests of its gradients in the inquiry.
    """

    worker_id: str
    may_have_other_causes: bool = False
    seniority: int = 0
    is_new: bool = False
    machine: str = ""
    earlier: Sequence[int] = ()
    repeated: Sequence[int]
    divergence: Divergence = Divergence.NONE

    @property
    def is_steady(self) -> bool:
        """Whether this worker got the same gradients each time that it repeated the batch."""
        return len(set(self.repeated)) == 1

    def agrees_with(self, other: RecomputeReport) -> bool:
        """Return whether all of this worker's digests of the batch equal the first one that `other` has repeated."""
        return {*self.earlier, *self.repeated} == {other.repeated[0]}


@dataclass(frozen=True, slots=True)
class Verdict:
    cause: Cause
    suspects: tuple[str, ...] = ()


def disputed_batch(results: Sequence[Mapping[str, Sequence[int]]]) -> int | None:
    """Return the first batch that has two different digests, or None.

    `results` has each worker's digests, by the number of the batch.
    """
    return min((number for number, digests in _by_batch(results).items() if len(set(digests)) > 1), default=None)


def count_compared(results: Sequence[Mapping[str, Sequence[int]]]) -> int:
    """Return how many batches were computed more than once, given each worker's digests by batch number."""
    return sum(len(digests) > 1 for digests in _by_batch(results).values())


def unchecked(results: Sequence[Mapping[str, Sequence[int]]]) -> list[int]:
    """Return the workers that have results, but none for a batch that another worker has computed, too."""
    num_workers = Counter(number for of_worker in results for number in of_worker)
    return [
        worker
        for worker, of_worker in enumerate(results)
        if of_worker and all(num_workers[number] == 1 for number in of_worker)
    ]


def _by_batch(results: Sequence[Mapping[str, Sequence[int]]]) -> dict[int, list[int]]:
    """Group all workers' gradient hashes by batch number, so that repeated computations of a batch can be compared."""
    merged = dict[int, list[int]]()
    for of_worker in results:
        for number, digests in of_worker.items():
            merged.setdefault(int(number), []).extend(digests)
    return merged


def reference_of(testimonies: Sequence[RecomputeReport]) -> RecomputeReport:
    """Return the worker's results (a testimony) that serve as the reference for a batch with mismatching gradients.

    They are those of the oldest worker among those that reproducibly get the most common result.
    """
    steady = [testimony for testimony in testimonies if testimony.is_steady] or testimonies
    votes = Counter(testimony.repeated[0] for testimony in steady)
    return min(steady, key=lambda testimony: (-votes[testimony.repeated[0]], testimony.seniority))


def speaker_of(team: Sequence[RecomputeReport]) -> RecomputeReport:
    """Return the testimony that stands for a team of workers that have computed a batch together.

    It is that of a worker with a faulty operation, or else the first.
    """
    return next((testimony for testimony in team if testimony.divergence is Divergence.RESULT), team[0])


def with_teammates(verdict: Verdict, teams: Collection[Sequence[RecomputeReport]]) -> Verdict:
    """Add a suspect's teammates to the verdict if no recorded operation tells which of them is at fault.

    A team is the workers that compute one batch together. Users must then test them all.
    """
    if verdict.cause not in (Cause.ONCE, Cause.UNDECIDED):
        return verdict
    teammates = {
        team[0].worker_id: _ids(team) for team in teams if speaker_of(team).divergence is not Divergence.RESULT
    }
    suspects = [worker_id for suspect in verdict.suspects for worker_id in teammates.get(suspect, (suspect,))]
    return Verdict(verdict.cause, tuple(suspects))


def judge(testimonies: Sequence[RecomputeReport], strikes: Strikes) -> Verdict | None:
    """Diagnose why workers got different gradients for one batch; return the cause and the suspected workers.

    The result is None if all agree now, as the deviating worker has failed since.

    `testimonies` has each worker's results from repeating the batch, `strikes` its earlier transient mismatches.
    """
    reference = reference_of(testimonies)
    dissenters = [testimony for testimony in testimonies if not testimony.agrees_with(reference)]
    if not dissenters:
        return None
    if not reference.is_steady:  # no worker can repeat its own result
        return Verdict(Cause.KERNEL, _ids(dissenters))
    if all(dissenter.machine != reference.machine for dissenter in dissenters):
        return Verdict(Cause.MACHINE, _ids(dissenters))
    # If the dissenters never get the reference's result, their recorded operations may tell why.
    if all(reference.repeated[0] not in dissenter.repeated for dissenter in dissenters):
        if any(dissenter.divergence is Divergence.OPERATIONS for dissenter in dissenters):
            return _judge_scripts(testimonies, dissenters)
        if all(dissenter.divergence is Divergence.RESULT for dissenter in dissenters):
            return _judge_processors(testimonies, dissenters, strikes)
        if any(dissenter.is_steady for dissenter in dissenters):  # only where nothing is recorded, as in compiled code
            return Verdict(Cause.KERNEL, _ids(dissenters))
    verdict = judge_unproved(_ids(dissenters), strikes, len(testimonies))
    suspect = dissenters[0]
    is_doubtful = suspect.may_have_other_causes and suspect.divergence is not Divergence.RESULT
    if verdict.cause is Cause.PROCESSOR and is_doubtful:
        is_patient = len(strikes[suspect.worker_id]) < STRIKES_UNPROVED
        return Verdict(Cause.ONCE if is_patient else Cause.SCRIPT, verdict.suspects)
    return verdict


def _judge_scripts(testimonies: Sequence[RecomputeReport], dissenters: Sequence[RecomputeReport]) -> Verdict:
    """Return the verdict for workers whose scripts ran different operations: new workers, or the script itself.

    `testimonies` are all workers' results for one batch, and `dissenters` those that differ from the majority.

    The oldest workers have the script's true state, however few they are.
    """
    seniority = min(testimony.seniority for testimony in testimonies)
    oldest = [testimony for testimony in testimonies if testimony.seniority == seniority]
    if not all(testimony.agrees_with(oldest[0]) for testimony in oldest):
        return Verdict(Cause.SCRIPT, _ids(dissenters))
    stale = [testimony for testimony in testimonies if not testimony.agrees_with(oldest[0])]
    is_new = all(testimony.is_new for testimony in stale)
    return Verdict(Cause.NEW_WORKER, _ids(stale)) if is_new else Verdict(Cause.SCRIPT, _ids(dissenters))


def _judge_processors(
    testimonies: Sequence[RecomputeReport], dissenters: Sequence[RecomputeReport], strikes: Strikes
) -> Verdict:
    """Return the verdict for workers on which some operation has given other results for the same arguments.

    `testimonies` are all workers' results, and `dissenters` those that differ from the majority. `strikes` lists each
    worker's earlier transient mismatches.
    """
    suspects = _ids(dissenters)
    if strikes.keys() - set(suspects):  # other workers had mismatches, too, so the hardware isn't to blame
        return Verdict(Cause.KERNEL, suspects)
    if len(dissenters) == 1 and len(testimonies) > 2:  # at least two workers outvote one
        return Verdict(Cause.PROCESSOR, suspects)
    if all(dissenter.is_new for dissenter in dissenters):
        return Verdict(Cause.NEW_WORKER, suspects)
    if all(dissenter.is_steady for dissenter in dissenters):
        return Verdict(Cause.UNDECIDED, _ids(testimonies))
    return judge_unproved(suspects, strikes, len(testimonies))


def judge_unproved(suspects: Collection[str], strikes: Strikes, num_workers: int) -> Verdict:
    """Return the likely cause of a mismatch of results that didn't recur when the batch was repeated.

    `strikes` lists each worker's earlier such mismatches. A processor is blamed if they keep hitting one worker, and
    never another.
    """
    if len({*suspects, *strikes}) > 1:
        return Verdict(Cause.KERNEL, tuple(suspects))
    (suspect,) = suspects
    if len(strikes.get(suspect, ())) + 1 < strikes_until_faulty(num_workers):
        return Verdict(Cause.ONCE, (suspect,))
    return Verdict(Cause.PROCESSOR if num_workers > 1 else Cause.UNDECIDED, (suspect,))


def strikes_until_faulty(num_workers: int) -> int:
    """Return how many transient mismatches of one worker alone make it count as faulty; see `FALSE_ALARM`."""
    if num_workers == 1:
        return STRIKES_ALONE
    # After the first, each random mismatch hits the same worker with the chance 1 / num_workers. The rounding keeps a
    # float's error from raising the ceiling.
    return 1 + math.ceil(round(math.log(1 / FALSE_ALARM, num_workers), 9))


def outvoted(digests: Sequence[str]) -> int | None:
    """Return the index of the one worker whose digest differs from that of two or more others, or None.

    A digest that isn't known is empty.
    """
    votes = Counter(filter(None, digests)).most_common()  # pairs of digest and count, the majority first
    if len(votes) != 2 or votes[0][1] < 2 or votes[1][1] != 1:
        return None
    return digests.index(votes[1][0])


def outvoted_owner(
    announced: Sequence[int], copies: Sequence[Mapping[int, int]], conditions: Sequence[str]
) -> tuple[int, int] | None:
    """Return the one worker whose shard differs from two or more agreeing snapshots of it, and their digest.

    The result is None unless there is exactly one such worker.

    Args:
        announced: for each worker, the digest of its own shard.
        copies: for each worker, the digests of its snapshots by owner.
        conditions: for each worker, all that changes results without any fault.
    """
    outvoted_owners = list[tuple[int, int]]()
    for owner, digest in enumerate(announced):
        holders = [holder for holder, held in enumerate(copies) if owner in held]
        digests = {copies[holder][owner] for holder in holders}
        are_alike = all(conditions[holder] == conditions[owner] for holder in holders)
        if len(holders) > 1 and len(digests) == 1 and digest not in digests and are_alike:
            outvoted_owners.append((owner, digests.pop()))
    return outvoted_owners[0] if len(outvoted_owners) == 1 else None


def wrong_shares(parts: Sequence[Sequence[int]], totals: Sequence[int]) -> list[int]:
    """Return the workers whose share of the reduction isn't the sum of its parts; digests are linear modulo 2**64.

    Args:
        parts: for each worker, the digests of what it has added to each share.
        totals: for each worker, the digest of the share that it has summed.
    """
    expected = [sum(column) % (1 << 64) for column in zip(*parts, strict=True)]
    return [worker for worker, total in enumerate(totals) if total != expected[worker]]


def _ids(testimonies: Sequence[RecomputeReport]) -> tuple[str, ...]:
    return tuple(testimony.worker_id for testimony in testimonies)
