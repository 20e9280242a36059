"""The planner's cost model: measured times of layers and messages, and stragglers.

It uses medians over several steps, so a single outlier changes nothing. Every member must compute the same plan, so the
model is a function of reports that all members receive in the same commit.
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median, median_low

from elaswave.base.grouping import grouped
from elaswave.core.profile import Profile

PASS_KINDS = "F", "I", "W"  # passes through a layer: forward, backward for its inputs, backward for its weights

WINDOW = 64  # measurements kept per layer, and per member for messages
FADING = 0.9  # share of a straggler's slowdown that remains after each step without work
DRIFT = 1.1
"""The planner's costs are replaced when one of them has changed by more than this factor, relative to the others."""
GRAIN = 20  # slowdowns are rounded to multiples of 1 / GRAIN
NEWS_FACTOR = 1.25  # a slowdown must change by more than this factor before a better plan is looked for
REPORTS_MIN = 2  # reports of a layer that are needed before measured costs are used

Pass = str  # a kind of pass, and the layer, such as F12


@dataclass(frozen=True, slots=True, kw_only=True)
class SlownessRules:
    """The thresholds for stragglers.

    A member becomes one at a slowdown of `slow`, and is cleared below `cleared`, each after `steps` reports in a row.
    """

    slow: float
    cleared: float
    steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CostReport:
    """One member's layer timings since its last report, with the work that they are proportional to."""

    worker_id: str
    rows: tuple[tuple[int, int, int, int, int], ...]  # layer; ns of forward, backward for inputs, for weights; work
    messages: tuple[int, int] = (0, 0)  # ns of sampled messages to it, and the work of their micro-batches


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowdownHistory:
    """A member's time relative to the others' in the last steps, and the median of that."""

    slowdown: float = 1.0
    recent: tuple[float, ...] = ()
    slow: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class AgreedCosts:
    """The shared measurements, and those that the last plan used; equal on members that got equal reports."""

    profile: Profile
    step: int = 0
    history: str = ""  # digest of all reports
    paces: Mapping[Pass, tuple[float, ...]] = field(default_factory=dict)  # last seconds per work at ordinary speed
    suspicions: Mapping[str, SlowdownHistory] = field(default_factory=dict)
    links: Mapping[str, tuple[float, ...]] = field(default_factory=dict)  # last seconds per work of messages to it
    costs: tuple[float, ...] | None = None  # of each layer in the last plan; None for the profile's
    slowdowns: Mapping[str, float] = field(default_factory=dict)  # by worker id, as in the last plan
    considered: Mapping[str, float] = field(default_factory=dict)  # when a better plan was last looked for
    relieved: tuple[int, ...] = ()  # ranks whose straggler was replaced once
    ranks: tuple[int, ...] = ()  # of the members in the last plan

    @property
    def token(self) -> str:
        """A digest of this cost model, by which members compare theirs."""
        slow = sorted(self.slowdowns.items()), sorted(self.considered.items())
        return _digest(self.history, self.costs, *slow, self.relieved)


def add_reports(agreed: AgreedCosts, step: int, reports: Sequence[CostReport], rules: SlownessRules) -> AgreedCosts:
    """Update the cost model and the straggler status with all members' layer timings of a step; forget former members.

    If all members are slow, none is a straggler. A straggler's times don't raise the costs of its layers.
    """
    members = {report.worker_id for report in reports}
    rows = [
        (report.worker_id, f"{kind}{layer}", ns / 1e9, work)
        for report in reports
        for layer, *times, work in report.rows
        for kind, ns in zip(PASS_KINDS, times, strict=True)
        if work > 0 and ns > 0
    ]
    before = {worker: suspicion for worker, suspicion in agreed.suspicions.items() if worker in members}
    suspicions = _update_suspicions(agreed.paces, before, rows, rules)
    # A pace is the time of a pass in seconds per unit of work; the last `WINDOW` of them are kept.
    paces = dict(agreed.paces)
    for worker, key, seconds, work in rows:
        pace = seconds / work / _slowness_divisor(suspicions[worker], rules)
        paces[key] = (*paces.get(key, ()), pace)[-WINDOW:]
    message_paces = {worker: link_paces for worker, link_paces in agreed.links.items() if worker in members}
    for report in reports:
        took_ns, work = report.messages
        if work > 0:
            message_paces[report.worker_id] = (*message_paces.get(report.worker_id, ()), took_ns / 1e9 / work)[-WINDOW:]
    history = _digest(agreed.history, step, [(report.worker_id, report.rows, report.messages) for report in reports])
    return replace(agreed, step=step, history=history, paces=paces, suspicions=suspicions, links=message_paces)


def _update_suspicions(
    paces: Mapping[Pass, Sequence[float]],
    before: Mapping[str, SlowdownHistory],
    rows: Sequence[tuple[str, Pass, float, float]],
    rules: SlownessRules,
) -> dict[str, SlowdownHistory]:
    """Return each member's new straggler status, from its measured times relative to the expected ones.

    `rows` are tuples of (worker id, pass, seconds, work), and `paces` has each pass's earlier seconds per unit of work.
    A new layer's expected time is that of the faster half of the members: if two members share it and one is slow,
    their mean would make neither stand out.
    """
    measured_paces = grouped((key, seconds / work) for _, key, seconds, work in rows)
    expected = {
        key: median(paces[key]) if key in paces else median_low(measured) for key, measured in measured_paces.items()
    }
    actual_s = dict[str, float]()
    expected_s = dict[str, float]()
    for worker, key, seconds, work in rows:
        actual_s[worker] = actual_s.get(worker, 0.0) + seconds
        expected_s[worker] = expected_s.get(worker, 0.0) + expected[key] * work
    if not actual_s:
        return dict(before)
    updated = {worker: suspicion if worker in actual_s else _faded(suspicion) for worker, suspicion in before.items()}
    ratios = {worker: actual_s[worker] / expected_s[worker] for worker in actual_s}
    typical_ratio = median_low(ratios.values())
    for worker, ratio in ratios.items():
        updated[worker] = _next_suspicion(updated.get(worker, SlowdownHistory()), ratio / typical_ratio, rules)
    return updated


