"""Free memory is that of the machine and of each control group above; a kill for memory explains one death."""

import signal
from pathlib import Path

import pytest
from support.set_clock import SetClock

from elaswave.base import host_memory, limits
from elaswave.base.host_memory import MemoryGauge, OomKills

GIB = 1 << 30
NO_LIMIT_V1 = 9223372036854771712


@pytest.fixture
def kernel(tmp_path: Path, monkeypatch):
    """Writes the files of a made-up kernel."""

    def write(files: dict[str, object]) -> None:
        for name, text in files.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    monkeypatch.setattr(limits, "CGROUP_ROOT", tmp_path / "sys")
    monkeypatch.setattr(limits, "OWN_CGROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(host_memory, "MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(host_memory, "VMSTAT", tmp_path / "vmstat")
    write({"meminfo": f"MemTotal: {64 << 20} kB\nMemFree: 1 kB\nMemAvailable: {40 << 20} kB"})
    return write


def stat_v1(used_gib: int, inherited_limit: int = NO_LIMIT_V1) -> str:
    own = f"active_anon 5\nhierarchical_memory_limit {inherited_limit}"
    return f"{own}\ntotal_active_anon {(used_gib - 1) * GIB}\ntotal_inactive_anon {GIB}\ntotal_active_file {3 * GIB}"


def stat_v2(used_gib: int) -> str:
    return f"file {3 * GIB}\ninactive_anon {(used_gib - 1) * GIB}\nactive_file {3 * GIB}\npagetables {GIB}"


LAYOUTS = {
    "none": ({}, []),
    "v1, the parent is tighter": (
        {
            "cgroup": "4:memory:/job/task\n0::/",
            "sys/memory/job/task/memory.limit_in_bytes": 8 * GIB,
            "sys/memory/job/task/memory.stat": stat_v1(2),
            "sys/memory/job/memory.limit_in_bytes": 10 * GIB,
            "sys/memory/job/memory.stat": stat_v1(9),
            "sys/memory/memory.limit_in_bytes": NO_LIMIT_V1,
            "sys/memory/memory.stat": stat_v1(20),
        },
        [(8, 6), (10, 1)],
    ),
    "v1, a container below a hidden limit": (
        {
            "cgroup": "4:memory:/pods/a/b",
            "sys/memory/memory.limit_in_bytes": NO_LIMIT_V1,
            "sys/memory/memory.stat": stat_v1(2, 6 * GIB),
        },
        [(6, 4)],
    ),
    "v2, a container": ({"cgroup": "0::/", "sys/memory.max": 8 * GIB, "sys/memory.stat": stat_v2(3)}, [(8, 5)]),
    "v2, the parent is throttled": (
        {
            "cgroup": "0::/job/task",
            "sys/job/task/memory.max": "max",
            "sys/job/task/memory.stat": stat_v2(2),
            "sys/job/memory.max": 8 * GIB,
            "sys/job/memory.high": 4 * GIB,
            "sys/job/memory.stat": stat_v2(5),
        },
        [(4, 0)],
    ),
}


@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_limit_is_a_pool_in_which_cached_files_are_free(layout, kernel):
    files, expected_gib = LAYOUTS[layout]
    kernel(files)
    pools = MemoryGauge().pools()
    assert [(pool.limit_bytes / GIB, pool.free_bytes / GIB) for pool in pools] == [(64, 40), *expected_gib]


@pytest.mark.parametrize("counter", ["sys/memory.events", "sys/memory.oom_control", "vmstat"])
def test_a_kill_for_memory_explains_one_sigkill_soon_after_it(counter, kernel):
    kernel({"cgroup": "0::/", "sys/memory.stat": "", counter: "oom_kill_disable 0\noom_kill 7"})
    clock = SetClock()
    kills = OomKills(clock)
    assert not kills.has_killed("by a user", -signal.SIGKILL)
    kernel({counter: "oom_kill 8"})
    assert not kills.has_killed("by an error", 1)
    assert kills.has_killed("victim", -signal.SIGKILL)
    assert kills.has_killed("victim", -signal.SIGKILL), "the agent asks after its service"
    assert not kills.has_killed("the next", -signal.SIGKILL)
    kernel({counter: "oom_kill 9"})
    clock.now = 2.0
    kills.poll()
    clock.now = 100.0
    assert not kills.has_killed("much later", -signal.SIGKILL)
