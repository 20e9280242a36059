"""The paper's page has the figures that single benches have stored, and never one that they haven't."""

import json
import os
import signal
from contextlib import nullcontext

import pytest
from support.signals import signal_this_process

from elaswave.base.device import CPU
from elaswave.config import from_mapping
from elaswave.engines.pipeline.dvfs.governor import Governor, WorkerLocation
from elaswave.errors import BenchError, ConfigError
from elaswave.lab.bench import paper, snapshot
from elaswave.lab.bench.harness.jobs import LoggedCommit, RecoveryCost, recovery_cost
from elaswave.lab.bench.parts import throughput_jobs
from elaswave.lab.bench.parts.mttr_contenders import TorchftJob
from elaswave.lab.bench.workloads import fixed_time, sizes
from elaswave.lab.cli.bench import BENCHES, run
from elaswave.run.events import Recorder

LOST_S = {"elaswave-loop": 0.5, "elaswave-sharded": 1.7, "elaswave-pipeline": 0.1, "torchft-tuned": 2.75}
RATES = {"elaswave": 11.0, "elaswave with DVFS": 12.1, "recycle's policy": 8.0, "torchft's policy": 5.5}


def measure_recovery(job, workers, fault_kind, repetition, raw):
    name, _, size = raw.name.partition(f"-kill-{workers}-")
    lost_s = LOST_S[name] * float(size.partition("M")[0]) / 100
    times = {"injected_t": 1.0, "recovered_t": 2.0, "mttr_s": 1.0, "stall_s": 0.9, "healthy_step_s": 0.1, "back_s": 1.0}
    return RecoveryCost(slot=0, **times, lost_s=lost_s, phases_s={"detect": 0.25, "redo": 0.75})


def rates(name, grid, schedule, starter):
    for phase in throughput_jobs.capacities(grid.ranks):
        yield phase, 12.0 if phase == throughput_jobs.HEALTHY else RATES[name]


def turns(jobs, **size):
    return {
        name: {"step_ms": [ms], "cpu_per_worker_ms": [ms * 4 / 7]} for name, ms in zip(jobs, (40.0, 47.0), strict=True)
    }


@pytest.fixture
def folder(bench, tmp_path, monkeypatch):
    """With the results of three benches, on a machine that has no memory for more than 100 million parameters."""
    monkeypatch.setattr(sizes, "lack_of_memory", lambda millions, workers: "needs <more>" * (millions > 100))
    monkeypatch.setattr(sizes, "copy_s", lambda num_bytes: num_bytes / 4e9)
    monkeypatch.setattr(TorchftJob, "is_installed", lambda: True)
    monkeypatch.setattr(throughput_jobs, "measure", rates)
    monkeypatch.setattr("elaswave.lab.bench.harness.local_job.Starter", lambda *modules: open(os.devnull))  # noqa: SIM115
    words = ["--repetitions", "1", "--contenders", *(name.replace("-", " ") for name in LOST_S)]
    results = {
        "large": bench(
            "mttr",
            "--sizes",
            "100",
            "400",
            *words,
            "--folder",
            str(tmp_path / "large"),
            measure_recovery=measure_recovery,
        ),
        "small": bench(
            "mttr", "--sizes", "1", *words, "--folder", str(tmp_path / "small"), measure_recovery=measure_recovery
        ),
        "throughput": bench("throughput", "--jobs", "2x6"),
        "snapshots": bench("snapshot", "--sizes", "10", "400", time_round_robin=turns),
    }
    for name, result in results.items():
        (tmp_path / f"{name}.json").write_text(json.dumps(result))
    return tmp_path


def test_the_page_is_made_of_stored_results(folder, capsys):
    assert run(["paper", "--folder", str(folder), "--parts"]) == 0
    table = (folder / "paper.md").read_text()
    assert table in capsys.readouterr().out
    ours = [line.split(" | ")[2] for line in table.splitlines()[2:]]
    assert ours == [
        *("not measured", "1.38x in the best of these cases, 2x6"),
        *("not measured", "2.00x in the best of these cases, 2x6"),
        *["not measured"] * 3,
        "100M parameters: own loop 500 ms, sharded 1.70 s, pipeline 100 ms, tuned torchft 2.75 s",
        "1.10x the throughput without DVFS, after a failure",
        "10M parameters: 7 ms more a step, 4 ms of a worker's processor",
    ]
    assert "`elaswave bench throughput --jobs 2x6`" in table
    page = (folder / "paper.html").read_text()
    assert page.count("<svg") == 2 + 2 + 3 + 1
    assert "needs &lt;more&gt;" in page
    assert "elaswave with DVFS (modelled)" in page


