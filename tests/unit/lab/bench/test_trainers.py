"""What a step takes is told by part, each count for the part entered last; and memory as this process has it."""

import mmap
import os
import time
from types import SimpleNamespace

import pytest

from elaswave.config import Config
from elaswave.lab.bench.harness import step_profiler
from elaswave.lab.bench.harness.process_memory import forget_peak, now_bytes, peak_bytes
from elaswave.lab.bench.harness.step_profiler import BACKWARD, FORWARD, PARTS, REDUCE, StepProfiler, counter
from elaswave.lab.bench.workloads.trainers import deepspeed_settings
from elaswave.run.events import Phase, StepPart

MIB = 1 << 20


def counting(monkeypatch, *, machine: bool) -> list[int]:
    """Has counts come from a list; of instructions, or of time."""
    counts: list[int] = []
    monkeypatch.setattr(step_profiler, "counter", lambda: (lambda: counts.pop(0)) if machine else None)
    monkeypatch.setattr(time, "process_time_ns", lambda: counts.pop(0))
    return counts


@pytest.mark.parametrize(("machine", "unit"), [(True, "m_instructions"), (False, "cpu_ms")])
def test_every_count_goes_to_the_part_that_was_entered_last(monkeypatch, machine, unit):
    found = StepProfiler()
    assert found.take_counts(1) == {}  # before it begins it counts nothing
    counts = counting(monkeypatch, machine=machine)
    counts += [0, 1_000_000, 5_000_000, 11_000_000, 12_000_000]
    found.begin()
    found.enter(FORWARD)
    found.enter(BACKWARD)
    found.enter(FORWARD)
    taken = found.take_counts(2)
    assert {name: value for name, value in taken.items() if value} == {
        f"rest_{unit}": 0.5,
        f"forward_{unit}": 2.5,
        f"backward_{unit}": 3.0,
        f"all_{unit}": 6.0,
    }
    assert list(taken) == [f"{part}_{unit}" for part in (*PARTS, "all")]
    counts += [40_000_000, 41_000_000]
    found.skip()
    assert found.take_counts(1)[f"rest_{unit}"] == 1.0


def test_a_job_enters_parts_as_it_reaches_its_stages(monkeypatch):
    reached, found = [], StepProfiler()
    job = SimpleNamespace(reach=reached.append)
    found.attach(job)
    assert job.reach == reached.append
    counting(monkeypatch, machine=True).extend([0, 0, 3_000_000])
    found.begin()
    found.attach(job)
    for point in (StepPart.VOTE, Phase.PLAN):
        job.reach(point)
    assert reached == [StepPart.VOTE, Phase.PLAN]
    assert found.take_counts(1)[f"{REDUCE}_m_instructions"] == 3.0


def test_the_kernel_counts_for_this_thread():
    read = counter(1, 1)  # its own clock, which is there without counters in the processor
    if read is None:
        pytest.skip("this kernel lets nobody count")
    began = read()
    sum(range(10**6))
    assert 0 < read() - began < 60e9


def test_deepspeed_trains_the_same_global_batch():
    config = Config()
    wanted = deepspeed_settings(config, config.micro_batches // 2)
    sizes = [wanted[key] for key in ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps")]
    assert 2 * sizes[0] * sizes[1] == wanted["train_batch_size"] == config.training.train_batch_size


def test_memory_that_has_gone_counts_in_the_peak():
    forget_peak()
    before = now_bytes()
    with mmap.mmap(-1, 64 * MIB, mmap.MAP_PRIVATE | mmap.MAP_POPULATE):  # malloc might reuse what other tests freed
        assert now_bytes() >= before + 60 * MIB
    assert peak_bytes() >= before + 60 * MIB
    assert now_bytes() < before + 30 * MIB
    forget_peak()
    assert peak_bytes() < before + 30 * MIB


def test_what_a_fork_has_from_its_parent_is_not_new_when_it_is_written():
    memory = bytearray(b"\1") * (64 * MIB)
    reader, writer = os.pipe()
    if not (child := os.fork()):
        before = now_bytes()
        memory[::4096] = bytes(len(memory) // 4096)
        os.write(writer, str(now_bytes() - before).encode())
        os._exit(0)
    os.waitpid(child, 0)
    assert int(os.read(reader, 64)) < 30 * MIB
    os.close(reader)
    os.close(writer)
