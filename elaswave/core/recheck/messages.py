"""Messages about silent data corruption: where it was, its cause, and the remedy."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum

from elaswave.core.recheck.verdict import Cause, Verdict
from elaswave.launch.worker.status import this_worker

BURN_IN = "elaswave doctor --burn-in 600"
NOT_COMPARED = "Nobody leaves, and batches aren't compared any more"


class Subject(StrEnum):
    GRADIENTS = "gradients"
    WEIGHTS = "weights"
    SUMS = "sums"


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """A verdict, and the result that it is about; `operation` and `place` are where the difference begins."""

    verdict: Verdict
    subject: Subject
    step: int
    batch: int | None = None
    parameter: str = ""
    operation: str = ""
    place: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerProfile:
    """A worker as messages name it; `joined`: the last step that was committed without it."""

    rank: int
    host: str
    device: str
    machine: str
    joined: int

    def __str__(self) -> str:
        return f"rank {self.rank} (host {self.host}, {self.device})"


def describe(finding: Finding, suspects: Sequence[WorkerProfile], others: Sequence[WorkerProfile]) -> str:
    """Return the user's message about workers whose results differ: who, in what, the cause, and the remedy."""
    who = (" or " if finding.verdict.cause is Cause.ONCE else ", ").join(map(str, suspects))
    what = _result_of(finding)
    where = f", first in {finding.operation}" if finding.operation else ""
    where += f" at {finding.place}" if finding.place else ""
    match finding.verdict.cause:
        case Cause.PROCESSOR:
            return (
                f"silent data corruption: {who} has computed wrong {what}{where}; {len(others)} others agree. It "
                f"leaves the job, and no other worker gets this device. Take it out of service, or test it: {BURN_IN}"
            )
        case Cause.ONCE:
            return (
                f"{who} has computed wrong {what}, which doesn't repeat; the step is recomputed. If that keeps "
                "happening to this worker alone, its processor is faulty"
            )
        case Cause.UNDECIDED if finding.subject is Subject.WEIGHTS and not others:
            return (
                f"workers get different {what} from the same gradients, and too few workers agree to continue. An "
                "optimizer that sums over all parameters, or draws random numbers, can't step shards: see "
                f"docs/sharded.md#optimizers. If yours does neither, test {who} with `{BURN_IN}`"
            )
        case Cause.UNDECIDED:
            return (
                f"a processor computes wrong {what}{where}, and too few workers agree to continue without it. Test "
                f"{who} with `{BURN_IN}`; earlier steps may be wrong, too"
            )
        case Cause.NEW_WORKER:
            keep = ", see docs/replacements.md#new-workers" if this_worker.knows_rank else ": give that to job.keep"
            return (
                f"the new worker of {who} has other {what} than the older ones{where}. It doesn't join, and the others "
                f"continue. Its script lacks something that theirs has got in the steps before{keep}. "
                f"Otherwise test its processor: {BURN_IN}"
            )
        case Cause.SCRIPT:
            return (
                f"{who} has other {what}, as the script does something else there{where}. So results depend on which "
                "worker computes what. Do the same on every worker in the loop over batches: no test for the main "
                "worker around what the loss depends on, no pool or generator of a single worker. "
                + (
                    "To train so nevertheless, set elasticity.recheck = 0"
                    if refuses_script(Cause.SCRIPT)
                    else NOT_COMPARED
                )
            )
        case Cause.KERNEL:
            return (
                f"a kernel is not deterministic: workers get varying {what}{where}. So a failure, or another run, "
                "changes the last digits. Choose a deterministic kernel, as with FLASH_ATTENTION_DETERMINISTIC=1 for "
                f"flash-attn, or set elasticity.recheck = 0. {NOT_COMPARED}"
            )
        case Cause.MACHINE:
            usual = next((other.machine for other in others if other.machine != suspects[0].machine), "")
            return (
                f"{who} has other {what}, as it computes with {suspects[0].machine}, and others with {usual}. For "
                f"identical results, give all workers the same. {NOT_COMPARED}"
            )


def refuses_script(cause: Cause) -> bool:
    """Return whether a cause ends the job as its script's fault. An unedited script's ranks may differ."""
    return cause is Cause.SCRIPT and not this_worker.knows_rank


def describe_failed_burn_in(rank: int, host: str, num_agreeing: int) -> str:
    """Return the message for a worker that is rejected because its hardware self-test (burn-in) gave a wrong result."""
    return (
        f"rank {rank} (host {host}) has computed a wrong round of the burn-in; {num_agreeing} others with the same "
        f"kind of CPU agree. It doesn't join, and no other worker gets its place. Test the host: {BURN_IN}"
    )


def describe_second_fault(finding: Finding, suspect: WorkerProfile, first_step: int) -> str:
    """Return the error for a second faulty worker soon after that of `first_step`, which points to software."""
    return (
        f"{suspect} has computed wrong {_result_of(finding)}, and another worker had to leave in step {first_step}. So "
        "the cause is rather a library, or a script that does something else on one worker, than a processor; "
        "elasticity.recheck = 0 turns these checks off"
    )


def _result_of(finding: Finding) -> str:
    """Name the result in which silent data corruption was found, for a message to the user."""
    match finding.subject:
        case Subject.GRADIENTS:
            return f"gradients for batch {finding.batch} of step {finding.step}"
        case Subject.WEIGHTS:
            return f"weights for {finding.parameter} in the optimizer's step {finding.step}"
        case Subject.SUMS:
            return f"sums of the gradients of step {finding.step}"
