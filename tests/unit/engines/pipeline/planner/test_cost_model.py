"""What is learned from measurements: costs of layers, who is slow, and nothing from a single odd one."""

import random
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.planning import model_of

from elaswave.core.cost_model import (
    DRIFT,
    FADING,
    NEWS_FACTOR,
    REPORTS_MIN,
    AgreedCosts,
    CostReport,
    SlownessRules,
    add_reports,
    fix_for_plan,
    have_slowdowns_changed,
    message_s,
    pass_times,
    slowdowns,
)

STAGES = ((0, 2), (1, 3))
WORKERS = ("w0", "w1", "w2", "w3")
TRUE_NS = (1_000_000, 1_000_000, 2_000_000, 1_000_000)
"""Per token, of each layer's forward and the two halves of its backward; the profile takes all layers for equal."""
RULES = SlownessRules(slow=1.2, cleared=1.1, steps=3)
FRESH = AgreedCosts(profile=model_of([1.0] * 4))


def step(rng: random.Random, slow: dict[str, float], *, noise: float = 0.03, alone: bool = False) -> list[CostReport]:
    """Four micro-batches of unequal length through two stages of two members, or of one."""
    rows: dict[str, dict[int, list[int]]] = {worker: {} for worker in WORKERS}
    for micro_batch in range(4):
        tokens = rng.choice([256, 1024, 4096])
        for layer, ns in enumerate(TRUE_NS):
            worker = WORKERS[layer // 2 if alone else STAGES[layer // 2][micro_batch % 2]]
            row = rows[worker].setdefault(layer, [0, 0, 0, 0])
            for kind in range(3):
                row[kind] += round(ns * tokens * slow.get(worker, 1.0) * (1 + rng.uniform(-noise, noise)))
            row[3] += tokens
    return [
        CostReport(worker_id=worker, rows=tuple((layer, *row) for layer, row in mine.items()))  # type: ignore[misc]
        for worker, mine in rows.items()
    ]


def after(steps: int, agreed: AgreedCosts, rng: random.Random, slow: dict[str, float], **how: object) -> AgreedCosts:
    for _ in range(steps):
        agreed = add_reports(agreed, agreed.step + 1, step(rng, slow, **how), RULES)
    return agreed


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 10**6))
def test_unequal_lengths_raise_no_alarm(seed):
    assert slowdowns(after(20, FRESH, random.Random(seed), {}, noise=0.08)) == {}


@pytest.mark.parametrize("alone", [False, True])
def test_a_slow_member_is_found_within_a_few_steps_and_cleared_again(alone: bool):
    """Also when it is alone in its stage, where only the past tells that its layers are not so costly."""
    rng = random.Random(3)
    agreed = after(5, FRESH, rng, {}, alone=alone)
    agreed = after(RULES.steps - 1, agreed, rng, {"w1": 1.5}, alone=alone)
    assert slowdowns(agreed) == {}
    agreed = after(1, agreed, rng, {"w1": 1.5}, alone=alone)
    assert slowdowns(agreed) == pytest.approx({"w1": 1.5}, rel=0.1)
    agreed = after(100, agreed, rng, {"w1": 1.5}, alone=alone)
    assert slowdowns(agreed) == pytest.approx({"w1": 1.5}, rel=0.1), "it is not taken for ordinary after a while"
    agreed = after(RULES.steps - 1, agreed, rng, {}, alone=alone)
    assert "w1" in slowdowns(agreed)
    assert slowdowns(after(1, agreed, rng, {}, alone=alone)) == {}


def test_one_slow_step_makes_no_straggler():
    rng = random.Random(4)
    agreed = after(3, FRESH, rng, {})
    for _ in range(6):
        agreed = after(1, agreed, rng, {"w2": 4.0})
        agreed = after(1, agreed, rng, {})
        assert slowdowns(agreed) == {}


