"""The steps around a recovery on the page: what each rank did when, how busy all were, and the plan rank by rank."""

import re
from typing import Any

import pytest
from support.events import CONFIG, Kill, MadeUpRun, as_json, worker_id

from elaswave.reports.charts import LANES_MAX
from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.summary import RunReport, build_report

LOST, STEP = 2, 8


def with_operations(run: MadeUpRun) -> list[dict[str, Any]]:
    """Events in which forwards and backwards are of micro-batches, some backwards of weights, and victims compute."""
    for event in run.events:
        if event["kind"] == "span" and event["name"] in ("forward", "backward"):
            event |= {"micro_batch": event["rank"], "layer": 0, "weights": int(event["rank"] == 1)}
    last = []
    for t, rank in [(event["t"], event["target_rank"]) for event in run.events if event["kind"] == "fault"]:
        told = {"kind": "span", "name": "forward", "t": t, "t0": t - 0.02, "t1": t, "step": STEP, "micro_batch": rank}
        last.append(told | {"rank": rank, "worker_id": worker_id(rank)})
    return run.events + last


def with_parts(events: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Events in which members tell their part of the plan, and their clock."""
    clocks = []
    for event in events:
        if event["kind"] == "recovery":
            hurt = bool(event["lost"])
            layers = [[0, 2]] if event["rank"] % 2 == 0 else [[1, 4]] if hurt else [[2, 4]]
            event |= {"stage": event["rank"] % 2, "layers": layers, "micro_batches": 8 if hurt else 4}
            keys = ("t", "rank", "worker_id", "pid", "epoch", "step")
            clock = {"kind": "clocks", "asked_mhz": 1100, "mhz": 1040, "settled": True, "simulated": True}
            clocks.append({key: event[key] for key in keys} | clock)
    return events + clocks


@pytest.fixture
def report() -> RunReport:
    run = MadeUpRun(kills=[Kill(rank=LOST, step=STEP)])
    return build_report(build_history(with_parts(with_operations(run)), CONFIG))


def pictures(report: RunReport) -> list[str]:
    return re.findall("<svg.*?</svg>", page(report).partition("Steps around a recovery")[2], re.DOTALL)


def drawn(picture: str) -> dict[str, int]:
    """How many elements of each class there are, without the axes."""
    found = re.findall(r'class="((?:t|p)-\w+|cross)"', picture)
    return {name: found.count(name) for name in found}


def test_three_steps_and_the_plan_are_drawn(report: RunReport) -> None:
    healthy, hit, after, plan = pictures(report)
    assert "step 7, the last healthy step: 103 ms, busy 49 %" in healthy
    assert drawn(healthy) == {"t-bubble": 4, "t-forward": 4, "t-backward": 3, "t-weights": 1, "t-shared": 12}
    assert "step 8, the interrupted step" in hit
    assert (drawn(hit)["t-bubble"], drawn(hit)["t-recovery"], drawn(hit)["cross"]) == (4, 21, 1)
    assert "step 9, the first whole step after it" in after
    assert drawn(after)["t-bubble"] == 3
    assert "cross" not in drawn(after)
    assert drawn(plan) == {"p-before": 4, "p-stage0": 1, "p-stage1": 2, "cross": 1}
    assert "8 micro-batches, 1040 MHz" in plan
    assert "rank 2, lost" in plan


def test_a_run_without_operations_has_no_timeline() -> None:
    run = MadeUpRun(kills=[Kill(rank=LOST, step=STEP)], spans=False)
    report = build_report(build_history(run.events, CONFIG))
    told = as_json(report)["recoveries"][0]
    assert (told["busy_before"], told["busy_after"], told["parts"]) == (None, None, [])
    assert "Steps around a recovery" not in page(report)


def test_utilisation_is_of_steps_in_one_view(report: RunReport) -> None:
    told = as_json(report)["recoveries"][0]
    assert (told["busy_before"], told["busy_after"]) == pytest.approx((0.5, 0.5), rel=1e-4)
    assert "workers computed 50 % of the time before, 50 % after" in page(report)


def test_the_plan_is_told_rank_by_rank(report: RunReport) -> None:
    found = {part["rank"]: part for part in as_json(report)["recoveries"][0]["parts"]}
    assert [found[rank]["lost"] for rank in range(4)] == [False, False, True, False]
    assert (found[1]["stage"], found[1]["layers"], found[1]["before"]) == (1, [[1, 4]], [[2, 4]])
    assert (found[1]["micro_batches"], found[1]["mhz"]) == (8, 1040)
    assert (found[2]["layers"], found[2]["before"]) == ([], [[0, 2]])


def test_of_many_ranks_some_are_drawn() -> None:
    run = MadeUpRun(workers=20, micro_batches=20, kills=[Kill(rank=19, step=STEP)])
    healthy, *_ = pictures(build_report(build_history(with_operations(run), CONFIG)))
    assert drawn(healthy)["t-bubble"] == LANES_MAX
    assert f"{LANES_MAX} of 20 ranks" in healthy
