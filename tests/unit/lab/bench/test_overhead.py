"""Whom the overhead bench sets beside whom, and what it promises; nothing is started."""

import importlib.util
from functools import partial

import pytest

from elaswave.errors import BenchError, ConfigError
from elaswave.lab.bench.overhead import workload
from elaswave.lab.bench.workloads.sizes import parameters
from elaswave.state.numerics import threads

EXACT, FAST, DDP, ZERO = "elaswave exact", "elaswave fast", "torch DDP", "torch DDP + ZeRO optimizer"
STEP_MS = {EXACT: 105.0, FAST: 97.0, ZERO: 101.0, f"tuned {DDP}": 99.0, f"{EXACT}, stages": 90.0}


def time_round_robin(contenders, *, asked=None, losses=(), **sizes):
    """Two blocks of every contender, the second under twice the load."""
    if asked is not None:
        asked.append((list(contenders), sizes["workers"], sizes["steps"], sizes["repetitions"]))
    measured = {}
    for name in contenders:
        step_ms = STEP_MS.get(name, 100.0)
        measured[name] = {
            "step_ms": [step_ms, 2 * step_ms],
            "cpu_per_worker_ms": [step_ms, step_ms],
            "forward_cpu_ms": [2.0],
            "peak_mib": [60.0, 60.0] if name == EXACT else [50.0, 50.0],
            "first_loss": [dict(losses).get(name, 5.5)],
        }
        if "loop" in name or "sharded" in name:
            measured[name]["parameters"] = [2.0**20] * 2
        if name.startswith("elaswave"):
            measured[name]["sums_mib" if "loop" in name else "snapshots_mib"] = [10.0, 10.0]
    return measured


def without_deepspeed(monkeypatch):
    find = importlib.util.find_spec
    monkeypatch.setattr(importlib.util, "find_spec", lambda *names: None if names == ("deepspeed",) else find(*names))


def test_a_contender_that_is_named_must_be_installed(bench, monkeypatch):
    without_deepspeed(monkeypatch)
    with pytest.raises(ConfigError, match=r"deepspeed ZeRO-1'.*is not installed: pip install '.\[bench\]'"):
        bench("overhead", "--contenders", "deepspeed ZeRO-1")


def test_a_contender_that_is_not_installed_is_left_out_and_named(bench, monkeypatch):
    without_deepspeed(monkeypatch)
    asked = []
    result = bench("overhead", "--all", "--steps", "3", time_round_robin=partial(time_round_robin, asked=asked))
    ((names, *sizes),) = asked
    assert list(result["contenders"]) == names
    assert sizes == [2, 3, 7]
    assert not any("deepspeed" in name for name in names)
    assert any(note.startswith("deepspeed ZeRO-1 was left out") for note in result["notes"])
    beside = {tuple(ratio.removesuffix(", step_ms").split(" / ")) for ratio in result["ratios"] if "step_ms" in ratio}
    assert {ours for ours, rival in beside if rival == "torch 1F1B"} == {f"{EXACT}, stages", f"{FAST}, stages"}
    assert {ours for ours, rival in beside if rival == DDP} == {EXACT, FAST}


def test_by_default_each_of_four_kinds_of_training_meets_tuned_torch(bench):
    result = bench("overhead", time_round_robin=time_round_robin)
    assert [ratio.removesuffix(", step_ms") for ratio in result["ratios"] if "step_ms" in ratio] == [
        f"{EXACT} / tuned {DDP}",
        f"{EXACT}, stages / tuned torch 1F1B",
        f"{EXACT}, loop, transformer / tuned {DDP}, loop, transformer",
        f"{EXACT}, loop, sharded transformer / tuned torch FSDP2, sharded transformer",
    ]
    assert len(result["contenders"]) == 8


