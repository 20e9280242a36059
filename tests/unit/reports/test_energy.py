"""Energy of a run: summed over workers and steps, beside nominal clocks, and named for what it is."""

import pytest
from support.events import CONFIG, MadeUpRun, as_json

from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.summary import build_report, energy_of, energy_text


def told(simulated: bool, asked_mhz: int = 900):
    run = MadeUpRun(workers=2, steps=4)
    for event in run.events:
        if event["kind"] == "step_committed" and event["step"] > 1:
            event |= {"mhz": 900, "energy_j": 80.0, "energy_nominal_j": 100.0}
    run.emit("clocks", 0, epoch=1, step=1, asked_mhz=asked_mhz, mhz=900, settled=True, simulated=simulated, reason="")
    return run


def test_energy_is_summed_and_labelled():
    run = told(simulated=True)
    run.events.append(run.events[-2] | {"epoch": 2})  # the same step in another view
    report = build_report(build_history(run.events, CONFIG))
    found = energy_of(report.history)
    assert (found.steps, found.joules, found.nominal_joules, found.refused) == (3, 480.0, 600.0, 0)
    assert found.change == pytest.approx(-0.2)
    assert energy_text(found) == "480 J, 160 J a step; -20.0 % against nominal clocks"
    assert "Energy, modelled, clocks simulated" in page(report)
    assert as_json(report)["energy"]["joules_per_step"] == 160.0


def test_real_clocks_and_refusals_are_told():
    found = energy_of(build_history(told(simulated=False, asked_mhz=850).events, CONFIG))
    assert found.label == "energy, modelled"
    assert energy_text(found).endswith("1 requests were clipped or refused")


def test_a_run_without_energy_figures_reports_none():
    report = build_report(build_history(MadeUpRun().events, CONFIG))
    assert report.energy is None
    assert as_json(report)["energy"] is None
    assert "Energy" not in page(report)
