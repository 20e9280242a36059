"""`elaswave doctor --burn-in`: rounds of a training's operations, which must always give the same bits.

There are no stored digests, as they depend on torch and on the kind of device.
"""

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import torch

from elaswave.base import device
from elaswave.base.clock import Deadline
from elaswave.core.recheck.entry import one_round
from elaswave.state.numerics.threads import pin_threads

SIZE_ON_CPU = 256
SIZE_ON_DEVICE = 4096
OPERANDS = 8  # sets of them, in turn: some faults show only for certain values

Results = Mapping[str, Sequence[tuple[int, int]]]  # by core or device, each round's number of operands and its digest


def run_rounds(seconds: float) -> dict[str, Results]:
    """Stress-test all cores and accelerators for `seconds`, and return the results' digests by kind of device.

    All cores are kept busy at once, and then all accelerators, as some faults need heat.
    """
    pin_threads(1)
    accelerators = [device.choose(device.AUTO, number) for number in range(len(device.kinds_and_sizes()))]
    targets_by_kind = {
        device.CPU.type: {f"core {core}": (device.CPU, core) for core in sorted(os.sched_getaffinity(0))}
    }
    for accelerator in accelerators:
        targets_by_kind.setdefault(device.kind(accelerator), {})[str(accelerator)] = (
            accelerator,
            -1,
        )  # pinned to no core
    results = dict[str, Results]()
    for kind, targets in targets_by_kind.items():
        with ThreadPoolExecutor(len(targets)) as threads:
            digests = threads.map(partial(_rounds_on, Deadline(seconds / len(targets_by_kind))), targets.values())
            results[kind] = dict(zip(targets, digests, strict=True))
    return results


def count_wrong(results: Results) -> dict[str, int]:
    """Count for each core or device the test computations whose digest differs from the majority's; omit zeros.

    Where no digest has a majority, all rounds count as wrong.
    """
    # A result is (operand set, digest); equal operands must give equal digests.
    votes = Counter(result for rounds in results.values() for result in rounds)
    totals = Counter(operands for rounds in results.values() for operands, _ in rounds)
    wrong = {name: sum(2 * votes[result] <= totals[result[0]] for result in rounds) for name, rounds in results.items()}
    return {name: count for name, count in wrong.items() if count}


def _rounds_on(deadline: Deadline, place: tuple[torch.device, int]) -> list[tuple[int, int]]:
    """Repeat a test computation on one core or device until the deadline; return each run's input seed and digest."""
    own_device, core = place
    if own_device == device.CPU:
        os.sched_setaffinity(0, {core})  # of this thread
    device.enter(own_device)
    size = SIZE_ON_CPU if own_device == device.CPU else SIZE_ON_DEVICE
    rounds = list[tuple[int, int]]()
    while len(rounds) < 2 or not deadline.passed():
        operands = len(rounds) // 2 % OPERANDS  # each set twice in a row, so that a single device can be compared, too
        rounds.append((operands, one_round(own_device, operands, size)))
    return rounds
