"""A run whose injected fault never came, or was never found, has proved nothing: it fails, and says why."""

import json
from pathlib import Path

import pytest

from elaswave.cli.main import main
from elaswave.faults.coordination import claim
from elaswave.faults.external_injector import ExternalInjector
from elaswave.faults.scenario import Fault, Scenario, Victim, load, scenario_toml
from elaswave.run.event_fields import FaultInjected, Wrong
from elaswave.run.event_files import JsonlSink
from elaswave.run.events import Recorder

READY = sorted((Path(__file__).parents[3] / "configs/faults").glob("*.toml"))
WRONG = Fault(what="wrong", ranks=(1,), step=3)


def missed(folder, *faults):
    return ExternalInjector(Scenario(fault=faults), folder, Recorder(())).missed_faults()


@pytest.mark.parametrize("path", READY, ids=lambda path: path.stem)
def test_every_fault_that_has_not_come_is_named(path, tmp_path):
    faults = load(path).fault
    assert [text.split(" never came")[0] for text in missed(tmp_path, *faults)] == [
        f"fault.{number} ({fault.what})" for number, fault in enumerate(faults)
    ]


@pytest.mark.parametrize(
    ("fault", "claims", "text"),
    [
        (Fault(ranks=(1, 2), step=5, phase="backward"), [("0", 1)], "to rank 2: no such victim reached phase backward"),
        (Fault(ranks=(1, 2), step=5), [("0", 1), ("0", 2)], None),
        (Fault(ranks=(1, 2), random=1), [("0", 2)], None),
        (Fault(ranks=(1, 2), victim=Victim.AGENT), [("0", 1)], None),
        (Fault(random=1, every_steps=5), [("0.0", 3)], None),
        (Fault(random=1), [("10", 3), ("inject-1.0", 3)], "never came: no such victim reached step 1"),
        (Fault(what="fill"), [("0", -1)], None),
    ],
)
def test_a_fault_has_come_when_its_victims_have_claimed_it(fault, claims, text, tmp_path):
    for name, rank in claims:
        claim(tmp_path, name, rank)
    assert [text in sentence for sentence in missed(tmp_path, fault)] == ([True] if text else [])


@pytest.mark.parametrize(
    ("has_come", "is_found", "text"), [(False, False, "never came"), (True, False, "never found"), (True, True, None)]
)
def test_run_report_and_check_fail_for_it(has_come, is_found, text, torchrun, tmp_path, monkeypatch, capsys):
    def job(folder):
        recorder = Recorder((JsonlSink(folder, worker_id="w1"),), {"rank": 1, "worker_id": "w1"})
        if has_come:
            claim(folder, "0", 1)
            recorder.emit(FaultInjected, what="wrong", name="0", target_rank=1, target_pid=None, step=3)
        if is_found:
            culprit = {"target_rank": 1, "target_worker_id": "w1", "host": "n1", "device": "cpu"}
            recorder.emit(Wrong, step=4, what="gradients", cause="processor", message="found", **culprit)
        recorder.close()
        return 0

    torchrun.run = job
    monkeypatch.chdir(tmp_path)
    Path("train.py").write_text("import elaswave")
    Path("faults.toml").write_text(scenario_toml([WRONG]))
    status = main(["run", "--workers", "3", "--faults", "faults.toml", "train.py"])
    assert status == int(bool(text))
    assert (text or "finished") in capsys.readouterr().err
    if text:
        assert main(["report", "--json"]) == 1
        assert text in " ".join(json.loads(capsys.readouterr().out)["failures"])
        assert main(["check", "latest"]) == 1
        assert text in capsys.readouterr().out
