"""The work of checking a run grows with its events, and not with its steps times its failures."""

from pathlib import Path
from typing import Any

import pytest
from support.events import Kill, MadeUpRun

from elaswave.faults import checker
from elaswave.faults.run_record import RunRecord, Settings


def reads_per_event(steps: int, monkeypatch: pytest.MonkeyPatch) -> float:
    reads = [0]

    class Counted(dict[str, Any]):
        def __getitem__(self, key: str) -> Any:
            reads[0] += 1
            return super().__getitem__(key)

    run = MadeUpRun(steps=steps, spans=False, kills=[Kill(1, step, step + 2) for step in range(3, steps - 2, 5)])
    files: dict[str, list[Counted]] = {}
    for event in run.events:
        files.setdefault(event.get("worker_id", ""), []).append(Counted(event, memory=0))
    record = RunRecord(folder=Path(), settings=Settings(), files=files)
    monkeypatch.setattr(checker, "read_record", lambda folder: record)
    verdicts = {verdict.rule: verdict for verdict in checker.check("", over=False)}
    assert verdicts[checker.Rule.LEDGER].looked_at == f"{steps} steps"
    return reads[0] / len(run.events)


def test_ten_times_the_steps_and_failures_need_no_more_reads_of_each_event(monkeypatch: pytest.MonkeyPatch):
    assert reads_per_event(300, monkeypatch) < 1.1 * reads_per_event(30, monkeypatch)
