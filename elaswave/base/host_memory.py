"""Measures the memory left to this process and its children, and detects the kernel's out-of-memory kills.

The machine and each control group above the process have a limit; the tightest counts. Cached files count as free, as
the kernel drops them before it kills anything. Swap doesn't.
"""

import contextlib
import signal
import threading
from collections import deque
from dataclasses import dataclass
from pathlib import Path

from elaswave.base import limits, processes
from elaswave.base.clock import SYSTEM, Clock

MEMINFO = Path("/proc/meminfo")
VMSTAT = Path("/proc/vmstat")
LIMIT_FILES = ("memory.max", "memory.high", "memory.limit_in_bytes")
UNRECLAIMABLE = ("active_anon", "inactive_anon", "unevictable")  # in `memory.stat`; shared memory is among these
UNRECLAIMABLE_OF_KERNEL = ("kernel_stack", "pagetables", "slab_unreclaimable", "sock")  # only cgroup v2 tells them
KILL_EXPLAINS_S = 30.0  # a killed process may need seconds to end
KILLS_POLL_S = 1.0
VICTIMS_MAX = 256


@dataclass(frozen=True, slots=True, kw_only=True)
class MemoryPool:
    """The memory limit and the free memory of the machine, or of a control group."""

    limit_bytes: int
    free_bytes: int
    is_machine: bool = False

    @property
    def name(self) -> str:
        return "the machine" if self.is_machine else "the container or control group"


def numbers_in(path: Path) -> dict[str, int]:
    """Return the numbers of a kernel file that has a name and a number in each line. Kilobytes become bytes."""
    rows = (line.split() for line in (limits.kernel_text(path) or "").splitlines())
    return {
        row[0].rstrip(":"): int(row[1]) * (1024 if row[-1] == "kB" else 1)
        for row in rows
        if len(row) > 1 and row[1].isdigit()
    }


def _memory_cgroups() -> list[Path]:
    """Return the folders of this process's memory control groups, from the innermost one up."""
    folders = dict.fromkeys(limits.cgroup_folders())
    return [folder for folder in folders if limits.kernel_text(folder / "memory.stat") is not None]


class MemoryGauge:
    """A reader of the limits and the free memory of the machine and of this process's control groups.

    Limits are read anew each time, as those of a container may change while it runs.
    """

    def __init__(self) -> None:
        self._cgroups = _memory_cgroups()

    def pools(self) -> list[MemoryPool]:
        """Return the machine's memory pool, and that of each control group whose limit is below the machine's."""
        machine = numbers_in(MEMINFO)
        total_bytes = machine.get("MemTotal") or limits.physical_memory()
        pools = [
            MemoryPool(limit_bytes=total_bytes, free_bytes=machine.get("MemAvailable", total_bytes), is_machine=True)
        ]
        for folder in self._cgroups:
            texts = (limits.kernel_text(folder / name) or "" for name in LIMIT_FILES)
            limit_bytes = min((int(text) for text in texts if text.isdigit()), default=total_bytes)
            # The outermost group is read in any case: its `memory.stat` has the limit of parents that a container
            # hides.
            if limit_bytes >= total_bytes and folder != self._cgroups[-1]:
                continue
            stat = numbers_in(folder / "memory.stat")
            limit_bytes = min(limit_bytes, stat.get("hierarchical_memory_limit", limit_bytes))
            if limit_bytes < total_bytes:
                names = (*UNRECLAIMABLE, *UNRECLAIMABLE_OF_KERNEL)
                used_bytes = sum(stat.get(f"total_{name}", stat.get(name, 0)) for name in names)
                pools.append(MemoryPool(limit_bytes=limit_bytes, free_bytes=max(0, limit_bytes - used_bytes)))
        return pools


def peak_bytes(pid: int) -> int:
    """Return the most memory that a process or any one of its descendants has held, without mapped files.

    For a shell script, that is the peak of its largest child.
    """
    statuses = (numbers_in(Path(f"/proc/{member}/status")) for member in processes.family(pid))
    return max(status.get("VmHWM", status.get("VmRSS", 0)) - status.get("RssFile", 0) for status in statuses)


def resident_bytes(pid: int) -> int:
    """Return the memory that a process holds now, without mapped files and shared memory; 0 if there is none."""
    return numbers_in(Path(f"/proc/{pid}/status")).get("RssAnon", 0)


def oom_score_adj() -> int:
    """Return this process's adjustment of the out-of-memory score, which its children inherit."""
    return int(limits.kernel_text(Path("/proc/self/oom_score_adj")) or 0)


def set_oom_score_adj(pid: int, adjustment: int) -> None:
    """Set the adjustment of the out-of-memory score for a process and its descendants.

    Without privileges, the value can go up, and down again to the inherited value.
    """
    for member in processes.family(pid):
        with contextlib.suppress(OSError):
            Path(f"/proc/{member}/oom_score_adj").write_text(str(adjustment))


class OomKills:
    """Tells a kill for lack of memory from any other SIGKILL. Any thread may use it.

    Only root can read whom the kernel has killed, but everyone how many: each kill explains one death soon after it.
    """

    def __init__(self, clock: Clock = SYSTEM) -> None:
        """Find the kernel's counter of kills, that of the control group or else of the machine, and note its value."""
        self._clock = clock
        counters = (folder / name for folder in _memory_cgroups() for name in ("memory.events", "memory.oom_control"))
        self._counter = next((path for path in counters if "oom_kill" in numbers_in(path)), VMSTAT)
        self._count = numbers_in(self._counter).get("oom_kill", 0)
        self._counted_s = clock.monotonic()
        self._unexplained_s = deque[float](maxlen=VICTIMS_MAX)  # when each kill was seen
        self._victims = deque[str](maxlen=VICTIMS_MAX)
        self._lock = threading.Lock()

    def poll(self) -> None:
        """Read the kernel's count of out-of-memory kills, at most every `KILLS_POLL_S`.

        Call this often, so that an old kill, such as that of a loader's process, explains no later death.
        """
        with self._lock:
            if self._clock.monotonic() - self._counted_s >= KILLS_POLL_S:
                self._count_kills()

    def has_killed(self, worker_id: str, exit_code: int | None) -> bool:
        """Return whether an out-of-memory kill explains a worker's death. Each kill is charged to only one worker."""
        with self._lock:
            if worker_id not in self._victims and exit_code == -signal.SIGKILL:
                self._count_kills()
                if self._unexplained_s:
                    self._unexplained_s.popleft()
                    self._victims.append(worker_id)
            return worker_id in self._victims

    def _count_kills(self) -> None:
        """Note the out-of-memory kills since the last reading, and forget those too old to explain a worker's death."""
        now_s = self._clock.monotonic()
        count = numbers_in(self._counter).get("oom_kill", self._count)
        self._unexplained_s += [now_s] * min(count - self._count, VICTIMS_MAX)
        self._count = count
        self._counted_s = now_s
        while self._unexplained_s and now_s - self._unexplained_s[0] > KILL_EXPLAINS_S:
            self._unexplained_s.popleft()
