"""`elaswave report` and `elaswave verify`, as called from a shell."""

import json

import pytest
from support.events import CONFIG, Kill, MadeUpRun, write_run

from elaswave.cli.main import main
from elaswave.config import ENDLESS
from elaswave.errors import ConfigError
from elaswave.faults import checker
from elaswave.reports.live_server import RunPages
from elaswave.reports.runs import write_report
from elaswave.run.run_folder import describe_trainings, find_run


@pytest.fixture
def runs(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    write_run(tmp_path / "hurt", MadeUpRun(kills=[Kill(rank=2, step=8)]).events, CONFIG)
    write_run(tmp_path / "calm", MadeUpRun().events, CONFIG)
    write_run(tmp_path / "other", MadeUpRun(seed=1).events, CONFIG)
    write_run(tmp_path / "seed", MadeUpRun().events, {**CONFIG, "training": {**CONFIG["training"], "seed": 8}})
    (tmp_path / "latest").symlink_to("hurt")
    return tmp_path


def test_report_writes_three_files_and_prints_the_table(runs, capsys):
    assert main(["report", "--runs", str(runs), "--reference", "calm"]) == 0
    shown = capsys.readouterr().out
    assert "rank 2  kill" in shown
    assert "320 trained, 0 lost, 0 twice" in shown
    assert "all 20 steps are bitwise identical" in shown
    assert json.loads((runs / "hurt" / "report.json").read_text())["ok"] is True
    assert (runs / "hurt" / "report.html").read_text().startswith("<!doctype html>")
    assert json.loads((runs / "hurt" / "trace.json").read_text())["traceEvents"]
    assert sorted(p.name for p in (runs / "hurt").iterdir()) == [
        "config.json",
        "events",
        "report.html",
        "report.json",
        "trace.json",
    ]


def test_a_file_name_that_is_no_utf_8_is_escaped_in_the_report_and_the_live_page(runs):
    made = MadeUpRun()
    made.emit("error", 0, message="cannot read caf\udce9.txt")
    write_run(runs / "odd", made.events, CONFIG)
    write_report(runs / "odd")
    assert "caf\\udce9.txt" in (runs / "odd" / "report.html").read_text()
    assert b"caf\\udce9.txt" in RunPages(runs / "odd").answer("/live")[1]


def test_all_trainings_of_a_script_are_named(runs, capsys, monkeypatch):
    monkeypatch.setattr(checker, "check", lambda *_, **__: [])  # made-up events don't have all that it needs
    began = runs / "20260101-000000-sweep"
    for end in ("", "-training-2"):
        write_run(began.with_name(began.name + end), MadeUpRun().events, CONFIG)
    assert describe_trainings(began).partition(": ")[2] == "20260101-000000-sweep, and the same with -training-2"
    began.with_name(f"{began.name}-training-3").mkdir()
    for folder in (began, began.with_name(f"{began.name}-training-2")):
        for command in (["report"], ["check"], ["top", "--once"]):
            main([*command, str(folder)])
            assert "one of 3 trainings of this script: 20260101-000000-sweep, and" in capsys.readouterr().out
    assert describe_trainings(runs / "hurt") == ""


def test_report_prints_json(runs, capsys):
    assert main(["report", str(runs / "hurt"), "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["recoveries"][0]["lost_ranks"] == [2]


def test_a_loop_over_a_stream_has_no_known_last_step(runs, capsys):
    config = {**CONFIG, "training": {**CONFIG["training"], "steps": ENDLESS}}
    folder = write_run(runs / "stream", MadeUpRun().events, config)
    main(["report", str(folder)])
    assert "20 of ?" in capsys.readouterr().out
    assert "no target known" in (folder / "report.html").read_text()


def test_the_torn_last_line_of_a_killed_worker_does_no_harm(runs, capsys):
    with next((runs / "hurt" / "events").glob("rank-2-*")).open("a") as file:
        file.write('{"t": 17, "kind": "step_comm')
    assert main(["report", str(runs / "hurt")]) == 0
    assert "verdict       good" in capsys.readouterr().out


def test_a_run_may_be_called_by_its_own_name(runs, monkeypatch):
    for began in ("20260101-000000", "20260102-000000"):
        (runs / f"{began}-tuned" / "events").mkdir(parents=True)
    (runs / "20260103-000000-new").mkdir()
    monkeypatch.setenv("ELASWAVE_RUNS", str(runs))
    monkeypatch.chdir(runs)  # the checkout may have runs, as of `make demo`
    assert find_run("tuned") == runs / "20260102-000000-tuned"
    with pytest.raises(ConfigError, match="did you mean tuned"):
        find_run("tunde")
    with pytest.raises(ConfigError, match=r"the newest: 2026.*-tuned"):
        find_run("healthy")
    with pytest.raises(ConfigError, match="has no events: it is about to start"):
        find_run("new")


def test_a_run_that_is_not_there(runs, capsys):
    assert main(["report", "nothing", "--runs", str(runs)]) == 2
    assert "there is no such run" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("other", "status", "said"),
    [
        ("calm", 0, "equal: all 20 steps are bitwise identical"),
        ("other", 1, "different: step 1 differs"),
        ("seed", 2, "incomparable: the runs have different settings"),
    ],
)
def test_verify(runs, capsys, other, status, said):
    assert main(["verify", "hurt", other, "--runs", str(runs)]) == status
    shown = capsys.readouterr().out
    assert shown.startswith(said)
    assert ("digest" in shown) == (other == "other")
    assert ("training.seed" in shown) == (other == "seed")


def test_verify_prints_json(runs, capsys):
    assert main(["verify", "hurt", "other", "--runs", str(runs), "--json"]) == 1
    assert json.loads(capsys.readouterr().out)["first_mismatch_step"] == 1