def test_a_member_is_as_slow_as_all_its_time_however_that_is_shared_among_layers():
    times = {"w0": [1, 1, 1, 1], "w1": [1, 1, 1, 1], "w2": [1, 1, 1, 9]}
    reports = [
        CostReport(worker_id=worker, rows=tuple((layer, ns, 0, 0, 1) for layer, ns in enumerate(mine)))
        for worker, mine in times.items()
    ]
    agreed = add_reports(FRESH, 1, reports[:2], RULES)
    for _ in range(RULES.steps):
        agreed = add_reports(agreed, agreed.step + 1, reports, RULES)
    assert slowdowns(agreed) == pytest.approx({"w2": 3.0})


def test_an_idle_member_is_judged_by_its_later_work():
    rng = random.Random(5)
    agreed = after(RULES.steps, after(3, FRESH, rng, {}), rng, {"w3": 8.0})
    for _ in range(5):
        idle = [replace(report, rows=()) if report.worker_id == "w3" else report for report in step(rng, {})]
        agreed = add_reports(agreed, agreed.step + 1, idle, RULES)
    trusted = slowdowns(agreed)["w3"]
    assert trusted < 6
    agreed = after(1, agreed, rng, {})
    assert slowdowns(agreed)["w3"] == pytest.approx(trusted), "one step is not enough to clear it, nor to doubt it"
    assert slowdowns(after(RULES.steps - 1, agreed, rng, {})) == {}


def test_between_the_two_thresholds_nothing_changes():
    rng = random.Random(5)
    agreed = after(10, after(3, FRESH, rng, {}), rng, {"w1": 1.15}, noise=0.0)
    assert slowdowns(agreed) == {}
    agreed = after(10, after(4, agreed, rng, {"w1": 1.6}), rng, {"w1": 1.15}, noise=0.0)
    assert "w1" in slowdowns(agreed)


def test_when_all_are_slow_nobody_is():
    rng = random.Random(6)
    assert slowdowns(after(8, after(3, FRESH, rng, {}), rng, dict.fromkeys(WORKERS, 2.0))) == {}


def test_layers_cost_what_was_measured_whoever_is_slow():
    assert pass_times(FRESH) == [[None] * 3] * 4
    rng = random.Random(7)
    times = pass_times(after(20, after(3, FRESH, rng, {}), rng, {"w0": 3.0}))
    assert times == [[pytest.approx(ns / 1e9, rel=0.05)] * 3 for ns in TRUE_NS]


def test_one_slow_link_and_one_odd_message_are_not_what_messages_take():
    assert message_s(FRESH) is None
    agreed = FRESH
    for odd in (1, 1, 900, 1):
        took_ms = {"w0": (0, 0), "w1": (200 * odd, 100), "w2": (200 * odd, 100), "w3": (50_000, 100)}
        reports = [CostReport(worker_id=w, rows=(), messages=(ms * 10**6, work)) for w, (ms, work) in took_ms.items()]
        agreed = add_reports(agreed, agreed.step + 1, reports, RULES)
    assert message_s(agreed) == pytest.approx(0.002)


def test_a_member_that_is_slow_from_the_first_step_is_found_too():
    assert slowdowns(after(3, FRESH, random.Random(10), {"w2": 1.6})) == pytest.approx({"w2": 1.6}, rel=0.1)


# -- exact times -----------------------------------------------------------------------------------------------

AT_ONCE = SlownessRules(slow=1.5, cleared=1.25, steps=1)


def timed(worker_id: str, *seconds: float, work: int = 1) -> CostReport:
    """Every pass through the first layers has taken so many seconds per unit of work."""
    times_ns = [round(layer_s * work * 10**9) for layer_s in seconds]
    return CostReport(worker_id=worker_id, rows=tuple((layer, ns, ns, ns, work) for layer, ns in enumerate(times_ns)))


def knowing(*steps: list[CostReport], num_layers: int = 1) -> AgreedCosts:
    agreed = AgreedCosts(profile=model_of([1.0] * num_layers))
    for number, reports in enumerate(steps, start=1):
        agreed = add_reports(agreed, number, reports, AT_ONCE)
    return agreed


