"""A worker whose main thread hangs while its heartbeats go on is found, taken out and replaced; the bits stay."""

import re
from pathlib import Path

from support.training import TINY, Starter, digests, fault, history_of


def test_a_worker_that_hangs_with_live_heartbeats_is_replaced(starter: Starter, folder: Path, monkeypatch) -> None:
    patience = ["--elasticity.hang_s", "4"]
    steps = {"config": TINY.format(steps=10), "overrides": patience}
    fault_free = digests(history_of(starter, folder.with_name("one"), workers=1, **steps))
    monkeypatch.setenv("ELASWAVE_RUN_FOLDER", str(folder))  # this process is the agent
    history = history_of(starter, folder, faults=fault([2], "forward", step=8, what="hold"), **steps)
    assert digests(history) == fault_free
    death = history.deaths[0]  # its replacement may come after the last step, and go at once
    assert death.rank == 2
    assert "it hangs" in death.evidence
    assert "since forward of step 8 began" in death.evidence
    (saved,) = (folder / "stacks").iterdir()
    hung, *waiting = saved.read_text().split("\n== ")
    assert f"see stacks/{saved.name}" in death.evidence
    assert re.search(r"it hangs at \w+\.py:\d+ in \w+: ", death.evidence)
    assert "injector.py" in hung
    assert waiting
    assert all("has waited for it" in section and "mesh.py" in section for section in waiting)
    assert [recovered.lost for recovered in history.recovered if recovered.lost] == [[2]] * 3
