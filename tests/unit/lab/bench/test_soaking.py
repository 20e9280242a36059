"""What a process takes is told apart from noise when it grows."""

import os

import pytest

from elaswave.lab.bench.parts.soak_leaks import Sample, resource_growth, sample_process


def sample(number: int, memory_bytes: int, files: int = 20) -> Sample:
    figures = {"memory_bytes": memory_bytes, "shared_bytes": 0, "files": files, "threads": 3}
    return {"t": float(number), "pid": 1, "role": "worker", "recoveries": number, **figures}


def test_a_leak_shows_and_the_first_buffers_do_not() -> None:
    rising = [sample(n, 10_000_000 + (5_000_000 if n < 10 else 0) + 1000 * n, files=20 + n // 50) for n in range(200)]
    found = resource_growth(rising, warm_up_recoveries=20)
    assert 900 < 1024 * found["memory_per_recovery_kib"] < 1100
    assert found["files_last"] - found["files_first"] >= 2
    assert found["threads_first"] == found["threads_last"] == 3
    files = [20 if n % 5 == 0 or n > 160 else 17 for n in range(200)]  # fewer while a worker is missing
    steady = resource_growth(
        [sample(n, 10_000_000 + 4096 * (n % 3), files=files[n]) for n in range(200)], warm_up_recoveries=20
    )
    assert abs(steady["memory_per_recovery_kib"]) < 0.1
    assert steady["files_first"] == steady["files_last"] == 20


@pytest.mark.parametrize("slope_kib", [0, 6])
def test_a_single_step_is_told_from_a_slope_wherever_it_is(slope_kib: int) -> None:
    for step_at in range(11, 190):
        growth = resource_growth([sample(n, 1024 * (slope_kib * n + 2000 * (n >= step_at))) for n in range(200)])
        assert (growth["memory_per_recovery_kib"], growth["memory_step_kib"]) == (slope_kib, 2000), step_at


@pytest.mark.parametrize("every", [7, 25, 70])
def test_a_leak_that_comes_in_steps_is_a_slope(every: int) -> None:
    growth = resource_growth([sample(n, 10 * 1024 * (n - n % every)) for n in range(200)])
    assert 4 < growth["memory_per_recovery_kib"] < 11


def test_a_process_with_too_few_samples_has_no_figures() -> None:
    assert resource_growth([]) is None
    assert resource_growth([sample(n, 1) for n in range(10)], warm_up_recoveries=20) is None


def test_processes_are_looked_at_by_their_pids() -> None:
    mine = sample_process(1.0, os.getpid(), "test", 0)
    assert mine["memory_bytes"] > 1 << 20
    assert mine["threads"] >= 1
    assert mine["files"] >= 3
    assert sample_process(1.0, 2**22 + 1, "nobody", 0) is None