def test_a_simulated_lead_is_a_range_over_all_cases_or_not_given(bench, tmp_path):
    result = bench("throughput", "--draws", "1", "--no-emulation", "--no-pacing", CASES=slice(2))
    best, other = (result["ratios"][f"elaswave / recycle, {case}"] for case in result["config"]["cases"])

    def written() -> tuple[str, list[str]]:
        (tmp_path / "simulated.json").write_text(json.dumps(result))
        names = [target["name"] for target in bench("paper", "--folder", str(tmp_path), "--parts")["targets"]]
        return (tmp_path / "paper.md").read_text().splitlines()[2], names

    row, targets = written()
    assert f"| {other:.2f}x to {best:.2f}x in 2 cases | our version of its policy; simulated |" in row
    assert "elaswave / torchft's policy (our version), 2x6, 1 lost, simulated" in targets
    assert all("simulated" in name for name in targets[1:])
    del result["contenders"]["recycle, 4x4, 1 lost"]  # as if the bench was stopped after its best case
    assert "not measured" in written()[0]


def test_goals_of_recovery_are_shares_of_the_time_of_torchft(folder, bench):
    met = {target["name"]: target["met"] for target in bench("paper", "--folder", str(folder), "--parts")["targets"]}
    engines = ("loop", "sharded", "pipeline")
    name = "elaswave {}, kill, 4 workers, 100M: time lost, beside {}, s".format
    assert [met[name(engine, "torchft tuned")] for engine in engines] == [True, False, True]
    assert not any("1M" in name for name in met)


def test_only_missing_and_stopped_parts_are_measured_and_a_failure_ends_no_other(folder, bench):
    stopped = json.loads((folder / "snapshots.json").read_text()) | {"notes": ["stopped by SIGTERM: ..."]}
    (folder / "snapshots.json").write_text(json.dumps(stopped))

    def measure(part, folder):
        raise BenchError(part)

    notes = bench("paper", "--folder", str(folder), "--parts", "all", measure=measure)["notes"]
    assert notes[:-1] == [part for part in paper.PARTS if part != "throughput"]


def test_a_stopped_run_leaves_its_page(folder, monkeypatch):
    monkeypatch.setattr(paper, "measure", lambda part, folder: signal_this_process(signal.SIGTERM))
    assert run(["paper", "--folder", str(folder)]) == 128 + signal.SIGTERM
    assert "2.00x" in (folder / "paper.html").read_text()


@pytest.mark.parametrize("text", ["", "[]", '{"bench": "mttr"}'])
def test_another_file_is_refused(tmp_path, text):
    (tmp_path / "other.json").write_text(text)
    with pytest.raises(ConfigError, match=r"other\.json is not what"):
        run(["paper", "--folder", str(tmp_path), "--parts"])


@pytest.mark.parametrize("name", BENCHES)
def test_every_bench_first_says_how_long_it_takes(name, monkeypatch, capsys):
    monkeypatch.setattr(f"elaswave.lab.bench.{name}.run", lambda arguments: signal_this_process(signal.SIGINT))
    run([name])
    assert "this takes about" in capsys.readouterr().err.splitlines()[0]


@pytest.mark.parametrize("millions", [1, 10, 100, 400])
def test_a_model_has_the_size_that_was_asked_for(millions):
    assert sizes.parameters(sizes.sized(from_mapping({}), millions, 4)) == pytest.approx(1e6 * millions, rel=0.05)


def test_snapshots_by_size_are_the_default_ones():
    assert snapshot.contenders(from_mapping({}))[snapshot.DEFAULT].snapshot == from_mapping({}).snapshot


def test_sleeping_layers_follow_a_simulated_clock_and_nothing_else_does(monkeypatch, request):
    monkeypatch.setattr(fixed_time, "DEVICE", fixed_time.Device())
    governor = Governor(from_mapping({"dvfs": {"backend": "simulated"}}), Recorder())
    throughput_jobs._follow_clock(governor)
    governor.open(WorkerLocation(rank=0, local_rank=0, cores=[0]))
    request.addfinalizer(governor.close)
    assert governor.throttled(nullcontext, CPU, lambda: None) is nullcontext
    assert fixed_time.DEVICE.clock_slowdown() == 1
    monkeypatch.setattr(Governor, "slowdown", 0.9)
    assert fixed_time.DEVICE.clock_slowdown() == 0.9


def commit(slot, step, t, pid=1):
    return LoggedCommit(slot=slot, pid=pid, step=step, begun=t - 1, t=t)


def test_time_lost_includes_the_pause_in_which_the_replacement_gets_the_state():
    commits = [commit(0, step, t) for step, t in enumerate((1.0, 2.0, 3.0, 4.25, 5.25, 8.25))]
    cost = recovery_cost([*commits, commit(1, 5, 8.25, pid=2)], 3.5, [0], commits[3], 8.25)
    assert (cost.cost_s, cost.lost_s) == (0.25, 2.25)


def test_steps_are_timed_once_all_workers_have_settled():
    ends = {1: 1.0, 2: 9.0, 3: 15.0, 4: 17.0, 5: 19.0, 6: 21.0}
    commits = [commit(slot, step, t) for step, t in ends.items() for slot in range(2 + (step > 1))]
    assert throughput_jobs.settled_step_s(commits, 0.0, 3, throughput_jobs.SCALE_OUT) == 2.0
    assert throughput_jobs.settled_step_s(commits[:-1], 0.0, 3, throughput_jobs.SCALE_OUT) is None
