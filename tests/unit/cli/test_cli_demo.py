"""What the demo says at its end, and with which status, when its two runs end in different ways."""

from pathlib import Path

import pytest
from support.events import CONFIG, Kill, MadeUpRun, write_run

from elaswave.cli.main import main
from elaswave.faults.coordination import claim

KILLS = [Kill(rank=2, step=8, replaced_at=12)]


@pytest.mark.parametrize(
    ("faulty", "fault_free", "status", "told"),
    [
        (MadeUpRun(kills=KILLS), MadeUpRun(), 0, "Both runs are bitwise identical"),
        (MadeUpRun(kills=[Kill(rank=2, step=8)]), MadeUpRun(), 0, "Both runs are bitwise identical"),
        (MadeUpRun(), MadeUpRun(), 1, "elaswave: error: fault.0 (kill) never came to rank 2"),
        (MadeUpRun(kills=KILLS), MadeUpRun(seed=1), 1, "The demo has failed: not equal to the reference"),
    ],
    ids=["a recovery with equal bits", "nobody takes the place", "nobody is lost", "other bits"],
)
def test_the_demo_ends(faulty, fault_free, status, told, torchrun, tmp_path: Path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("COLUMNS", "200")
    runs = iter((faulty, fault_free))

    def run(folder: Path) -> int:
        made_up = next(runs)
        write_run(folder, made_up.events, CONFIG)
        for kill in made_up.kills:
            claim(folder, "0", kill.rank)
        return 0

    torchrun.run = run
    assert main(["demo"]) == status
    shown = capsys.readouterr().out
    assert shown.splitlines()[-1].startswith(told)
    assert ("A new process has taken over rank 2 in step 12, committed" in shown) == (faulty.kills == KILLS)
    assert len(list(tmp_path.glob("runs/*-demo/report.html"))) == bool(faulty.kills)
