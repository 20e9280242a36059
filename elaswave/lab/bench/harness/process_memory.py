"""How much memory this process takes; of shared memory, its share.

Pages that a fork has in common with its parent count in full from the start, as a process that does not come from a
fork has them for itself.
"""

from pathlib import Path

from elaswave.base.host_memory import numbers_in

_PROC = Path("/proc/self")


def now_bytes() -> int:
    """Return the current memory of this process, without pages of files, such as the text of libraries."""
    return numbers_in(_PROC / "status")["RssAnon"] + numbers_in(_PROC / "smaps_rollup")["Pss_Shmem"]


def forget_peak() -> None:
    """Reset this process's peak memory; see clear_refs in https://docs.kernel.org/filesystems/proc.html"""
    (_PROC / "clear_refs").write_text("5")


def peak_bytes() -> int:
    """Return the peak of `now_bytes` since `forget_peak`. Memory that was freed since then counts as unshared."""
    status = numbers_in(_PROC / "status")
    return now_bytes() + max(0, status["VmHWM"] - status["VmRSS"])
