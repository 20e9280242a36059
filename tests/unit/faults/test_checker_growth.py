"""The work of checking or comparing a run grows with its events, and the memory for it doesn't grow with its steps."""

import cProfile
import pstats
import tracemalloc
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from support.events import CONFIG, Kill, MadeUpRun, write_run

from elaswave.cli.main import main
from elaswave.faults import checker
from elaswave.run import event_files


def with_ballots(run: MadeUpRun) -> Iterator[dict[str, Any]]:
    """Yield the events of a run with all that the checker reads."""
    for event in run.events:
        if event["kind"] == "step_committed":
            ids = event["micro_batches"]
            yield event | {"kind": "ballot", "losses": ids, "gradients": [[number, 0, 2] for number in ids]}
        is_joining = event["kind"] == "joined"
        yield event | ({"started_ticks": 0, "listeners": [], "memory": event["rank"]} if is_joining else {})


def calls_per_event(folder: Path, steps: int) -> float:
    run = MadeUpRun(steps=steps, spans=False, kills=[Kill(1, step, step + 2) for step in range(3, steps - 2, 5)])
    write_run(folder, with_ballots(run), CONFIG)
    profile = cProfile.Profile()
    ledger, *_ = profile.runcall(checker.check, folder, over=False)
    assert ledger.looked_at == f"{steps} steps"
    assert ledger.violations == ()
    return pstats.Stats(profile).total_calls / len(run.events)


def test_ten_times_the_steps_and_failures_need_no_more_work_for_each_event(tmp_path: Path):
    assert calls_per_event(tmp_path / "long", 300) < 1.1 * calls_per_event(tmp_path / "short", 30)


def check(folder: Path) -> bool:
    return not checker.violations(checker.check(folder, reference=checker.Digests(folder), over=False))


def verify(folder: Path) -> bool:
    return main(["verify", str(folder), str(folder)]) == 0


@pytest.mark.parametrize("passes", [check, verify])
def test_five_times_the_steps_need_no_more_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, passes):
    monkeypatch.setattr(event_files, "CHUNK_BYTES", 4096)

    def peak_bytes(steps: int) -> int:
        folder = write_run(tmp_path / str(steps), with_ballots(MadeUpRun(workers=2, steps=steps, spans=False)), CONFIG)
        tracemalloc.start()
        try:
            assert passes(folder)
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    peak_bytes(2)  # imports
    assert peak_bytes(1000) - peak_bytes(200) < 800 * 100  # less than a digest for each further step
