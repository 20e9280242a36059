"""Back ends of clocks: what is applied is told, and every device is given back, whatever becomes of the process."""

import os
import signal
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
from support.nvml import FakeNvml
from support.planning import settle

from elaswave.config import Dvfs, from_mapping
from elaswave.engines.pipeline.dvfs import restorer
from elaswave.engines.pipeline.dvfs.backends import Cpufreq, Nvml, Simulated, open_backend
from elaswave.engines.pipeline.planner.dvfs import choose
from elaswave.errors import ConfigError

SETTER = """
import os, signal, sys
from pathlib import Path
from elaswave.config import Dvfs
from elaswave.engines.pipeline.dvfs.backends import Cpufreq

backend = Cpufreq(Dvfs(), [0, 1], Path(sys.argv[1]))
backend.set(0, 1800)
backend.reset()  # the next clock needs a new restorer
assert [backend.set(core, 1200) for core in (0, 1)] == [1200, 1200]
forked = os.fork()  # holds copies of every descriptor, and outlives its parent
if forked == 0:
    os.close(1)
    signal.pause()
print(forked, backend._restorer._process.pid, flush=True)
sys.stdin.read()
"""


@pytest.fixture
def sysfs(tmp_path: Path) -> Path:
    """Two cores with cpufreq; the second lists its clocks."""
    for core in (0, 1):
        folder = tmp_path / f"cpu{core}" / "cpufreq"
        folder.mkdir(parents=True)
        for name, khz in {"cpuinfo_min_freq": 800_000, "cpuinfo_max_freq": 2_400_000}.items():
            (folder / name).write_text(f"{khz}\n")
        (folder / "scaling_max_freq").write_text("2000000\n")
    (tmp_path / "cpu1/cpufreq/scaling_available_frequencies").write_text("2400000 1800000 1200000 800000\n")
    return tmp_path


def limits(sysfs: Path) -> list[str]:
    return [(sysfs / f"cpu{core}/cpufreq/scaling_max_freq").read_text().strip() for core in (0, 1)]


def test_clocks_that_are_off_are_left_alone():
    assert open_backend(Dvfs(backend="off"), [0]) is None


def test_the_simulated_device_obeys_within_its_range():
    backend = open_backend(from_mapping({"dvfs": {"backend": "simulated"}}).dvfs, [0])
    assert isinstance(backend, Simulated)
    assert backend.range_mhz(0)[0] == 500
    assert backend.range_mhz(0)[-1] == 1200
    assert backend.get(0) == 1000
    assert [backend.set(0, mhz) for mhz in (1100, 1503, 1, 914)] == [1100, 1200, 500, 910]
    assert (backend.get(0), backend.get(1)) == (910, 1000)
    backend.reset()
    backend.reset()
    assert backend.get(0) == 1000
    with pytest.raises(ConfigError, match="device = -1"):
        backend.set(-1, 900)


def test_the_simulated_range_is_the_one_that_is_set():
    backend = Simulated(Dvfs(nominal_mhz=1410, min_mhz=705, max_mhz=1410))
    assert (backend.range_mhz(0)[0], backend.range_mhz(0)[-1]) == (705, 1410)


def test_a_plan_settles_on_what_devices_apply():
    backend = Simulated(Dvfs(simulated_caps="1:1000,2:0"))
    asked = choose([1.0, 1.25, 0.8, 1.0], backend.range_mhz(0), backend.profile, boost=1.1)
    assert asked.mhz[1] == 1100
    clocks = settle(asked, lambda mhz: [backend.set(device, clock) for device, clock in enumerate(mhz)])
    assert clocks.mhz == tuple(backend.get(device) for device in range(4))
    assert clocks.mhz[1:3] == (1000, 1000)
    assert clocks.step_s == pytest.approx(1.25)
    assert clocks.mhz[0] < asked.mhz[0]


