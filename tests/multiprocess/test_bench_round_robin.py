"""Contenders of a bench are alive at once, compute one after the other, and train the same."""

import argparse
import importlib.util
import os
import signal
import time
from contextlib import ExitStack, nullcontext
from itertools import islice, pairwise
from statistics import fmean
from unittest.mock import Mock

import pytest

from elaswave.config import from_mapping
from elaswave.errors import BenchError
from elaswave.lab.bench import overhead
from elaswave.lab.bench.harness.forked import START_TIMEOUT_S, run_ranks, store
from elaswave.lab.bench.harness.result import PROGRESS
from elaswave.lab.bench.harness.round_robin import Contender, time_round_robin
from elaswave.lab.bench.harness.watchdog import Usage, has_progressed, watchdog
from elaswave.lab.bench.overhead import DDP, DEEPSPEED_PIPELINE, EXACT, FAST, NO_SNAPSHOTS, ONE_F_ONE_B, ZERO
from elaswave.lab.bench.train import FOR_DEEPSPEED

REPETITIONS = 3


class Stamping:
    """Tells when it last computed."""

    def __init__(self, worker: int) -> None:
        self.worker, self.begun, self.done, self.count = worker, 0.0, 0.0, 0

    def steps(self, count: int) -> None:
        self.begun = self.begun or time.monotonic()
        self.count += count
        sum(range(100_000))
        self.done = time.monotonic()

    def figures(self) -> dict[str, float | None]:
        begun, self.begun = self.begun, 0.0
        told = {"begun": begun, "done": self.done, "count": self.count, "pid": os.getpid()}
        return told if self.worker == 0 else dict.fromkeys(told)


class Failing(Stamping):
    def steps(self, count: int) -> None:
        raise RuntimeError("no such luck")


def contender(kind) -> Contender:
    return Contender(service=lambda: nullcontext({}), start=kind)


def test_blocks_of_different_contenders_do_not_overlap():
    found = time_round_robin(
        {name: contender(Stamping) for name in ("a", "b", "c")}, workers=2, steps=2, repetitions=REPETITIONS
    )
    assert all(metrics["count"] == [1 + 3 * n for n in range(1, REPETITIONS + 1)] for metrics in found.values())
    assert len({metrics["pid"][0] for metrics in found.values()}) == 3
    spans = sorted(span for one in found.values() for span in zip(one["begun"][1:], one["done"][1:], strict=True))
    assert all(before[1] <= after[0] for before, after in pairwise(spans))


def test_a_contender_that_fails_is_named():
    with pytest.raises(BenchError, match=r"b failed") as raised:
        time_round_robin({"a": contender(Stamping), "b": contender(Failing)}, workers=2, steps=1, repetitions=1)
    assert "no such luck" in str(raised.value)


def test_a_contender_that_hangs_is_named():
    def bench(_):  # in a fork, as pytest has an alarm of its own
        with ExitStack() as stack:

            def write(line):
                if line.endswith("starting b\n"):
                    stack.enter_context(watchdog(PROGRESS, check_s=0.05))

            PROGRESS.begin(Mock(write=write))
            contenders = {"a": contender(Stamping), "b": contender(lambda _: signal.pause())}
            time_round_robin(contenders, workers=2, steps=1, repetitions=1)

    with pytest.raises(BenchError, match=r"nothing has moved for 0\.6 s; the bench was at: starting b"):
        run_ranks(1, bench, 200)


def test_work_counts_as_progress_and_heartbeats_do_not():
    before = dict.fromkeys(range(60), Usage(0.0, 0))
    assert not has_progressed(before, dict.fromkeys(before, Usage(0.03, 9000)))
    assert has_progressed(before, dict.fromkeys(before, Usage(0.3, 0))), "many share few cores"
    for change in {0: Usage(1.0, 0)}, {0: Usage(0.0, 1 << 22)}, {60: Usage(0.0, 0)}:
        assert has_progressed(before, before | change)


def test_a_node_waits_for_a_contender_that_starts_late(monkeypatch):
    node = Mock(return_value=nullcontext({}))
    monkeypatch.setattr(overhead.trainers, "local_node", node)
    with overhead.contender(EXACT, overhead.workload(None), 2, 2, in_parts=False).service():
        assert node.call_args.args[2].wait_for_workers_s > len(overhead.CONTENDERS) * START_TIMEOUT_S


def measured(tmp_path, *words):
    """What the overhead bench finds with a small model."""
    path = tmp_path / "small.toml"
    path.write_text(
        "[model]\nlayers = 2\nwidth = 32\nheads = 2\nsequence_length = 32\n[training]\ntrain_batch_size = 8\n"
    )
    parser = argparse.ArgumentParser()
    overhead.add_arguments(parser)
    return overhead.run(parser.parse_args(["--config", str(path), "--repetitions", "1", "--steps", "1", *words]))


def test_all_contenders_train_the_same(tmp_path):
    names = [EXACT, FAST + NO_SNAPSHOTS, DDP, ZERO, ONE_F_ONE_B]
    result = measured(tmp_path, "--contenders", *names)  # refuses losses that differ
    assert list(result.contenders) == names
    assert all(metrics["step_ms"].n == 1 for metrics in result.contenders.values())
    bare = result.contenders[FAST + NO_SNAPSHOTS]["snapshots_mib"].median
    assert result.contenders[EXACT]["snapshots_mib"].median > bare == 0


@pytest.mark.slow
@pytest.mark.parametrize("rival", [ONE_F_ONE_B, DEEPSPEED_PIPELINE])
def test_a_rivals_pipeline_with_replicas_learns_what_ddp_learns(rival):
    if rival == DEEPSPEED_PIPELINE and importlib.util.find_spec("deepspeed") is None:
        pytest.skip("needs DeepSpeed")
    model = {"layers": 2, "width": 32, "heads": 2, "sequence_length": 16}
    training = {"train_batch_size": 8, "micro_batch_size": 1}
    config = from_mapping(
        {"model": model, "training": training, "parallelism": {"stages": 2}, "optimizer": {"lr": 0.01}}
    )

    def mean_losses(name, workers):
        def train(process):
            os.environ |= {**variables, "LOCAL_RANK": str(process.rank)}
            steps = islice(overhead.TRAINERS[name](config, process.rank, workers), 4)
            return [float(step["loss"]) for step in steps if step["loss"] is not None]

        with store(**FOR_DEEPSPEED) as variables:
            reported = filter(None, run_ranks(workers, train, 200))
        return [fmean(losses) for losses in zip(*reported, strict=True)]

    expected = mean_losses(DDP, 1)
    assert expected[-1] < 0.9 * expected[0]
    assert mean_losses(rival, 4) == pytest.approx(expected, rel=1e-4)


@pytest.mark.slow
def test_parts_of_steps_are_reported(tmp_path):
    result = measured(tmp_path, "--parts", "--contenders", EXACT, DDP)
    for metrics in result.contenders.values():
        unit = "cpu_ms" if "all_cpu_ms" in metrics else "m_instructions"
        parts = {name: metrics[f"{name}_{unit}"].median for name in ("forward", "backward", "optimizer", "all")}
        assert 0 < parts["optimizer"] < parts["forward"] + parts["backward"] < parts["all"]
