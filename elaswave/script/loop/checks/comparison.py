"""Compares one worker's weights and buffers with those of the others, in every step.

Where frozen weights are at least 80 % of the model, as with LoRA, a step reads a sixteenth of each. A change that torch
counts, or that covers a whole weight, still shows in its step. A flipped bit, or a write to a few elements through
`.data`, shows within 16 steps, and a warning names those steps. The last step, and those of periodic checkpoints, read
all.
"""

import zlib
from collections.abc import Mapping, Sequence
from typing import Any

import torch

from elaswave.base.device_copies import PendingRead
from elaswave.base.log import log
from elaswave.core.member import Member
from elaswave.core.recheck.machine import describe_machine
from elaswave.core.recheck.verdict import FEW_ELEMENTS, outvoted
from elaswave.errors import Differs, NotElastic, WorkersDiffer
from elaswave.script.data.batches import Batches
from elaswave.script.kept import LOOSE, KeptObjects
from elaswave.script.loop.buffers.buffers import Buffers
from elaswave.script.loop.membership.workers import DIFFERS, ActiveWorkers
from elaswave.script.loop.status import LoopStatus
from elaswave.state import states
from elaswave.state.numerics.digests import Digests, flat

RANKS_DIFFER = (
    "{name} differs between the ranks after step {step}. Change weights and learning rates only by values that are the "
    "same on all ranks, such as gathered or reduced ones"
)


