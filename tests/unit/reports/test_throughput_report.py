"""A report has a row for each period between two changes, with its plan, its rate and its cause."""

import io
from types import SimpleNamespace

import pytest
from support.events import CONFIG, START_T, Kill, MadeUpRun, as_json, write_run
from support.pages import texts_of

from elaswave.base.degrees import NO_GROUPS
from elaswave.cli.main import main
from elaswave.cli.report import facts
from elaswave.engines.pipeline.replanning.plan_changes import REPEAT_STEPS, PlanAnnouncer
from elaswave.faults import checker
from elaswave.reports.console import PlainProgress
from elaswave.reports.history import build_history
from elaswave.reports.page import page
from elaswave.reports.runs import read_long_history
from elaswave.reports.state import RunState
from elaswave.reports.summary import build_report
from elaswave.reports.throughput_text import TERMINAL_ROWS_MAX, period_rows, period_table
from elaswave.run import event_sampling
from elaswave.run.event_files import Follower
from elaswave.run.events import Recorder
from elaswave.run.work_assignment import WorkAssignment


def two_stages(cut, counts):
    return [WorkAssignment(rank, rank % 2, (((0, cut), (cut, 8))[rank % 2],), count) for rank, count in counts.items()]


EVEN = two_stages(4, {0: 4, 1: 4, 2: 4, 3: 4})
SHRUNK = two_stages(5, {0: 4, 1: 8, 2: 4})
RELIEVED = two_stages(4, {0: 3, 1: 4, 2: 5, 3: 4})


class Pipeline:
    """Writes the events of a job with two stages."""

    def __init__(self):
        self.events = []
        self.now = START_T
        self.step = 0
        self.epoch = 0
        self.workers = {}
        self.emit("run", config=CONFIG, workers=4)
        self.enter(EVEN)

    def emit(self, kind, rank=None, **fields):
        who = {} if rank is None else {"rank": rank, "worker_id": self.workers[rank]}
        self.events.append({"t": self.now, "kind": kind, "step": self.step, "epoch": self.epoch} | who | fields)

    def enter(self, shares, **fields):
        self.epoch += 1
        self.workers = {rank: self.workers.get(rank, f"w{rank}e{self.epoch}") for rank, *_ in shares}
        members = [[rank, worker_id, 1] for rank, worker_id in self.workers.items()]
        self.emit("view", members=members, paused=False, term=0, follows=self.epoch - 1)
        self.recover(shares, **fields)

    def recover(self, shares, lost=(), **fields):
        for share in shares:
            self.emit("recovery", **share._asdict(), lost=lost, lowest_rank=0, phases_s={}, memory=0, **fields)

    def train(self, steps, step_s, tokens=1000, **fields):
        last_stage = [rank for rank in self.workers if rank % 2]
        fields |= {"voted": self.epoch, "tokens": tokens, "step_s": step_s}
        for _ in range(steps):
            self.step += 1
            self.now += step_s
            for rank in self.workers:
                losses = range(last_stage.index(rank), 8, len(last_stage)) if rank % 2 else ()
                self.emit("step_committed", rank, micro_batches=[*losses], **fields)

    def relieve_rank_0(self):
        self.emit("slow", 0, target_rank=0, factor=1.6, slow=True, micro_batches=[4, 3])
        self.train(1, 1.25)
        self.emit("replanned", 0, shares=RELIEVED, message="a new plan")


def report_of(events):
    return build_report(build_history(events))


def rows_of(report):
    return period_rows(report.throughput, report.rate_unit, 100)[1]


@pytest.fixture
def job():
    return Pipeline()


@pytest.fixture
def core(job):
    job.train(11, 1.0)
    job.now += 7.5
    job.enter(SHRUNK, lost=[3], plan="3 workers; shrink: rank 3 will be replaced, but it is not known when")
    job.train(10, 2.0)
    job.enter(EVEN)
    job.train(10, 1.0)
    job.relieve_rank_0()
    job.train(9, 1.25)
    return job


def test_each_change_begins_a_period(core):
    report = report_of(core.events)
    assert rows_of(report) == [
        ["1-11", "4", "0-3 | 4-7", "4+4 | 4+4", "1,000", "100 %", "start"],
        ["12-21", "3", "0-4 | 5-7", "4+4 | 8", "500", "50 %", "rank 3 died; layer 4 moved"],
        ["22-31", "4", "0-3 | 4-7", "4+4 | 4+4", "1,000", "100 %", "rank 3 joined; layer 4 moved"],
        ["32-41", "4", "0-3 | 4-7", "3+5 | 4+4", "800", "80 %", "rank 0 found 1.6x slower"],
    ]
    throughput = as_json(report)["throughput"]
    assert throughput["rate"] == pytest.approx(40 * 1000 / 60)
    assert [cause["kind"] for cause in throughput["periods"][1]["causes"]] == ["failure", "moved layers"]
    assert dict(facts(report))["rate"].startswith("667 tokens/s, 67 % of the healthy rate; goodput")
    assert "rank 0 found 1.6x slower" in page(report).partition("<details")[0]


