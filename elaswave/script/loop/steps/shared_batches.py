"""What steps and evaluations have in common: each worker computes some batches, and all get the results."""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from elaswave.base.device_copies import PendingRead
from elaswave.communicator.group import Group
from elaswave.communicator.reports import Summary, concatenation
from elaswave.errors import ConfigError, CorruptState, NotElastic
from elaswave.script.loop.steps.assignment import BatchAssignment
from elaswave.script.replay.replay import Replay
from elaswave.state import states


class BatchTotals(NamedTuple):
    """The total weight, and the means and sums of logged numbers, over the batches of all workers.

    `miscounted` has the numbers of the batches, unless each was computed exactly once.
    """

    weight: float
    means: dict[str, float]
    totals: dict[str, float]
    miscounted: list[int] | None = None

    def check(self, num_batches: int) -> None:
        """Raise CorruptState unless each batch was computed exactly once."""
        if (numbers := self.miscounted) is not None:
            raise CorruptState(f"the workers have computed the batches {numbers}, and not each of {num_batches} once")

    def store_in(self, batches: SharedBatches) -> None:
        """Give a step or an evaluation these means and sums. Other names, as of an earlier pass, stay."""
        batches.means |= self.means
        batches.totals |= self.totals


class SharedBatches:
    """Batches of which every worker computes a part, with means and sums of logged numbers.

    Attributes:
        means: the means over all batches, by name.
        totals: sums over all batches, by name.
        collected: after the loop, the values given to `collect`, in order of batch, on every worker.
    """

    RESULTS = ("means", "totals", "collected", "number", "epoch", "ends_epoch", "batches")
    """Attributes that count as values of the script: it may hold a step or an evaluation, and read them later."""

    def __init__(self, assignment: BatchAssignment, replay: Replay, is_catching_up: Callable[[], bool]) -> None:
        """Start with no results. The batches are divided among the workers, and logged numbers are reduced over all."""
        self._assignment = assignment
        self._replay = replay
        self._is_catching_up = is_catching_up
        self._weight = 1.0
        self._logged = dict[str, float | torch.Tensor]()
        self.means: dict[str, float] = {}
        self.totals: dict[str, float] = {}
        self._own_collected: dict[int, Any] = {}
        self.collected: list[Any] = []

    def weigh(self, count: float | torch.Tensor) -> None:
        """Set the weight of the current batch in the mean of gradients and logged numbers; 1 by default.

        Call it in the loop over batches; with a sharded model, before `backward()`.

        Example:
            for step in job.steps(loader, batches_per_step=4):
                for x, y in step:
                    step.weigh(len(y))  # or the number of tokens that the loss averages over
                    loss_fn(model(x), y).backward()
                optimizer.step()
        """
        self._weight = float(count)
        if not 0 <= self._weight < math.inf:
            raise ConfigError("weigh", self._weight, "give how many tokens or samples the batch has")

    def log(self, /, **values: float | torch.Tensor) -> None:
        """Log numbers of the current batch. Each batch counts once, also if a failure has it computed again.

        After the loop over batches, `[name]` is their weighted mean and `total(name)` their sum, on every worker.
        Loggers get the means, unless the name begins with `_`.

        Example:
            for step in job.steps(loader, batches_per_step=4):
                for x, y in step:
                    loss = loss_fn(model(x), y)
                    loss.backward()
                    step.log(loss=loss, samples=len(y))
                optimizer.step()
                print(step["loss"], step.total("samples"))
        """
        for name, value in values.items():
            if isinstance(value, torch.Tensor) and value.numel() != 1:
                raise ConfigError("log", f"{name} of shape {tuple(value.shape)}", "give one number for the batch")
            if isinstance(value, torch.Tensor) and not value.is_cpu:
                self._logged[name] = value.detach().clone()  # read later, so that the host doesn't wait here
            else:
                self._logged[name] = float(value.detach() if isinstance(value, torch.Tensor) else value)

    def collect(self, value: Any) -> None:
        """All-gather a value of the current batch: tensors, numbers, lists of them.

        After the loop over batches, `collected` has one value per batch, in order, on every worker, also after a
        failure.

        Example:
            for step in job.steps(loader, batches_per_step=4):
                for x, y in step:
                    logits = model(x)
                    loss_fn(logits, y).backward()
                    step.collect(logits.argmax(-1))
                optimizer.step()
                predictions = torch.cat(step.collected)
        """
        self._own_collected[self._assignment.current] = value

    def __getitem__(self, name: str) -> float:
        """Return the mean of a logged number over all batches, weighted by `weigh`; the same on every worker."""
        return self._value_of(self.means, name)

    def total(self, name: str) -> float:
        """Return the sum of a number given to `log`, over all batches; the same on every worker."""
        return self._value_of(self.totals, name)

    def _value_of(self, values: Mapping[str, float], name: str) -> float:
        """Return a logged metric by name; NaN if a worker that catches up lacks it, and otherwise raise KeyError."""
        if name in values:
            return values[name]
        if self._is_catching_up():
            return math.nan
        logged_names = ", ".join(values) or "nothing"
        raise KeyError(
            f"{name!r}: known is {logged_names}; log it in the loop over the batches, and read it after that loop"
        )

    def _journal_results(self) -> list[Any]:
        """Return the means, totals and collected values for the journal; see `_take_journal_results`."""
        return [dict(self.means), dict(self.totals), self._replay.encode(self.collected)]

    def _take_journal_results(self, results: Sequence[Any] | None) -> None:
        """Take the means, totals and collected values from the journal, in a replay."""
        if results is not None:
            self.means, self.totals, collected = results[:3]
            self.collected = self._replay.decode(collected) or []

    def _begin_batch(self) -> None:
        self._weight = 1.0
        self._logged = {}
        self._own_collected.pop(self._assignment.current, None)  # of an earlier pass

    def _end_batch(self) -> dict[str, Any]:
        return {"weight": self._weight, "logged": self._logged}


