"""Reads the limits that the kernel and the control groups of a container or batch system set for this process."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
SWAPS = Path("/proc/swaps")
OPEN_FILES_WANTED = 65_536  # not the hard limit, which may be a billion: some programs close every possible descriptor


def physical_memory() -> int:
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def swap_space() -> int:
    """Return the bytes of swap that this process may use: the machine's total, capped by its control groups."""
    areas = (kernel_text(SWAPS) or "").splitlines()[1:]  # rows end with: size in KiB, used, priority
    return min([sum(1024 * int(area.split()[-3]) for area in areas), *_cgroup_numbers("memory.swap.max")])


def memory_limit() -> int | None:
    """Return the control groups' lowest memory limit in bytes, or None if none is below the physical memory."""
    total = physical_memory()
    return min(
        (limit for limit in _cgroup_numbers("memory.max", "memory.limit_in_bytes") if limit < total), default=None
    )


def cpu_quota() -> float | None:
    """Return the control groups' lowest CPU quota in cores, or None if there is none."""
    quotas = []
    for folder in cgroup_folders():
        words = (kernel_text(folder / "cpu.max") or "").split()
        words = words or [kernel_text(folder / f"cpu.cfs_{name}_us") or "" for name in ("quota", "period")]  # cgroup v1
        if len(words) == 2 and all(word.isdigit() for word in words) and int(words[1]):
            quotas.append(int(words[0]) / int(words[1]))
    return min(quotas, default=None)


def process_limit() -> int | None:
    """Return the lowest limit of processes and threads, or None if there is none.

    The limits of the control groups count, and that of the user unless it is root.
    """
    user_limit = soft_limit(resource.RLIMIT_NPROC)
    limits = [] if user_limit is None or os.geteuid() == 0 else [user_limit]
    return min([*limits, *_cgroup_numbers("pids.max")], default=None)


def soft_limit(kind: int) -> int | None:
    value, _ = resource.getrlimit(kind)
    return None if value == resource.RLIM_INFINITY else value


def raise_open_files_limit() -> int:
    """Raise the soft limit, which is often 1,024, for this process and those it starts; returns the new limit."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with suppress(ValueError, OSError):  # a sandbox may forbid it
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, OPEN_FILES_WANTED)), hard))
    return resource.getrlimit(resource.RLIMIT_NOFILE)[0]


def _cgroup_numbers(*names: str) -> Iterator[int]:
    """Return the numbers in the files with these names, in all control groups of this process and their parents."""
    texts = (kernel_text(folder / name) or "" for folder in cgroup_folders() for name in names)
    return (int(text) for text in texts if text.isdigit())


def cgroup_folders() -> Iterator[Path]:
    """Yield the folders of this process's control groups and their parents. The lowest limit of any applies."""
    for line in (kernel_text(OWN_CGROUPS) or "").splitlines():
        _, controllers, path = line.split(":", 2)
        for top in (
            [CGROUP_ROOT / name for name in controllers.split(",")]
            if controllers
            else [CGROUP_ROOT, CGROUP_ROOT / "unified"]
        ):
            folder = top / path.lstrip("/")
            if not folder.is_dir():
                folder = top  # in a container, its own group is mounted there
            yield from (ancestor for ancestor in (folder, *folder.parents) if ancestor.is_relative_to(top))


def kernel_text(path: Path) -> str | None:
    """Return the stripped text of a file in /proc or /sys, or None if it can't be read."""
    with suppress(OSError):
        return path.read_text().strip()
    return None