def test_cpufreq_sets_the_limit_and_gives_it_back(sysfs: Path):
    backend = Cpufreq(Dvfs(), [0, 1], sysfs)
    assert backend.range_mhz(1) == (800, 1200, 1800, 2400)
    assert (len(backend.range_mhz(0)), backend.range_mhz(0)[0], backend.range_mhz(0)[-1]) == (33, 800, 2400)
    assert backend.nominal_mhz(0) == 0
    assert (backend.set(0, 1000), backend.set(1, 1300)) == (1000, 1200)
    assert limits(sysfs) == ["1000000", "1200000"]
    assert backend.get(1) == 1200
    backend.reset()
    backend.reset()
    assert limits(sysfs) == ["2000000", "2000000"]
    assert backend.set(1, 1300) == 1200
    backend.reset()
    assert limits(sysfs) == ["2000000", "2000000"]


def test_a_shared_limit_is_the_highest_request_and_the_first_one_in_the_end(sysfs: Path):
    (sysfs / "cpu1/cpufreq").rename(sysfs / "unused")
    (sysfs / "cpu1/cpufreq").symlink_to(sysfs / "cpu0/cpufreq")
    first = Cpufreq(Dvfs(), [0], sysfs)
    assert first.set(0, 1600) == 1600
    later = Cpufreq(Dvfs(), [1], sysfs)
    assert later.set(1, 1000) == 1600
    first.reset()
    assert limits(sysfs) == ["1000000"] * 2
    assert later.set(1, 1200, may_exceed=True) == 2000
    later.set(1, 1200)
    later.reset()
    assert limits(sysfs) == ["2000000"] * 2
    (sysfs / "cpu0/cpufreq/scaling_max_freq").write_text("1800000")  # nothing is remembered for the next job
    first.set(0, 1000)
    first.reset()
    assert limits(sysfs) == ["1800000"] * 2


def test_the_next_job_restores_what_a_killed_one_has_left(sysfs: Path):
    restorer.request_limit(sysfs / "cpu0/cpufreq", f"{os.getpid()}/0", 900_000)
    backend = Cpufreq(Dvfs(), [0], sysfs)
    backend.reset()
    assert limits(sysfs)[0] == "2000000"


def test_a_limit_is_read_back_only_when_the_kernel_has_applied_it(sysfs: Path, monkeypatch: pytest.MonkeyPatch):
    backend = Cpufreq(Dvfs(), [0], sysfs)
    queued = []
    write = Path.write_text
    with monkeypatch.context() as patch:
        patch.setattr(Path, "write_text", lambda *arguments: queued.append(arguments))
        patch.setattr(restorer, "time", SimpleNamespace(sleep=lambda _: write(*queued.pop())))
        assert backend.set(0, 1000) == 1000
    backend.reset()


def test_a_core_tells_its_real_clock_but_not_that_it_idles(sysfs: Path):
    backend = Cpufreq(Dvfs(), [0], sysfs)
    (sysfs / "cpu0/cpufreq/scaling_cur_freq").write_text("1700000")
    assert (backend.get(0), backend.set(0, 1600, may_exceed=True), backend.set(0, 1900)) == (1700, 1700, 1900)
    (sysfs / "cpu0/cpufreq/scaling_max_freq").write_text("1100000")  # as the kernel does for a hot core
    assert backend.get(0) == 1100
    backend.reset()


def test_what_a_core_refuses_is_told_and_the_others_are_given_back(sysfs: Path):
    backend = Cpufreq(Dvfs(), [0, 1], sysfs)
    refused, limit = (sysfs / f"cpu{core}/cpufreq/scaling_max_freq" for core in (0, 1))
    refused.unlink()
    refused.mkdir()
    assert (backend.set(0, 1000), backend.set(1, 1200)) == (2400, 1200)
    backend.reset()
    assert limit.read_text() == "2000000"


