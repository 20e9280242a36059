"""Ranks divide a script's work while all are there. A smaller job does all parts, and a lost part is named."""

import re

import pytest
from support import warm
from support.torchrun_job import ROOT, TrainJob
from test_rank_group import ELASTIC

SCRIPT = str(ROOT / "tests/support/scripts/divided_work_script.py")
FURTHER = [("trainer-fsdp", "0", "loop"), ("accelerate-fsdp", "0", "turn")]
DIVIDED = "[2, [0, 1, 2, 3]]"
UNDIVIDED = "[4, [0, 1, 2, 3]]"


@pytest.mark.parametrize(
    ("kind", "victim", "place"),
    [("trainer", "1", "part"), *(pytest.param(*case, marks=pytest.mark.slow) for case in FURTHER)],
)
def test_every_part_is_done_once_unless_a_line_tells_of_its_failed_rank(kind, victim, place, job: TrainJob):
    agent = job.torchrun(
        2, command=[SCRIPT, kind, victim, place], launcher=warm.TORCHRUN_FRAMEWORKS, environment=ELASTIC
    )
    status = job.ended(agent, timeout_s=250)
    output = job.output(agent)
    assert status == ("may be incomplete" in output), output
    assert output.count("died") == 1, output
    assert not re.search("Traceback|diverged|not replaced", output), output
    results = dict(re.findall(r"RESULT (\w+) = (.*?);", output))
    assert [results[step] for step in ("1", "2", "10", "after")] == [DIVIDED] * 4, output
    if re.search(r"its part of split_between_processes at divided_work_script.py:\d+ may be incomplete", output):
        del results["3"]
    assert {*results.values()} <= {DIVIDED, UNDIVIDED}, output
    if kind.startswith("trainer"):
        loops = dict(re.findall(r"LOOP (\w+) = (.*?);", output))
        assert {loops[step] for step in ("before", "1", "2", "10", "after")} == {"2 of 2, True"}, output
        if place == "loop" and "its part of the loop over an evaluation loader" in output:
            del loops["3"]
        assert {*loops.values()} <= {"2 of 2, True", "4 of 4, True"}, output
