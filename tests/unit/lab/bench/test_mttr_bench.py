"""Figures of recoveries are differences of two events, and every contender's are taken in the same way."""

import re
from types import SimpleNamespace

import pytest

from elaswave.errors import BenchError
from elaswave.lab.bench.harness.jobs import Processes, RecoveryCost
from elaswave.lab.cli.bench import run
from elaswave.run.event_files import JsonlSink

RIVAL = "torchrun restart"
FOUND = {
    "elaswave-kill-4-0": (1797512216.831894, 0.1),
    "elaswave-kill-4-1": (200.0, 0.3),
    "torchrun-restart-kill-4-0": (300.0, 10.0),
    "elaswave-sharded-kill-4-0": (400.0, 0.2),
    "fsdp-restart-kill-4-0": (500.0, 10.0),
}
"""By the folder of the raw events: when a fault came, and its MTTR."""


def measure_recovery(job, workers, fault_kind, repetition, raw):
    if raw.name not in FOUND:
        raise BenchError("recovery: torchrun ended\nmore <than> that")
    injected_t, mttr_s = FOUND[raw.name]
    return RecoveryCost(
        injected_t=injected_t,
        slot=2,
        recovered_t=injected_t + mttr_s,
        mttr_s=mttr_s,
        stall_s=mttr_s - 0.02,
        healthy_step_s=0.02,
        back_s=2 * mttr_s,
        phases_s={"detect": 0.4 * mttr_s, "redo": 0.6 * mttr_s} if mttr_s < 1 else {},
    )


def test_every_line_of_the_table_can_be_checked(bench, tmp_path):
    words = ["--repetitions", "2", "--contenders", "elaswave", RIVAL, "--folder", str(tmp_path / "mttr")]
    result = bench("mttr", *words, measure_recovery=measure_recovery)
    assert result["ratio_spreads"][f"{RIVAL} / elaswave, mttr_s"] == {"median": 100, "min": 100, "max": 100, "n": 1}
    assert {target["name"]: target["met"] for target in result["targets"]}[f"{RIVAL} / elaswave, mttr_s"]
    text, html = ((tmp_path / "mttr" / f"mttr.{kind}").read_text() for kind in ("md", "html"))
    lines = [line.split(" | ") for line in text.splitlines() if "raw/" in line]
    told = [[float(cells[place]) for place in (4, 6, 7)] for cells in lines if cells[4]]
    assert {injected for injected, _, _ in told} == {1797512216.831894, 200.0, 300.0}, "as events have it"
    assert all(recovered - injected == pytest.approx(mttr, abs=1e-3) for injected, recovered, mttr in told)
    assert {"blow", "struck_t"} <= {*re.findall(r"\w+", (tmp_path / "mttr/rows.json").read_text())}, "stored keys"
    assert "did not recover" in text
    assert "recovery: torchrun ended" in text
    assert "| elaswave | 2 of 2 | 0.200 |" in text
    assert "<than>" not in html
    assert html.count('href="raw/') == 4


def test_a_rival_is_compared_with_what_trains_the_same_model(bench, tmp_path):
    names = ["elaswave", "elaswave sharded", "fsdp restart"]
    words = ["--repetitions", "1", "--contenders", *names, "--folder", str(tmp_path / "mttr")]
    result = bench("mttr", *words, measure_recovery=measure_recovery)
    assert result["ratios"]["fsdp restart / elaswave sharded, mttr_s"] == 50
    assert {"name": "elaswave sharded: stall of the survivors, s", "met": True}.items() <= result["targets"][-1].items()


def test_larger_sizes_are_drawn_out_along_a_line_and_never_shrink(bench, tmp_path):
    words = ["--contenders", "elaswave", "--repetitions", "1", "--growth", "4", "8", "16"]
    bench(
        "mttr",
        *(*words, "--folder", str(tmp_path / "mttr")),
        measure_recovery=measure_recovery,
        Starter=lambda: SimpleNamespace(close=lambda: None),
        communicator_rebuild=SimpleNamespace(
            measure=lambda *_: {"edit": {"recovered_ms": [1000.0]}}, EDIT="edit", PARTIAL="edit", FULL="edit"
        ),
        _phases=lambda starter, config, size, folder: {"plan_s": 0.01 * size, "detect_s": 0.1 - 0.001 * size},
    )
    text = (tmp_path / "mttr" / "mttr.md").read_text()
    assert "| workers | MTTR s | plan | detect | edit |" in text
    assert "| 4 | 0.136 | 0.040 | 0.096 | 1.000 |" in text
    assert "| ~64 | 0.724 | 0.640 | 0.084 | 1.000 |" in text


class Played(Processes):
    """Starts nothing, but has logs of three healthy workers. An agent has the workers whose pids are in its hundred."""

    started: list[tuple[str, str]]
    ended: set[str]

    def start(self, name, module, arguments, environment):
        self.started.append((name, " ".join(arguments)))
        for folder in (self.folder, self.folder / "runs" / "latest"):
            for slot, pid in enumerate((1, 101, 102)):
                sink = JsonlSink(folder, node_id=f"slot-{slot}")
                if folder != self.folder:
                    sink.emit({"t": 0.0, "kind": "spare", "what": "ready"})
                told = {"kind": "step_committed", "rank": slot, "pid": pid, "epoch": 1, "step_s": 1e-4}
                for step in range(30):
                    sink.emit({**told, "step": step, "t": step * 1e-4})
                sink.close()

    def watch(self, pid):
        """Nobody is there."""

    def parent_name(self, pid):
        return f"torchrun-{pid // 100}"

    def end(self, *names):
        self.ended.update(names)
        return 2.0

    def wait(self, look, timeout_s, what):
        if what == "recovery":
            raise BenchError("nobody recovers here")
        return look()


@pytest.mark.parametrize(
    ("contender", "fault", "nodes", "ended"),
    [
        ("elaswave loop", "join", ["--nnodes=1:2 .*=3", "--nnodes=1:2 .*=1"], set()),
        ("elaswave loop", "node", ["--nnodes=2:3 .*=1", "--nnodes=2:3 .*=2"], {"torchrun-1"}),
        ("elaswave loop", "coordinator", ["--nnodes=2:3 .*=1", "--nnodes=2:3 .*=2"], {"torchrun-0"}),
        # the agent that is killed does not keep the store of the others
        (RIVAL, "node", ["is_host=1 .*=1", "is_host=0 .*=1"], {"torchrun-1"}),
    ],
)
def test_a_node_is_lost_with_its_agent_and_comes_with_one(monkeypatch, tmp_path, contender, fault, nodes, ended):
    Played.started, Played.ended = [], set()
    monkeypatch.setattr("elaswave.lab.bench.mttr.Processes", Played)
    words = ["--workers", "3", "--repetitions", "1", "--folder", str(tmp_path / "mttr")]
    with pytest.raises(BenchError, match="nobody recovers here"):
        run(["mttr", *words, "--contenders", contender, "--faults", fault])
    assert [name for name, _ in Played.started] == ["torchrun-0", "torchrun-1"]
    for wanted, (_, told) in zip(nodes, Played.started, strict=True):
        assert re.search(f"{wanted} --max-restarts", told), told
    assert Played.ended == ended
