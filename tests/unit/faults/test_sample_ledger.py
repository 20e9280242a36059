"""The audit finds samples that are lost or trained twice: within a run, and between it and those before it."""

import json
from pathlib import Path

import pytest

from elaswave.faults.run_record import read_record
from elaswave.faults.sample_ledger import audit_samples

Spans = list[tuple[int, int, int]]
WORKER = {"t": 1.0, "pid": 1, "worker_id": "a", "epoch": 1}


def write(folder: Path, step: int, counts: dict[str, int], steps: list[Spans], run: str = "", order: str = "7") -> Path:
    """Write the events of a run that begins after `step` with these counts, and then reads the spans of `steps`."""
    sources = [(name, name, 100, order, count) for name, count in counts.items()]
    events = [
        {"kind": "joined", "started_ticks": 0, "listeners": [], "memory": 0},
        {"kind": "place", "step": step, "sources": sources, "checkpoint": "elsewhere/step", "run": run},
    ]
    for number, spans in enumerate(steps, step + 1):
        events.append({"kind": "ballot", "step": number, "losses": [], "gradients": [], "samples": spans})
        events.append({"kind": "step_committed", "step": number, "voted": 1, "digest": "0", "loss": 0.0})
    (folder / "events").mkdir(parents=True)
    (folder / "events/a.jsonl").write_text("".join(json.dumps(WORKER | event) + "\n" for event in events))
    return folder


@pytest.fixture
def runs(tmp_path: Path) -> Path:
    write(tmp_path / "trunk", 0, {"web": 0, "code": 0}, [[(0, 0, 3), (1, 0, 1)], [(0, 5, 7), (0, 3, 5)], [(1, 1, 5)]])
    return tmp_path


def test_branches_and_resumes_that_read_on_are_right(runs: Path):
    write(runs / "branch", 2, {"web": 7, "code": 1, "math": 0}, [[(0, 7, 8), (2, 0, 2)]], "trunk")
    last = write(runs / "last", 3, {"web": 8, "code": 1, "math": 2}, [[(1, 1, 9)]], "branch")
    assert audit_samples(read_record(last)) == (2, [])


@pytest.mark.parametrize(
    ("count", "spans", "order", "told"),
    [
        (7, [(0, 7, 9), (0, 8, 10)], "7", "step 3: web goes on after 8 samples instead of 9, so 1 are trained twice"),
        (7, [(0, 9, 10)], "7", "step 3: web goes on after 9 samples instead of 7, so 2 are lost"),
        (4, [(0, 4, 8)], "7", "run trunk, resumed after step 2: web goes on after 4 samples instead of 7"),
        (7, [(0, 7, 8)], "8", "run trunk, resumed after step 2: web is shuffled anew"),
        (7, [(5, 0, 1)], "7", "step 3: source 5 is none of the run's"),
    ],
)
def test_each_gap_and_repeat_is_found(runs: Path, count, spans, order, told):
    (violation,) = audit_samples(read_record(write(runs / "branch", 2, {"web": count}, [spans], "trunk", order)))[1]
    assert violation.startswith(told)


def test_a_run_whose_origin_is_gone_is_audited_from_its_place(runs: Path):
    assert audit_samples(read_record(write(runs / "branch", 2, {"web": 4}, [[(0, 4, 8)]], "deleted"))) == (0, [])


@pytest.mark.parametrize(("start", "violations"), [(0, 0), (1, 1)])
def test_a_source_whose_data_comes_later_is_audited_from_its_first_sample(tmp_path: Path, start, violations):
    folder = write(tmp_path, 0, {"web": 0}, [[(0, 0, 4)], [(1, start, 4)]])
    sources = [(name, name, 100, "7", 0) for name in ("web", "math")]
    later = {"t": 2.0, "kind": "place", "step": 0, "sources": sources, "checkpoint": "", "run": ""}
    with (folder / "events/a.jsonl").open("a") as events:
        print(json.dumps(WORKER | later), file=events)
    assert len(audit_samples(read_record(folder))[1]) == violations


@pytest.mark.parametrize(
    ("count", "end", "told"),
    [(7, 80, ""), (0, 80, "goes on after 0 samples instead of 7"), (7, 103, "96 samples left in its epoch")],
)
def test_a_source_that_has_lost_files_must_finish_its_epoch(runs: Path, count, end, told):
    events = write(runs / "branch", 2, {"less": count}, [[(0, count, 9)]], "trunk") / "events/a.jsonl"
    narrowed = f'"narrowed": [[0, 3, "less", 75, {end}]], "sources"'
    events.write_text(events.read_text().replace('"sources"', narrowed))
    violations = audit_samples(read_record(runs / "branch"))[1]
    assert [told in text for text in violations] == [True] * bool(told)
