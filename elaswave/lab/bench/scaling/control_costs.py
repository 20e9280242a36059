"""Measures what failures cost the coordinator by the number of ranks, and whether healthy workers are expelled.

The jobs are those of `simulated_workers`.

Much of the coordinator's processor time is for heartbeats: 0.13 of a core with 128 nodes, and 0.44 with 512. A new
coordinator waits one and a half leases for the old one; with 512 nodes, that failover takes it 14 s of processor time.
512 nodes on two cores need a longer lease, as each takes 40 ms to read the first view; 8 s is too short.
"""

import json
from collections.abc import Iterator, Sequence

from elaswave.control.detector import Timeouts
from elaswave.lab.bench.harness.jobs import run_python
from elaswave.lab.bench.harness.result import Measured, Target, at_most, holds, spread
from elaswave.lab.bench.scaling import simulated_workers
from elaswave.lab.bench.scaling.simulated_workers import CROWDED_NODES, SETTLE_S, Case

PER_NODE = 8
RANKS = (64, 256, 1024)
RANKS_MIN = 5 * PER_NODE
CROWDED_LEASE_S = 20.0
NOTE = (
    f"control: real node services, {PER_NODE} light workers each. Processor time and messages besides heartbeats are "
    f"the coordinator's, until {SETTLE_S:g} s after all nodes have the view. Timeouts are the defaults; more than "
    f"{CROWDED_NODES} nodes on one machine get a lease of {CROWDED_LEASE_S:g} s"
)


def contender_name(case: Case, ranks: int) -> str:
    return f"control, {ranks} ranks: {case}"


def duration_s(ranks: int) -> float:
    """Estimate roughly how many seconds it takes to measure all cases with this many simulated workers."""
    return 30 + ranks / 50


def measure(ranks: int, cases: Sequence[Case] = tuple(Case)) -> dict[str, dict[str, float]]:
    """Put a job of `ranks` simulated workers through each case, such as a dead node; return the coordinator's costs.

    The job is one of `simulated_workers`, and the cases follow one another in it.
    """
    lease_s = CROWDED_LEASE_S if ranks // PER_NODE > CROWDED_NODES else Timeouts().suspicion_s
    args = ["-m", simulated_workers.__name__, str(ranks), str(PER_NODE), str(lease_s), *cases]
    output = run_python(f"the job of {ranks} light workers", args, 2 * simulated_workers.TIMEOUT_S * len(cases))
    lines = zip(cases, output.splitlines(), strict=True)
    return {contender_name(case, ranks): json.loads(line)[case] for case, line in lines}


def targets(measured: Measured, sizes: Sequence[int]) -> Iterator[Target]:
    """Yield two targets for each job size: no healthy worker or coordinator is replaced, and a dead node is cheap."""
    for ranks in sizes:
        if contender_name(Case.START, ranks) not in measured:  # the bench was stopped before
            continue
        by_case = {case: measured[contender_name(case, ranks)] for case in Case}
        # Exactly one coordinator is elected at the start and after the coordinator's death, and none otherwise.
        has_no_false_alarm = all(
            not any(figures["expelled"]) and set(figures["elected"]) == {case in (Case.START, Case.COORDINATOR)}
            for case, figures in by_case.items()
        )
        yield holds(f"{ranks} ranks: nobody healthy is expelled, no needless failover", has_no_false_alarm)
        goal_s = 1.0 if ranks <= 1024 else 5.0
        yield at_most(f"{ranks} ranks: processor time for a dead node, s", spread(by_case[Case.NODE]["cpu_s"]), goal_s)