def _slowness_divisor(suspicion: SlowdownHistory, rules: SlownessRules) -> float:
    """Return the divisor that scales a member's last times to ordinary speed.

    It reacts at once, so that slow times never enter the costs.
    """
    return suspicion.recent[-1] if suspicion.slow or suspicion.recent[-1] >= rules.slow else 1.0


def _next_suspicion(before: SlowdownHistory, slowdown: float, rules: SlownessRules) -> SlowdownHistory:
    """Return a member's straggler status after a further measurement of its `slowdown` relative to the others.

    It is marked or cleared as a straggler only after enough consecutive measurements agree.
    """
    recent = (*before.recent, slowdown)[-rules.steps :]
    slow = before.slow
    if len(recent) == rules.steps:
        slow = min(recent) >= rules.slow or (slow and max(recent) >= rules.cleared)
    return SlowdownHistory(slowdown=median(recent), recent=recent, slow=slow)


def _faded(before: SlowdownHistory) -> SlowdownHistory:
    """Return the status of a member that had no work, in which a straggler's slowdown has decayed a little.

    With its old times, a straggler's next work would be taken away at once.
    """
    if not before.slow:
        return before
    slowdown = 1 + (before.slowdown - 1) * FADING
    return replace(before, slowdown=slowdown, recent=(slowdown,) * len(before.recent))


def fix_for_plan(agreed: AgreedCosts) -> AgreedCosts:
    """Freeze costs and slowdowns for the next plan; costs change only by `DRIFT` or more, so layers rarely migrate."""
    planned_costs = agreed.costs or agreed.profile.costs
    measured = _measured_costs(agreed)
    has_drifted = measured is not None and _drift(planned_costs, measured) > DRIFT
    slow = slowdowns(agreed)
    return replace(agreed, costs=measured if has_drifted else agreed.costs, slowdowns=slow, considered=slow)


def fix_for_ranks(agreed: AgreedCosts, ranks: tuple[int, ...]) -> AgreedCosts:
    """Freeze costs and slowdowns for a plan of these ranks, unless the last plan had the same ranks.

    So a replacement gets its predecessor's layers. Another cut would move every shard and snapshot in the recovery.
    """
    return agreed if ranks == agreed.ranks else replace(fix_for_plan(agreed), ranks=ranks)


def message_cost(agreed: AgreedCosts) -> float:
    """Return the duration of a message in units of the planner's costs; 0 until messages and all layers were timed."""
    message_time_s = message_s(agreed)
    measured = _measured_costs(agreed)
    if message_time_s is None or measured is None:
        return 0.0
    # The planner's costs are those of one pass, while `measured` sums all kinds of passes.
    return message_time_s * len(PASS_KINDS) / sum(measured) * sum(agreed.costs or agreed.profile.costs)


def slowdowns(agreed: AgreedCosts) -> dict[str, float]:
    """Return the rounded slowdown of each straggler, by worker id.

    It decays while a straggler has no work, so that it is measured again.
    """
    slow = sorted((worker, suspicion.slowdown) for worker, suspicion in agreed.suspicions.items() if suspicion.slow)
    return {worker: round(times * GRAIN) / GRAIN for worker, times in slow}


def have_slowdowns_changed(agreed: AgreedCosts) -> bool:
    """Return whether the stragglers, or their slowdowns, have changed enough to look for a better plan."""
    current = slowdowns(agreed)
    if current.keys() != agreed.considered.keys():
        return True
    return any(_ratio(current[worker], agreed.considered[worker]) > NEWS_FACTOR for worker in current)


def pass_times(agreed: AgreedCosts) -> list[list[float | None]]:
    """Return, for each layer and kind of pass, the seconds per unit of work; None where not measured."""
    times = {key: median(measured) for key, measured in agreed.paces.items()}
    return [[times.get(f"{kind}{layer}") for kind in PASS_KINDS] for layer in range(agreed.profile.num_layers)]


def message_s(agreed: AgreedCosts) -> float | None:
    """Return the seconds per unit of work for a message to an ordinary member; None if not measured."""
    link_paces = [median(paces) for paces in agreed.links.values()]
    return median(link_paces) if link_paces else None


def _measured_costs(agreed: AgreedCosts) -> tuple[float, ...] | None:
    """Return each layer's seconds per unit of work for all passes; None until every layer was reported often enough."""
    times = [
        [agreed.paces.get(f"{kind}{layer}", ()) for kind in PASS_KINDS] for layer in range(agreed.profile.num_layers)
    ]
    if any(len(measured) < REPORTS_MIN for layer in times for measured in layer):
        return None
    return tuple(sum(map(median, layer)) for layer in times)


def _drift(used: Sequence[float], measured: Sequence[float]) -> float:
    """Return the largest factor by which a cost has changed, relative to the median change."""
    ratios = [new / old for old, new in zip(used, measured, strict=True)]
    usual = median(ratios)
    return max(_ratio(ratio, usual) for ratio in ratios)


def _ratio(first: float, second: float) -> float:
    return max(first / second, second / first)


def _digest(*values: object) -> str:
    return hashlib.blake2b(repr(values).encode(), digest_size=8).hexdigest()