def test_targets_are_against_the_best_rival_and_ddp_as_it_comes(bench):
    names = [EXACT, FAST, f"{EXACT}, no copies", DDP, f"tuned {DDP}", ZERO]
    result = bench("overhead", "--contenders", *names, time_round_robin=time_round_robin)
    assert list(result["contenders"])[4] == f"tuned {DDP}", "the earlier name is understood"
    times = {"step_ms", "cpu_per_worker_ms", "forward_cpu_ms"}
    assert set(result["contenders"][DDP]) == {*times, "peak_mib", "peak_bytes_per_parameter"}
    assert result["ratios"][f"{EXACT}, no copies / {DDP}, peak_mib"] == 1
    assert {target["name"]: (target["goal"], target["met"]) for target in result["targets"]} == {
        f"data parallel: {EXACT} / tuned {DDP}, step_ms": ("<= 1.1", True),
        f"data parallel: {EXACT} / {DDP}, step_ms": ("<= 1.05", True),
        f"data parallel: {EXACT} / {DDP}, peak_mib": ("<= 1.3", True),
        f"data parallel: {FAST} / tuned {DDP}, step_ms": ("<= 1", True),
        f"data parallel: {FAST} / {DDP}, step_ms": ("<= 0.97", True),
        f"data parallel: {FAST} / {DDP}, peak_mib": ("<= 1.3", True),
        f"sharded optimizer: {EXACT} / {ZERO}, step_ms": ("<= 1.1", True),
        f"sharded optimizer: {EXACT} / {ZERO}, peak_mib": ("<= 1.3", True),
        f"sharded optimizer: {FAST} / {ZERO}, step_ms": ("<= 1", True),
        f"sharded optimizer: {FAST} / {ZERO}, peak_mib": ("<= 1.3", True),
    }


def test_memory_is_compared_as_it_is_and_counted_for_each_parameter(bench):
    ours, loop, pipelines = f"{EXACT}, stages", f"{EXACT}, loop, ResNet", ["torch 1F1B", "deepspeed pipeline"]

    def with_peaks(contenders, **sizes):
        measured = time_round_robin(contenders, **sizes)
        measured[ours] |= {"peak_mib": [100.0] * 2, "snapshots_mib": [70.0] * 2}
        measured["deepspeed pipeline"]["peak_mib"] = [40.0] * 2
        return measured

    words = ["--workers", "4", "--stages", "2", "--contenders", ours, loop, *pipelines]
    result = bench("overhead", *words, time_round_robin=with_peaks, PACKAGES={})
    memory = {name: ratio for name, ratio in result["ratios"].items() if name.endswith("peak_mib")}
    assert memory == {f"{ours} / torch 1F1B, peak_mib": 2, f"{ours} / deepspeed pipeline, peak_mib": 2.5}
    missed = [target["name"] for target in result["targets"] if not target["met"]]
    assert missed == [f"pipeline: {ours} / deepspeed pipeline, peak_mib"]
    in_bytes = {name: row["peak_bytes_per_parameter"]["median"] for name, row in result["contenders"].items()}
    assert in_bytes[loop] == 4 * 50
    assert in_bytes[ours] == pytest.approx(4 * 100 * 2**20 / parameters(workload(None)), rel=1e-3)


def test_contenders_that_train_something_else_are_an_error(bench):
    with pytest.raises(BenchError, match="do not train the same"):
        bench("overhead", "--contenders", EXACT, DDP, time_round_robin=partial(time_round_robin, losses={DDP: 5.6}))


def test_parts_of_steps_have_a_row_for_each_contender(bench):
    result = bench("overhead", "--parts", time_round_robin=time_round_robin)
    named = {EXACT, FAST, DDP, f"{DDP}, loop, ResNet", "torch FSDP2, sharded transformer"}
    assert named <= result["contenders"].keys()
    assert {tuple(metrics) for metrics in result["contenders"].values()} == {("forward_cpu_ms",)}
    assert result["targets"] == []


def test_tuned_rivals_have_the_settings_of_elaswave(bench):
    found = []

    def ddp(*given):
        found.append(threads.are_flushed())
        yield {"loss": 1.0}

    def start_all(contenders, **sizes):
        for one in contenders.values():
            one.start(0)
        return time_round_robin(contenders)

    bench("overhead", "--contenders", DDP, f"tuned {DDP}", time_round_robin=start_all, TRAINERS={DDP: ddp})
    threads.flush(False)
    assert found == [False, True]
