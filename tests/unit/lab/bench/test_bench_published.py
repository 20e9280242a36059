"""Published figures beside simulated ones: every one with its source and set-up, and as close as is told."""

import pytest


def test_margins_of_whole_cuts_are_near_the_published_ones(bench):
    result = bench("published", FIGURES=slice(2))
    assert result["ratios"] == {
        "simulated / published, ElasWave / ReCycle, throughput": pytest.approx(1, rel=0.10),
        "simulated / published, ElasWave / TorchFT, throughput": pytest.approx(1, rel=0.05),
    }
    assert all(one["source"].startswith("https://") and one["setup"] for one in result["config"].values())


@pytest.mark.slow
def test_recycle_leads_oobleck_and_llama_keeps_about_as_much_time_as_published(bench):
    recycle, _, llama = bench("published", FIGURES=slice(2, 5))["contenders"].values()
    assert 1 < recycle["simulated"]["median"] < recycle["published"]["median"]
    assert llama["simulated"]["median"] == pytest.approx(0.9, abs=0.02)


def test_a_failure_a_minute_spoils_a_step_in_six(bench):
    ((name, found),) = bench("published", FIGURES=slice(-2, -1))["contenders"].items()
    assert "one failure a minute" in name
    assert found["simulated"]["median"] == pytest.approx(1 - 10 / 60, abs=0.06)
