"""A new worker knows what the others know, also what the script has changed without keeping it."""

import re
from pathlib import Path

from support import warm
from support.torchrun_job import ROOT, TrainJob
from support.training import fault

from elaswave.faults.checker import check, violations
from elaswave.run.event_files import Follower

SCRIPT = str(ROOT / "tests/support/scripts/changing_script.py")
UNTIDY = str(ROOT / "tests/support/scripts/untidy_script.py")
RESULT = re.compile(r"^bits .*$", re.MULTILINE)


def test_new_workers_know_what_the_script_has_changed(job: TrainJob, tmp_path: Path):
    """Two are lost at once, and one of their successors while it is given the state; later the only old one is lost."""
    alone = warm.run([SCRIPT], timeout_s=100)
    assert alone.returncode == 0, alone.stderr
    assert "elaswave:" not in alone.stderr
    (tmp_path / "faults.toml").write_text(
        fault([1], "forward", 4)
        + fault([2], "forward", 4)
        + fault([1], "migrate", 4, newcomer=True)
        + fault([0], "reduce", 10)
    )
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "2", "COMPLETE_AT": "5 11"}
    agent = job.torchrun(3, command=[SCRIPT], environment=environment)
    assert job.ended(agent) == 0, job.story()
    shown = job.output(agent)
    assert len(job.history().faults) == 4, job.story()
    assert set(RESULT.findall(shown)) == set(RESULT.findall(alone.stdout)), job.story()
    compared = [event for event in Follower(job.run_folder).drain() if event["kind"] == "variables"]
    assert any("main().average.net.0.weight" in event["restored"] for event in compared)
    assert "average" not in shown
    assert "keeps its own" not in shown
    assert violations(check(job.run_folder)) == []


def files_in(folder: Path):
    return {"log": (folder / "log.csv").read_text(), "models": sorted(path.name for path in folder.glob("model-*"))}


def test_forks_of_the_understudy_replace_any_number_of_workers(job: TrainJob, tmp_path: Path):
    """Only the main worker's successor runs the script from its first line; a resumed run replays the steps, too."""
    healthy, faulty = tmp_path / "healthy", tmp_path / "faulty"
    healthy.mkdir()
    faulty.mkdir()
    saving = ["--checkpoint.every_steps=7", "--checkpoint.keep=9", f"--checkpoint.folder={tmp_path / 'checkpoints'}"]
    alone = warm.run([UNTIDY, *saving], timeout_s=100, OUT=str(healthy))
    assert alone.returncode == 0, alone.stderr
    expected = files_in(healthy)

    faults = fault([0], "forward", 6) + fault([1], "reduce", 10) + fault([2], "forward", 14)
    (tmp_path / "faults.toml").write_text(faults)
    environment = {"ELASWAVE_FAULTS": str(tmp_path / "faults.toml"), "ELASWAVE_SPARES": "1", "OUT": str(faulty)}
    agent = job.torchrun(3, command=[UNTIDY], environment=environment | {"COMPLETE_AT": "7 11 15"})
    assert job.ended(agent) == 0, job.story()
    assert len(job.history().faults) == 3, job.story()
    assert set(job.output(agent).splitlines()) >= set(alone.stdout.splitlines()), job.story()
    assert len(set(RESULT.findall(job.output(agent)))) == 1, job.story()
    assert files_in(faulty) == expected
    assert (faulty / "starts").read_text().count("line 1") == 5, job.story()

    resume = f"--checkpoint.resume={tmp_path / 'checkpoints/step-00000014'}"
    resumed = warm.run([UNTIDY, resume], timeout_s=100, OUT=str(healthy), RESUMES="1")
    assert resumed.stdout == alone.stdout, resumed.stderr
    later_lines = "".join(expected["log"].splitlines(keepends=True)[14:])
    assert files_in(healthy) == expected | {"log": expected["log"] + later_lines}