@pytest.mark.parametrize("width", [70, 90, 110])
def test_the_table_fits_its_terminal_with_all_causes(core, width):
    text = period_table(report_of(core.events).throughput, "tokens", width)
    assert max(map(len, text.splitlines())) <= width
    assert text.count("layer 4 moved") == 2


def test_a_run_of_an_earlier_release_shows_what_it_knows_and_promises_nothing(core):
    report = report_of([event for event in core.events if event["kind"] != "replanned"])
    assert [row[3] for row in rows_of(report)] == ["4+4 | 4+4", "4+4 | 8", "4+4 | 4+4", "3+? | 4+4"]
    assert "will be replaced" not in page(report)


def test_layers_that_move_for_a_straggler_are_no_repair(core):
    core.emit("slow", 0, target_rank=0, factor=1.0, slow=False)
    core.recover(two_stages(6, {0: 4, 1: 4, 2: 4, 3: 4}), cause="who is slow")
    core.train(3, 1.0)
    report = report_of(core.events)
    assert rows_of(report)[-1][-1] == "rank 0 back to normal speed; layers 4-5 moved"
    assert not report.repairs


def test_the_page_names_what_was_repaired(core):
    core.emit("error", 2, message="its weights are damaged", damaged="weights")
    core.recover(two_stages(4, {0: 4, 1: 4, 2: 4, 3: 4}), cause="a wrong digest")
    repeated = core.step + 1
    core.train(3, 1.0)
    texts = texts_of(page(report_of(core.events)))
    start = texts.index("a wrong digest", texts.index("Repaired corruption"))
    assert (texts[start - 1], texts[start + 3]) == (str(repeated), "rank 2: its weights are damaged")


@pytest.mark.parametrize(("healthy_steps", "expected"), [(0, None), (20, 1000), (100, 1000)])
def test_a_straggler_that_is_not_found_yet_does_not_lower_the_healthy_rate(job, healthy_steps, expected):
    job.train(healthy_steps, 1.0)
    job.train(24, 2.0)
    job.relieve_rank_0()
    job.train(5, 1.25)
    assert report_of(job.events).throughput.healthy_rate == expected


def test_a_job_that_is_slowed_or_short_of_a_worker_from_its_first_step_has_no_healthy_rate():
    slowed = Pipeline()
    slowed.emit("fault", 0, what="slow", target_rank=0, target_pid=1, more={})
    slowed.train(40, 2.0)
    short = Pipeline()
    short.enter(SHRUNK, lost=[3])
    short.train(40, 2.0)
    assert rows_of(report_of(slowed.events))[0][-1] == "start; rank 0 slowed"
    assert [report_of(job.events).throughput.healthy_rate for job in (slowed, short)] == [None, None]


def test_a_straggler_that_is_replaced_at_once_is_named_as_the_cause(job):
    job.train(5, 2.0)
    job.emit("slow", 0, target_rank=1, factor=2.0, slow=True)
    job.emit("left", 1)
    del job.workers[1]
    job.enter(EVEN)
    job.train(5, 1.0)
    causes = [["50 %", "start"], ["100 %", "rank 1 left for being slow; rank 1 joined"]]
    assert [row[-2:] for row in rows_of(report_of(job.events))] == causes


def test_a_long_run_keeps_its_periods_and_top_its_present_plan(job, tmp_path, monkeypatch):
    job.train(350, 1.0)
    job.relieve_rank_0()
    job.train(350, 1.25)
    folder = write_run(tmp_path, job.events, CONFIG)
    history = read_long_history(folder, bytes_min=0)
    assert history.compacted.count > 350
    assert rows_of(build_report(history)) == rows_of(report_of(job.events))
    monkeypatch.setattr(event_sampling, "WHOLE_BYTES_MAX", 0)
    monkeypatch.setattr(event_sampling, "ENDS_BYTES", 0)
    run = RunState()
    run.observe_all(event_sampling.sample_events(Follower(folder)))
    assert [slot.micro_batches for slot in run.members] == [3, 4, 5, 4]


def test_of_many_periods_the_terminal_shows_the_first_and_the_newest(job):
    for shares in [SHRUNK, EVEN] * 20:
        job.train(2, 1.0)
        job.enter(shares)
    text = period_table(report_of(job.events).throughput, "tokens", 200)
    steps = [line.split()[0] for line in text.splitlines()[2:-1]]
    assert len(steps) == TERMINAL_ROWS_MAX
    assert steps[0] == "1-2"
    assert steps[-1] == "79-80"
    assert "of 40 periods" in text


def test_a_loop_counts_a_newcomer_from_its_first_step_and_no_missing_commit_as_a_change():
    def is_missing(event):
        return event["kind"] == "step_committed" and (event["rank"], event["step"]) in {(2, 12), (2, 13), (0, 20)}

    run = MadeUpRun(kills=[Kill(rank=2, step=8, replaced_at=12)])
    assert rows_of(report_of([event | {"tokens": 0} for event in run.events if not is_missing(event)])) == [
        ["1-7", "4", "2+2+2+2", "10.0", "100 %", "start"],
        ["8-13", "3", "3+3+2", "10.0", "100 %", "rank 2 died"],
        ["14-20", "4", "2+2+2+2", "10.0", "100 %", "rank 2 joined"],
    ]


