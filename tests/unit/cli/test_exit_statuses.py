"""Every command ends with the statuses that its help names."""

import os
import re
from functools import partial
from pathlib import Path

import pytest
from support.events import CONFIG, NO_PIDS, START_T, Kill, MadeUpRun, write_run

from elaswave.base import processes
from elaswave.cli import inject
from elaswave.cli.main import COMMANDS, main
from elaswave.faults import checker

CASES = [
    ("run train.py", 0),
    ("run fails.py", 1),
    ("run --no.such_key=1 train.py", 2),
    ("run --checkpoint.every_steps=often train.py", 2),
    ("run stopped.py", 128 + 15),
    ("launch job.toml --workers 2", 0),
    ("launch job.toml --workers 2 --run.name=fails", 1),
    ("launch job.toml --workers 2 --no.such_key=1", 2),
    ("launch job.toml --workers 2 --training.steps=many", 2),
    ("launch job.toml --workers 2 --run.name=stopped", 128 + 15),
    ("inject comes.toml --run live", 0),
    ("inject late.toml --run live", 1),
    ("inject kill 1 --run hurt", 2),
    ("top hurt --once", 0),
    ("top live --once", 0),
    ("top failed --once", 1),
    ("top nothing --once", 2),
    ("verify hurt calm", 0),
    ("verify hurt other", 1),
    ("verify hurt seed", 2),
    ("check hurt", 0),
    ("check failed", 1),
    ("check live", 2),
    ("check nothing", 2),
    ("report hurt --reference calm", 0),
    ("report live", 0),
    ("report live --reference calm", 0),
    ("report recovering", 0),
    ("report stopped", 0),
    ("report failed", 1),
    ("report gap", 1),
    ("report hurt --reference other", 1),
    ("report hurt --reference other --json", 1),
    ("report hurt --reference seed", 1),
    ("report live --reference other", 1),
    ("report stopped --reference calm", 1),
    ("report nothing", 2),
    ("report hurt --reference nothing", 2),
    ("doctor", 0),
    ("doctor --runs train.py/runs", 1),
    ("doctor --port 70000", 2),
]


def write_runs(runs: Path) -> None:
    hurt = MadeUpRun(kills=[Kill(rank=2, step=8)])
    ticks = processes.started_ticks(os.getpid())
    agent = {"t": hurt.events[0]["t"], "kind": "node", "node_id": "a0", "pid": os.getpid(), "started_ticks": ticks}

    def without_commits(*steps: int) -> list[dict]:
        return [event for event in hurt.events if event["kind"] != "step_committed" or event["step"] not in steps]

    begun = without_commits(*range(12, 21))
    recovering = without_commits(*range(8, 21))
    for name, events in {
        "hurt": hurt.events,
        "calm": MadeUpRun().events,
        "other": MadeUpRun(seed=1).events,
        "gap": without_commits(4),
        "live": [agent, *begun],
        "recovering": [agent, *recovering],
        "stopped": [*recovering, {"t": hurt.now, "kind": "ended", "status": 130}],
        "failed": [*begun, {"t": hurt.now, "kind": "ended", "status": 1}],
    }.items():
        write_run(runs / name, events, CONFIG)
    write_run(runs / "seed", MadeUpRun().events, {**CONFIG, "training": {**CONFIG["training"], "seed": 8}})


def run_job(folder: Path) -> int:
    """The job trains, and its agent ends as the run's name says."""
    write_run(folder, MadeUpRun().events)
    return {"fails": 1, "stopped": -15}.get(folder.name.rpartition("-")[2], 0)


def answer_request(folder: Path, name: str, _scenario: object, *, comes: bool) -> None:
    """The live job does what `inject` asks for, or its agent ends."""
    fault = {"kind": "fault", "what": "kill", "name": f"{name}.0", "target_rank": 1, "step": 16}
    agent = {"kind": "node", "node_id": "a0", "pid": NO_PIDS, "started_ticks": 1}
    write_run(folder, [{"t": START_T + 99, **(fault if comes else agent)}])


def status_of(words: list[str]) -> int:
    try:
        return main(words)
    except SystemExit as end:  # of the parser
        return end.code


@pytest.mark.parametrize(("line", "status"), CASES)
def test_status(line, status, torchrun, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    write_runs(tmp_path / "runs")
    for name in ("train.py", "fails.py", "stopped.py"):
        Path(name).write_text("import elaswave")
    Path("job.toml").write_text("[training]\nsteps = 5\n")
    for name in ("comes.toml", "late.toml"):
        Path(name).write_text("[[fault]]\nranks = [1]\nstep = 5\nphase = 'backward'\n")
    torchrun.run = run_job
    monkeypatch.setattr(checker, "check", lambda *_, **__: [])  # made-up events don't have all that it needs
    monkeypatch.setattr(inject, "request_faults", partial(answer_request, comes="comes" in line))
    assert status_of(line.split()) == status, capsys.readouterr()
    if line.startswith("report") and "--json" not in line and status < 2:
        assert bool(re.search(r"^verdict +good", capsys.readouterr().out, re.MULTILINE)) == (status == 0)


@pytest.mark.parametrize("command", COMMANDS)
def test_wrong_use_is_2_and_each_status_in_the_help_has_a_case(command, capsys):
    assert status_of([command, "--no-such-option"]) == 2
    assert status_of([command, "--help"]) == 0
    sentence = re.search(r"Exit status: [^.]*", capsys.readouterr().out)
    named = {int(number) for number in re.findall(r"\d+", sentence[0] if sentence else "")}
    assert named <= {min(status, 128) for line, status in CASES if line.split()[0] == command}
