"""Progress as a person sees it: plain lines, or a live display on a terminal."""

import io
import os
import re
import select
import time
from collections.abc import Iterator

import pytest
from support.events import Kill, MadeUpRun, write_run

from elaswave.reports.console import Console, PlainProgress
from elaswave.reports.history import build_history
from elaswave.reports.state import RunState
from elaswave.reports.state_text import describe
from elaswave.reports.status import RunStatus, Tone
from elaswave.run.event_files import Follower
from elaswave.run.events import Recorder
from elaswave.run.run_folder import read_config, write_config
from elaswave.run.telling import tell_error

KILLS = [Kill(rank=2, step=8, replaced_at=12)]


class Feed(Follower):
    """Hands out the events of a run in pieces."""

    def __init__(self, folder, run, piece=25):
        super().__init__(write_run(folder / "run", run.events))
        events = in_order(run)
        self.pieces = [events[i : i + piece] for i in range(0, len(events), piece)]

    def poll(self):
        return self.pieces.pop(0) if self.pieces else []


def in_order(run):
    return sorted(run.events, key=lambda event: event["t"])


def test_plain_lines_are_few_and_tell_what_matters(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    out = io.StringIO()
    console = Console(Feed(tmp_path, MadeUpRun(steps=40, kills=KILLS)), out, total_steps=40)
    console.finish()
    lines = out.getvalue().splitlines()
    progress = [line for line in lines if re.search(r"\] step \d+/40  loss \d", line)]
    assert 4 <= len(progress) <= 8
    assert "step 40/40" in progress[-1]
    assert progress[-1].endswith("tokens/s  4 workers")
    assert re.search(r"tokens/s  \d s left  4 workers", progress[-2])
    assert sum("fault: kill rank 2 (pid 4194306) at step 8" in line for line in lines) == 1
    others = [line.partition("] ")[2] for line in lines if line.startswith("[") and line not in progress]
    assert others[1:] == [
        "rank 2 died: robust mutex",
        "recovered in 110 ms; step 8 ended 213 ms after the failure (a step usually takes 100 ms)",
        "rank 2 joined after step 11 (pid 4195306)",
    ]
    table = lines[lines.index(next(line for line in lines if line.startswith("failed"))) :]
    assert table[2].split()[-1] == "213"
    assert len(console.run.recoveries) == 1


def test_an_error_that_all_workers_find_is_told_once():
    progress, event = RunState(), {"t": 5.0, "kind": "error"}
    whole = {"message": "checkpoint.resume = 'auto': is of another training"}
    events = [event | {"rank": rank, "message": f"ConfigError: {whole['message']}"} for rank in (1, 0)]
    told = [progress.observe(one) for one in (*events, event | whole, event | {"rank": 0, "message": "another"})]
    assert [line.text.partition(":")[2][:8] if line else None for line in told] == [" rank 1:", None, None, " rank 0:"]


def test_a_slow_worker_is_told_in_words_and_is_good_news_when_it_is_not_any_more():
    progress = RunState()
    event = {"t": 5.0, "kind": "slow", "target_rank": 3, "factor": 2.1, "message": "rank 3 computes 2.1x slower"}
    told = [progress.observe(event | {"slow": slow}) for slow in (True, False)]
    assert [line.tone for line in told if line] == [Tone.BAD, Tone.GOOD]
    assert all("rank 3 computes 2.1x slower" in str(line) for line in told)
    history = build_history([event | {"slow": True, "factor": 2.1, "step": 4, "epoch": 1}])
    assert [(note.kind, note.rank, note.text) for note in history.notes] == [("slow", 3, event["message"])]


def test_ticks_return_the_new_events(tmp_path):
    run = MadeUpRun(steps=3)
    console = Console(Feed(tmp_path, run, piece=10), io.StringIO())
    assert console.tick() == in_order(run)[:10]
    assert console.run.epoch == 1


def test_the_last_table_is_made_of_all_events_of_the_folder(tmp_path, monkeypatch):
    monkeypatch.setenv("COLUMNS", "200")
    write_run(tmp_path / "run", MadeUpRun(kills=KILLS).events)
    out = io.StringIO()
    Console(Follower(tmp_path / "run"), out, 20).finish()
    assert "rank 2  kill" in out.getvalue()
    assert "step 20/20" in out.getvalue()


def test_a_quiet_run_prints_nothing_but_progress(tmp_path):
    out = io.StringIO()
    Console(Feed(tmp_path, MadeUpRun(steps=3)), out, 3).finish()
    assert [line.split()[1:3] for line in out.getvalue().splitlines()] == [["step", "1/3"], ["step", "3/3"]]


def test_a_recovery_without_an_end_is_not_waited_for_forever(tmp_path):
    run = MadeUpRun(steps=20, kills=KILLS)
    run.events = [e for e in run.events if not (e["kind"] == "step_committed" and e["step"] > 7 and e["rank"] == 3)]
    console = Console(Feed(tmp_path, run), io.StringIO(), 20)
    console.finish()
    assert not console.run.awaited_survivors


@pytest.fixture
def terminal() -> Iterator[tuple[io.TextIOWrapper, int]]:
    ours, theirs = os.openpty()
    with os.fdopen(theirs, "w", buffering=1) as out:
        yield out, ours
    os.close(ours)


def rest_of(screen: int, out: io.TextIOWrapper) -> bytes:
    """All that has been written to the terminal: the kernel may hand it over in pieces, and later."""
    out.write("\0")
    out.flush()
    shown = b""
    while not shown.endswith(b"\0"):
        assert select.select([screen], [], [], 10)[0]
        shown += os.read(screen, 1 << 16)
    return shown


def test_a_terminal_gets_a_live_display_and_is_given_back(terminal, tmp_path, monkeypatch):
    out, screen = terminal
    monkeypatch.setenv("TERM", "xterm-256color")
    monkeypatch.setenv("COLUMNS", "100")
    console = Console(Feed(tmp_path, MadeUpRun(steps=12, kills=KILLS), piece=60), out, 12)
    shown = b""
    try:
        for _ in range(4):
            console.tick()
            shown += os.read(screen, 1 << 16)
        console.close()
        console.finish()
        shown += rest_of(screen, out)
    finally:
        console.close()
    text = shown.decode()
    assert "\x1b[?25l" in text  # cursor hidden
    assert text.rindex("\x1b[?25h") > text.rindex("\x1b[?25l")  # and shown again
    assert "12/12" in text


def test_the_worker_with_the_lowest_rank_prints_for_all():
    run = MadeUpRun(steps=30, kills=[Kill(rank=0, step=11)])
    spoken = {}
    for rank in (0, 1, 2):
        out = io.StringIO()
        sink = PlainProgress(30, out)
        for event in in_order(run):
            if event.get("rank") == rank and event["kind"] not in ("fault", "death"):
                sink.emit(event)
        sink.close()
        spoken[rank] = out.getvalue()
    assert "step 1/30" in spoken[0]
    assert all("] step " in line for line in spoken[1].splitlines())
    assert "step 30/30" in spoken[1]
    assert spoken[2] == ""


@pytest.mark.parametrize("rank", [0, 2])
def test_a_checkpoint_or_an_error_is_told_once_by_whichever_worker_sees_it(capsys, rank):
    PlainProgress(3).emit({"t": 1.0, "kind": "checkpoint", "rank": rank, "step": 3, "path": "last"})
    tell_error(Recorder((PlainProgress(3),), {"rank": rank}), "bad", damaged="weights")
    assert capsys.readouterr().err[11:] == f"checkpoint of step 3: last\nelaswave: error: rank {rank}: bad\n"


def test_a_closed_stream_does_not_end_the_training():
    out = io.StringIO()
    out.close()
    sink = PlainProgress(2, out)
    for event in MadeUpRun(steps=2).events:
        sink.emit(event)


def test_events_that_make_no_sense_are_passed_over():
    progress = RunState()
    for event in ({}, {"t": "x", "kind": "view"}, {"t": 1.0, "kind": "view", "epoch": 1, "members": [[]]}, {"t": 1}):
        assert progress.observe(event) is None
    assert progress.observe({"t": 1.0, "kind": "run", "config": None}) is not None


def test_members_that_go_after_the_last_step_are_no_news(tmp_path):
    out, run = io.StringIO(), MadeUpRun(steps=3)
    run.emit("view", epoch=2, members=[], reason="finished rank 0", paused=False)
    Console(Feed(tmp_path, run), out, 3).finish()
    assert out.getvalue().endswith("4 workers\n")


def test_a_paused_view_is_shown_as_such():
    line = RunState().observe({"t": 1.0, "kind": "view", "epoch": 2, "members": [], "paused": True, "reason": "left"})
    assert (line.text, line.tone) == ("0 workers, paused; left", Tone.BAD)


def test_settings_of_a_run_are_written_and_read(tmp_path):
    write_config(tmp_path / "run", {"training": {"steps": 3}})
    assert read_config(tmp_path / "run") == {"training": {"steps": 3}}
    assert read_config(tmp_path) == {}


def test_a_locale_that_lacks_letters_gets_others_in_their_place():
    out = io.TextIOWrapper(io.BytesIO(), encoding="ascii", write_through=True)
    sink = PlainProgress(3, out)
    sink.emit({"t": 1.0, "kind": "checkpoint", "rank": 0, "step": 3, "path": "größer"})
    assert b"gr\\xf6\\xdfer" in out.buffer.getvalue()


def test_the_cursor_stays_until_the_first_look(tmp_path):
    class Screen(io.StringIO):
        def isatty(self) -> bool:
            return True

    console = Console(Feed(tmp_path, MadeUpRun(steps=1, kills=[])), Screen(), 1)
    assert console._out.getvalue() == "", "whoever interrupts the start of a job gets the terminal back as it was"
    console.finish()
    assert "\x1b[?25h" in console._out.getvalue()


def test_a_run_that_resumes_after_its_last_step_ends_there():
    progress = RunState(total_steps=10)
    left = {"t": 2.0, "kind": "left", "rank": 0, "worker_id": "w0", "pid": 1, "step": 10, "reason": "finished"}
    assert progress.observe(left) is None
    assert progress.summary().startswith("step 10/10")


def commits(steps, **fields):
    return [
        {"t": 9.0 + step, "kind": "step_committed", "rank": 0, "step": step, "epoch": 1, **fields} for step in steps
    ]


def test_a_worker_that_joins_late_knows_the_last_step_and_the_time_of_day():
    out = io.StringIO()
    sink = PlainProgress(0, out)
    entered = {"t": 50.0, "kind": "recovery", "rank": 0, "lowest_rank": 0, "workers": 3, "last": 800}
    for event in (entered, *commits([41, 42])):
        sink.emit(event)
    clock = time.strftime("%H:%M:%S", time.localtime(51.0))
    assert out.getvalue().splitlines()[-1] == f"[{clock}] step 42/800  1.0 steps/s  13 min left  3 workers"


def test_progress_begins_a_line_of_its_own_beside_a_bar():
    out = io.StringIO()
    sink = PlainProgress(3, out)
    with pytest.importorskip("tqdm").tqdm(total=3, file=out):
        for event in ({"t": 9.0, "kind": "recovery", "rank": 0, "lowest_rank": 0}, *commits([1])):
            sink.emit(event)
    assert [line[0] for line in out.getvalue().splitlines() if "step 1/3" in line] == ["["]


def test_the_end_of_one_of_several_loops_is_not_shown_as_that_of_the_training():
    run = RunState(total_steps=15)
    run.observe_all(commits(range(1, 16), loop=1, last=15))
    assert run.step_text() == "step 15 (loop 1 ends at 15)"
    run.observe_all(commits([16, 17], loop=2, last=30))
    assert run.summary() == "step 17 (loop 2 ends at 30)  1.0 steps/s  13 s left in it"
    assert describe(run, RunStatus.STOPPED) == "stopped as asked after step 17"


def test_goodput_counts_what_changes_of_members_cost_and_nothing_else():
    run = RunState()
    speeding_up = [event | {"t": 100 * event["step"] ** 0.5} for event in commits(range(1, 401))]
    run.observe_all(speeding_up)
    assert run.goodput == 1
    run.observe(speeding_up[-1] | {"t": 2102.5, "step": 401, "epoch": 2})
    assert run.goodput == pytest.approx(0.95, abs=0.001)
    run.observe({"t": 2103.0, "kind": "went_back", "to": 300, "epoch": 2, "message": ""})
    run.observe_all(event | {"t": 4100.0 - 2.5 * (402 - event["step"])} for event in commits(range(301, 403), epoch=3))
    assert run.goodput == pytest.approx(1 - 2095 / 4000, abs=0.001)