def beside_two_ordinary(*slowdowns_of_w2: float) -> AgreedCosts:
    return knowing(*([timed("w0", 1), timed("w1", 1), timed("w2", times)] for times in slowdowns_of_w2))


def test_a_member_is_slow_from_the_threshold_on_and_cleared_only_below_the_other():
    assert slowdowns(beside_two_ordinary(AT_ONCE.slow)) == {"w2": AT_ONCE.slow}
    assert slowdowns(beside_two_ordinary(AT_ONCE.slow, AT_ONCE.cleared)) == {"w2": AT_ONCE.cleared}


def test_times_count_as_measured_until_they_reach_the_threshold():
    for times, learned in [(1.25, 1.25), (AT_ONCE.slow, 1.0)]:
        patient = replace(AT_ONCE, steps=3)
        agreed = add_reports(FRESH, 1, [timed("w0", 1), timed("w1", times)], patient)
        assert agreed.paces["F0"] == (1.0, learned)


def test_a_member_with_more_work_on_other_layers_is_not_slow():
    other_layer = CostReport(worker_id="w1", rows=((1, 8_000, 8_000, 8_000, 8),))
    agreed = knowing([timed("w0", 1), other_layer], num_layers=2)
    assert [suspicion.slowdown for suspicion in agreed.suspicions.values()] == pytest.approx([1.0, 1.0])


def test_only_the_excess_of_a_slow_member_without_work_fades():
    agreed = add_reports(beside_two_ordinary(3.0), 2, [timed("w0", 1), timed("w2")], AT_ONCE)
    assert slowdowns(agreed) == pytest.approx({"w2": 1 + 2 * FADING})


def test_a_pass_that_has_not_run_is_not_measured():
    frozen_layer = CostReport(worker_id="w0", rows=((0, 10**9, 0, 0, 1), (1, 5, 5, 5, 0)))
    assert pass_times(knowing([frozen_layer], num_layers=2)) == [[1.0, None, None], [None] * 3]


def test_links_are_known_from_the_smallest_message_on_and_go_with_their_members():
    measured = [CostReport(worker_id="w0", rows=(), messages=(2 * 10**9, 1))]
    assert message_s(knowing(measured, [timed("w0")])) == 2.0
    assert message_s(knowing(measured, [timed("w1")])) is None


def test_members_whose_reports_have_ever_differed_can_tell():
    last = [timed("w0", 1)]
    assert knowing([timed("w0", 1)], last).token != knowing([timed("w0", 2)], last).token
    first, second = (add_reports(FRESH, number, last, AT_ONCE) for number in (8, 9))
    assert (first.step, second.step) == (8, 9)
    assert first.token != second.token


def test_measured_costs_are_used_from_enough_reports_on_if_they_differ_enough():
    def costs_of_plan(last_layer_s: float, num_reports: int):
        return fix_for_plan(knowing(*[[timed("w0", 1, 1, last_layer_s)]] * num_reports, num_layers=3)).costs

    assert costs_of_plan(2.0, REPORTS_MIN - 1) is None
    assert costs_of_plan(2.0, REPORTS_MIN) == (3.0, 3.0, 6.0)
    assert costs_of_plan(DRIFT - 0.01, REPORTS_MIN) is None


def test_a_plan_is_made_for_the_slowdowns_of_its_moment_and_stands_until_they_change_enough():
    planned = fix_for_plan(beside_two_ordinary(2.0))
    assert planned.slowdowns == {"w2": 2.0}
    for factor, has_changed in [(NEWS_FACTOR, False), (NEWS_FACTOR + 0.05, True)]:
        reports = [timed("w0", 1), timed("w1", 1), timed("w2", 2.0 * factor)]
        assert have_slowdowns_changed(add_reports(planned, 2, reports, AT_ONCE)) == has_changed


def test_a_report_with_other_kinds_of_passes_is_refused():
    with pytest.raises(ValueError, match="zip"):
        knowing([CostReport(worker_id="w0", rows=((0, 5, 5, 1),))])  # type: ignore[arg-type]
