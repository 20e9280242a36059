"""Plans by measured peaks: what a worker needs, and the search for a plan that fits."""

from dataclasses import replace
from functools import partial
from itertools import combinations, pairwise

import pytest
from support.planning import config_of, model_of, view_of

from elaswave.engines.pipeline.planner import scheduler
from elaswave.engines.pipeline.planner.fitting import DeviceSizes, LayerPeaks, Need, Room, best_fit, needs_of
from elaswave.engines.pipeline.planner.scheduler import make_plan

ELEMENTS = 1 << 16  # of each layer


def job_of(costs, ranks, layer=LayerPeaks(), head=None, **parallelism):
    config = config_of(8, **parallelism)
    profile = replace(model_of(costs), unit_elements=(ELEMENTS,) * len(costs))
    layers = (*[layer] * (len(costs) - 1), head or layer)
    sizes = DeviceSizes(layers=layers, weight_bytes=2, sum_bytes=8, state_bytes=12, gathers_there=True)
    return config, profile, sizes, partial(make_plan, config, None, view_of(ranks), profile, None)


def fit_in(job, room):
    *model, plan_within = job
    fastest = plan_within(None)
    return best_fit(*model, dict.fromkeys(fastest.worker_ids, Room(room, room)), fastest, plan_within)


def peak_of(needs):
    return max(need.excess(Room(0, 0)) for need in needs)


def test_a_need_has_the_shard_the_micro_batches_in_flight_and_the_gather():
    *model, plan_within = job_of(
        [1.0] * 4, range(4), LayerPeaks(buffers=7, saved=50, scratch=9), stages=2, schedule="1f1b"
    )
    first, last = needs_of(*model, plan_within(None))[:2]
    resident = 2 * (7 + 10 * ELEMENTS) + 12 * ELEMENTS
    assert first == Need(resident, passes=2 * 2 * 50 + 9, update=2 * 3 * ELEMENTS)
    assert last == first._replace(passes=2 * 50 + 9)


def test_a_plan_that_just_fits_stays_and_one_byte_less_is_told():
    *model, plan_within = job = job_of([1.0] * 4, [0], LayerPeaks(saved=5 * ELEMENTS), stages=2)
    peak = peak_of(needs_of(*model, plan_within(None)))
    assert peak == 4 * (22 + 5) * ELEMENTS
    assert fit_in(job, peak)[::2] == (plan_within(None), {})
    assert fit_in(job, peak - 1)[::2] == (plan_within(None), {0: 1})


@pytest.mark.parametrize("schedule", ["1f1b", "gpipe"])
@pytest.mark.parametrize("ranks", [(0, 1, 2), (0, 1, 2, 3), (0, 1, 2, 5)])
@pytest.mark.parametrize(("saved", "of_loss"), [(0, 0), (10, 0), (40, 0), (10, 90)])
def test_a_plan_is_found_if_any_cut_fits(schedule, ranks, saved, of_loss, monkeypatch):
    layer = LayerPeaks(saved=saved * ELEMENTS)
    costs = [1.0] * 11 + [6.0]
    *model, plan_within = job = job_of(
        costs, ranks, layer, layer._replace(scratch=of_loss * ELEMENTS), stages=3, schedule=schedule, fluid=False
    )
    peaks = []
    with monkeypatch.context() as patch:
        for bounds in combinations(range(1, len(costs)), 2):
            cut = 0, *bounds, len(costs)
            patch.setattr(scheduler, "cuts_of", lambda _, count, *__, cut=cut: (cut,) * count)
            plan = plan_within(None)
            assert plan.layers[:3] == tuple(tuple(range(*bound)) for bound in pairwise(cut))
            peaks.append(peak_of(needs_of(*model, plan)))
    assert not fit_in(job, min(peaks)).excesses
    assert fit_in(job, min(peaks) - 1).excesses