class StateComparison:
    """Compares one worker's state with that of the others in every step, as a script may change it in between.

    If it does so on one worker only, weights are refused by name. A buffer gets its value on the main worker, as with
    one process: a model in train() mode that draws samples there changes its statistics.
    """

    _buffers: Buffers  # of the present loop

    def __init__(self, member: Member, kept: KeptObjects, workers: ActiveWorkers, status: LoopStatus) -> None:
        """Set up the check in each step that all data-parallel replicas still have identical weights and buffers."""
        self._member = member
        self._kept = kept
        self._workers = workers
        self._status = status
        self._digests = Digests()
        self._is_watched = False  # buffers have differed between workers before, so `commit` compares them, too
        self._versions: int | None = None  # the sum of the parameters' version counters after the last step
        self._num_writes: int | None = None  # to parameters, in the last step

    def begin_loop(self, buffers: Buffers) -> None:
        self._buffers = buffers

    def check_first_batches(self, batches: Batches, first_epoch: int) -> None:
        """Raise NotElastic if iterable data gives the workers different first batches. Collective.

        Data with indices was compared when the workers joined.
        """
        if batches.stream is None:
            return
        digest = batches.digest_of_beginning(first_epoch)
        if len({*self._workers.run_together(lambda: self._workers.gather("compares its first batch", digest))}) > 1:
            reason = "gives each worker other batches, as if it were split by rank"
            raise NotElastic("the dataset", type(batches.loader.dataset).__name__, reason, "leave that to elaswave")

    def begin(self) -> None:
        """Start the digests of buffers and of parameters outside the weights' digest, if there are several workers."""
        self._digests = Digests(self._workers.read)
        if len(self._workers.ids) > 1:
            self._kept.add_digests(self._digests)
            self._buffers.add_digests(self._digests)

    def pending_reads(self) -> list[PendingRead]:
        return self._digests.pending_reads()

    def report(self) -> dict[str, Any]:
        """Return the hashes of this worker's weights and buffers, which are compared to detect diverged replicas.

        A new worker lacks the hash of its weights in its first step.
        """
        results = self._digests.results()
        trained = bytes(parameter.requires_grad for parameter in self._kept.parameters())
        return {
            "weights": self._status.weights_digest,
            "others": [results.get(LOOSE, 0), len(trained), zlib.crc32(trained)],
            "buffers": self._buffers.digest(results),
            "watched": self._is_watched,
        }

    def check(self, reports: Sequence[dict[str, Any]]) -> bool:
        """Raise an error unless all workers have the same weights, and return whether they have the same buffers.

        If they don't, see `equalize_buffers`.
        """
        self._is_watched = any(report["watched"] for report in reports)
        weights = {report["weights"] for report in reports} - {""}
        others = {tuple(report["others"]) for report in reports}
        if len(weights) > 1 or len(others) > 1:
            step = self._member.step
            self._evict_diverged_new_members(reports)
            why = (
                f"differs between the workers after step {step}. Something that the scripts decide by differs between "
                "workers: keep it, as in job.keep(model, optimizer, scheduler, values) with a dict of your own values, "
                "or decide by a value that is the same on every worker, such as step['loss']"
            )
            name = self._first_difference()
            machines = self._other_machines()
            error = WorkersDiffer("job.keep", name, why + machines)
            raise error.or_for_frameworks(RANKS_DIFFER.format(name=name, step=step) + machines)
        return len({report["buffers"] for report in reports}) == 1

    def _other_machines(self) -> str:
        """Return a sentence for the error if the workers run on different kinds of machines; else nothing. Collective.

        That is a further possible cause, as each worker steps its own optimizer.
        """
        own_machine = describe_machine(self._member.device)
        machines = [*dict.fromkeys(self._workers.gather("describes its machine", own_machine))]
        if len(machines) == 1:
            return ""
        return f". Or the optimizer rounds otherwise on another kind of machine: {machines[0]}; but also {machines[1]}"

    def _evict_diverged_new_members(self, reports: Sequence[dict[str, Any]]) -> None:
        """Evict the workers that joined later and whose weights differ, if the oldest workers agree with each other.

        The evicted workers raise Differs, and the others PeerLost.
        """
        workers = self._workers
        joined_at = workers.gather("tells when it has joined", workers.agreements_at_joining)
        oldest = min(joined_at)
        states_of_oldest = [
            (report["weights"], report["others"]) for report, at in zip(reports, joined_at, strict=True) if at == oldest
        ]
        weights, others = states_of_oldest[0]
        if any(state != (weights, others) for state in states_of_oldest):
            return
        name = self._first_difference()
        own_report = reports[workers.group.rank]
        if own_report["others"] != others or own_report["weights"] not in ("", weights):
            raise Differs(f"has another {name} than the others after step {self._member.step}. {DIFFERS}")
        workers.group.barrier()  # until those that differ are gone

    def find_wrong_update(self, reports: Sequence[Mapping[str, Any]]) -> tuple[str, str] | None:
        """Return the id of the one worker whose optimizer has computed other weights, and the first such parameter.

        This finds a faulty processor by a vote among all workers' `reports`. Returns None if the difference may be the
        script's doing: a script changes many elements, or writes to a parameter once more. Collective.
        """
        workers = self._workers
        digests = [report["weights"] for report in reports]
        suspect = outvoted(digests)
        if suspect is None or len({str(report["others"]) for report in reports}) > 1:
            return None
        witness = next(worker for worker, digest in enumerate(digests) if digest not in ("", digests[suspect]))
        key = self._first_different_key()
        parameter = self._kept.named_parameters().get(key)
        if parameter is None:
            return None
        own_values = flat(parameter)
        right_values = states.broadcast(workers.group, own_values if workers.group.rank == witness else None, witness)
        share = float((own_values.cpu() != right_values.cpu()).double().mean())
        shares, writes = zip(*workers.gather("compares its weights", [share, self._num_writes]), strict=True)
        if shares[suspect] >= FEW_ELEMENTS or writes[suspect] is None or writes[suspect] != writes[witness]:
            return None
        return workers.ids[suspect], _readable(key)

    def _first_difference(self) -> str:
        return _readable(self._first_different_key())

    def _first_different_key(self) -> str:
        """Return the key of a parameter that differs from the first worker's on some worker. Collective."""
        workers = self._workers
        own_digests = self._kept.digest_each()
        first = states.broadcast(workers.group, own_digests if workers.is_first else None, 0)
        key = next((key for key in {**first, **own_digests} if first.get(key) != own_digests.get(key)), "")
        # If no single parameter differs, the default makes messages say just "weights".
        return next(filter(None, workers.gather("looks for a difference", key)), "0.weights")

    def count_writes(self) -> None:
        """Record how often the step's code has changed parameters in place, by torch's version counters.

        `find_wrong_update` uses the count to tell a script's extra write from a faulty processor.
        """
        versions = sum(parameter._version for parameter in self._kept.parameters())
        self._num_writes = None if self._versions is None else versions - self._versions
        self._versions = versions

    def commit(self) -> None:
        """Equalize the buffers after the code of a step, as a worker may have changed them alone and may then fail.

        This takes a message, so it is only done for scripts that have done such a thing before.
        """
        if self._is_watched:
            self.equalize_buffers()

    def equalize_buffers(self, activity: str = "compares its buffers") -> None:
        """Give all workers the buffers of the main one, if some differ; all call this with the same `activity`."""
        if len(self._workers.ids) == 1:
            return
        difference = self._workers.run_together(lambda: self._buffers_of_main(activity))
        if difference is None:
            return
        values, name = difference
        self._adopt_buffers(values)
        if self._member.step and not self._is_watched:
            self._is_watched = True
            if self._status.is_main:
                log.warning(
                    f"the buffer {name} has changed on some workers only, between two steps. All have its "
                    "value on the main worker now. If that worker fails just then, the change is lost, too: use the "
                    "model in eval() mode there, or do the same on all workers"
                )

    def follow_evaluation(self) -> None:
        """Give all ranks the buffers of rank 0 after an evaluation, as DDP does for one in train() mode.

        Collective; raises PeerLost.
        """
        if self._buffers.values() and (difference := self._buffers_of_main("has evaluated")) is not None:
            self._adopt_buffers(difference[0])

    def _buffers_of_main(self, activity: str) -> tuple[list[torch.Tensor | None], str] | None:
        """Return the main worker's buffers and the name of one that differs on some worker; None if none does.

        Collective.
        """
        workers = self._workers
        self._buffers.begin()
        self.begin()
        if len(set(workers.gather(activity, self._buffers.digest(self._digests.results())))) == 1:
            return None
        own_values = self._buffers.values()
        source = workers.ids.index(self._status.main_id)
        values = states.broadcast(
            workers.group, own_values if self._status.is_main else None, source, self._member.device
        )
        name = self._kept.name_of_buffer(self._buffers.first_differing(values))
        return values, next(filter(None, workers.gather("looks for a difference", name)), "")

    def _adopt_buffers(self, values: Sequence[torch.Tensor | None]) -> None:
        self._buffers.adopt(values)
        self._kept.note_buffers()
        self.begin()


def _readable(key: str) -> str:
    """Return a parameter's name for messages, given its key in `KeptObjects.named_parameters`."""
    kind, _, name = key.partition(".")
    return f"parameter {int(name) + 1} that belongs to no kept model" if kind == LOOSE else name