@pytest.mark.parametrize("simulated", [True, False])
def test_clocks_are_shown_with_their_gain(job, simulated):
    job.emit("clocks", 0, asked_mhz=1100, mhz=1100, settled=True, simulated=simulated)
    job.train(4, 1.0, mhz=1100, step_nominal_s=1.08)
    job.events[-1]["mhz"] = 900
    report = report_of(job.events)
    assert rows_of(report)[0][-3:-1] == ["900-1100", "+8 %"]
    assert "modelled gain" in period_table(report.throughput, "tokens", 120)
    assert ("simulated" in period_table(report.throughput, "tokens", 120)) == simulated


def test_a_classifier_counts_samples_and_shows_what_it_has_forgotten(job):
    for accuracy in (0.1, 0.9, 0.6):
        job.emit("held_out", 1, name="<digits>", loss=1 - accuracy, accuracy=accuracy, samples=300)
        job.train(5, 0.1, tokens=16)
    report = report_of([*job.events, *(event for event in job.events if event["kind"] == "held_out")])
    assert report.rate_text() == report.history.run.rate_meter.rate_text() == "160 samples/s"
    told = "<digits>: loss 0.4000, accuracy 60.0 % after step 10 (best: 0.1000, 90.0 % after step 5)"
    assert dict(facts(report))["held out"] == told
    assert [result["accuracy"] for result in as_json(report)["held_out"]] == [0.1, 0.9, 0.6]
    assert "&lt;digits&gt;: loss 0.4000" in page(report)
    out = io.StringIO()
    sink = PlainProgress(15, out)
    for event in job.events:
        sink.emit(event)
    assert "held-out <digits> after step 5: loss 0.1000, accuracy 90.0 % (300 samples)" in out.getvalue()


def test_a_language_model_shows_its_perplexity_and_is_best_at_its_lowest_loss(job):
    for loss, perplexity, accuracy in ((2.0, 7.389, 0.5), (1.0, 2.718, 0.4)):
        job.emit("held_out", 1, name="val.bin", loss=loss, perplexity=perplexity, accuracy=accuracy, samples=3)
        job.train(5, 0.1, tokens=16)
    report = report_of(job.events)
    told = "val.bin: loss 1.0000, perplexity 2.72, accuracy 40.0 % after step 5 (2.0000, 50.0 % before training)"
    assert dict(facts(report))["held out"] == told
    assert [result["perplexity"] for result in as_json(report)["held_out"]] == [7.389, 2.718]
    assert ">7.39<" in page(report)


def test_a_crashed_job_fails_its_check(tmp_path, capsys, monkeypatch):
    verdict = checker.RuleVerdict(rule=checker.Rule.SURVIVORS, looked_at="4 workers", violations=())
    monkeypatch.setattr(checker, "check", lambda *_, **__: [verdict])  # made-up events don't have all that it needs
    job = Pipeline()
    job.emit("error", message="AttributeError", ended=True)
    folder = write_run(tmp_path, job.events, CONFIG)
    assert main(["check", str(folder)]) == main(["report", str(folder)]) == 1
    assert "ok: " not in capsys.readouterr().out
    assert "No worker failed" not in (folder / "report.html").read_text()


def test_one_survivor_tells_a_new_plan_also_if_the_lowest_rank_is_new():
    events = []
    news = {rank: PlanAnnouncer() for rank in range(4)}

    def commit(steps, epoch, shares):
        ranks = [share.rank for share in shares]
        plan = SimpleNamespace(
            epoch=epoch,
            degrees=NO_GROUPS,
            worker_ids=[*map(str, ranks)],
            stage_of=lambda: dict(enumerate(share.stage for share in shares)),
            layers=[range(*share.layers[0]) for share in shares],
            micro_batches=[range(share.micro_batches) for share in shares],
        )
        for index, rank in enumerate(ranks):
            member = SimpleNamespace(
                index=index,
                entered_view=SimpleNamespace(ranks=ranks.copy),
                client=SimpleNamespace(worker_id=str(rank)),
                recorder=Recorder((SimpleNamespace(emit=events.append),), {"rank": rank}),
            )
            for step in steps:
                news[rank].note_step(member, step, plan)

    commit([1], 1, two_stages(3, {1: 4, 2: 8, 3: 4}))
    commit([2, 3], 2, EVEN)
    commit([4, 5, REPEAT_STEPS], 2, RELIEVED)
    assert [(event["rank"], event.get("message")) for event in events] == [
        (1, "layer 3 moved; the plan from step 2: layers 0-3 | 4-7, micro-batches 4+4 | 4+4"),
        (0, "the plan from step 4: layers 0-3 | 4-7, micro-batches 3+5 | 4+4"),
        (0, None),
    ]