def exchange_collected(
    group: Group, assignment: BatchAssignment, own_collected: Mapping[int, Any], device: torch.device
) -> list[Any]:
    """Gather the collected values of all workers, and return them in order of batch. Collective."""
    values = dict[int, Any]()
    numbers = filter(own_collected.__contains__, assignment.done)
    own_values = {assignment.place_of(number): own_collected[number] for number in numbers}
    for of_worker in states.all_gather(group, own_values, device):
        values |= of_worker
    values |= own_values
    return [values[number] for number in sorted(values)]


def batch_totals(assignment: BatchAssignment, num_batches: int) -> Summary:
    """Return this worker's batch results as a summary for an exchange.

    One worker gets the results of all batches, and the others only their `BatchTotals`.
    """
    own_results = [
        [assignment.place_of(number), result["weight"], result["logged"]] for number, result in assignment.done.items()
    ]
    summary = concatenation(own_results, lambda results: add_up(results, num_batches * assignment.pieces))
    return summary._replace(decode=BatchTotals._make)


def pending_logs(done: Mapping[int, dict[str, Any]]) -> list[PendingRead]:
    """Return the read that brings the logged numbers that are still on a device to the host."""
    entries = [(result["logged"], name) for result in done.values() for name in result["logged"]]
    on_device = [(logged, name) for logged, name in entries if isinstance(logged[name], torch.Tensor)]

    def take(values: torch.Tensor) -> None:
        for (logged, name), value in zip(on_device, values.tolist(), strict=True):
            logged[name] = value

    return [(torch.stack([logged[name].reshape(()).double() for logged, name in on_device]), take)] if on_device else []


def add_up(results: Sequence[Sequence[Any]], num_batches: int) -> BatchTotals:
    """Return the means and sums of logged numbers, added in order of batch.

    Each result has a batch's number, weight and log.
    """
    in_order = sorted(results, key=lambda result: result[0])
    if (numbers := [number for number, _, _ in in_order]) != [*range(num_batches)]:
        return BatchTotals(0.0, {}, {}, miscounted=numbers)
    weights = [weight for _, weight, _ in in_order]
    means = dict[str, float]()
    totals = dict[str, float]()
    for name in sorted({name for _, _, log in in_order for name in log}):
        weighted = [(weight, log[name]) for _, weight, log in in_order if name in log]
        total_weight = sum(weight for weight, _ in weighted)
        weighted_sum = sum(weight * value for weight, value in weighted if weight)
        means[name] = weighted_sum / total_weight if total_weight else math.nan
        totals[name] = sum(value for _, value in weighted)
    return BatchTotals(sum(weights), means, totals)


class NoCommunication(TorchDispatchMode):
    """Refuses operations that wait for other processes, as each batch is computed by one worker only."""

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        """Run a torch operation, but refuse a collective: workers have unequal batch counts, so it could hang."""
        if func.namespace in ("c10d", "_c10d_functional"):
            reason = (
                "communicates with other workers in the loop over the step's batches, where each has a different "
                "number of them"
            )
            remedy = "Move it after that loop; use step.log for sums and means of numbers"
            raise NotElastic("torch.distributed", func.__name__.partition(".")[0], reason, remedy)
        return func(*args, **(kwargs or {}))


def has_process_group() -> bool:
    return torch.distributed.is_available() and torch.distributed.distributed_c10d.is_initialized()