@pytest.mark.parametrize("end", ["exit", "kill", "kill the group", "SIGTERM, then SIGKILL to all"])
def test_clocks_are_put_back_when_the_process_ends(sysfs: Path, end: str):
    setter = subprocess.Popen(
        [sys.executable, "-c", SETTER, str(sysfs)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
        start_new_session=True,
    )
    forked, watcher = map(int, setter.stdout.readline().split())
    assert limits(sysfs) == ["1200000", "1200000"]
    try:
        if end == "exit":
            setter.stdin.close()
        elif end == "kill":
            setter.kill()
        elif end == "kill the group":
            os.kill(watcher, signal.SIGUSR1)
            os.killpg(setter.pid, signal.SIGKILL)
        else:
            os.kill(watcher, signal.SIGTERM)
            wait_for(lambda: limits(sysfs) == ["2000000", "2000000"])
            os.kill(watcher, signal.SIGKILL)
            setter.kill()
        setter.stdout.read()  # ends when the restorer, which holds no end of it, cannot keep it open
        setter.wait(30)
        wait_for(lambda: limits(sysfs) == ["2000000", "2000000"])
    finally:
        if end != "kill the group":
            os.kill(forked, signal.SIGKILL)
        setter.stdin.close()
        setter.stdout.close()


def wait_for(condition) -> None:
    """Until it holds; the test's own timeout ends a wait in vain."""
    while not condition():
        os.sched_yield()


def test_no_cpufreq_is_an_error_that_says_so(tmp_path: Path):
    with pytest.raises(ConfigError, match="which virtual machines lack; use 'simulated'") as caught:
        Cpufreq(Dvfs(), [0], tmp_path)
    assert caught.value.key == "dvfs.backend"


def test_bounds_that_leave_no_clock_are_an_error(sysfs: Path):
    with pytest.raises(ConfigError, match=r"core 0 offers 800 .. 2400 MHz; widen the bounds"):
        Cpufreq(Dvfs(min_mhz=3000), [0], sysfs)


def test_a_core_that_was_not_opened_is_refused(sysfs: Path):
    backend = Cpufreq(Dvfs(), [0], sysfs)
    with pytest.raises(ConfigError, match="device = 1"):
        backend.set(1, 1000)
    backend.reset()


def test_nvml_locks_and_gives_back():
    library = FakeNvml()
    library.locked[0] = (600, 600)  # by a job that was killed with its restorer
    backend = Nvml(Dvfs(), [0, 1], library)
    assert library.locked == {}
    assert backend.nominal_mhz(0) == 0
    assert backend.get(0) == 1500
    assert backend.range_mhz(0) == (600, 900, 1200, 1500, 1980)
    assert (backend.set(0, 1190), backend.set(0, 1900), backend.set(1, 900)) == (1200, 1500, 1500)
    assert backend.set(1, 1200, may_exceed=True) == 1500
    assert library.locked == {0: (1980, 1980), 1: (1200, 1980)}
    backend.reset()
    assert library.locked == {}


def test_nvml_says_what_is_missing(monkeypatch: pytest.MonkeyPatch):
    with pytest.raises(ConfigError, match="Insufficient Permissions; run as root") as caught:
        Nvml(Dvfs(), [0], FakeNvml(permitted=False))
    assert caught.value.key == "dvfs.backend"
    with pytest.raises(ConfigError, match="no such GPU"):
        Nvml(Dvfs(), [2], FakeNvml())
    monkeypatch.setitem(sys.modules, "pynvml", None)
    with pytest.raises(ConfigError, match="needs the package pynvml: pip install nvidia-ml-py; or use 'simulated'"):
        open_backend(Dvfs(backend="nvml"), [0])


@pytest.mark.parametrize(
    ("values", "key"),
    [
        ({"backend": "overclock"}, "dvfs.backend"),
        ({"min_mhz": 1200, "nominal_mhz": 1000}, "dvfs.min_mhz"),
        ({"min_mhz": 1200, "max_mhz": 1000}, "dvfs.min_mhz"),
        ({"nominal_mhz": 1200, "max_mhz": 1000}, "dvfs.nominal_mhz"),
        ({"boost": 0.9}, "dvfs.boost"),
        ({"compute_share": 1.5}, "dvfs.compute_share"),
        ({"knee": 1.0}, "dvfs.knee"),
        ({"dynamic_w": 0}, "dvfs.dynamic_w"),
        ({"frequency": 1}, "dvfs.frequency"),
    ],
)
def test_wrong_settings_are_refused(values, key):
    with pytest.raises(ConfigError) as caught:
        from_mapping({"dvfs": values})
    assert caught.value.key == key
