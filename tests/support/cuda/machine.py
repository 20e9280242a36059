"""A machine with GPUs that aren't there, for torch's real CUDA build: every library takes its CUDA branches.

`driver/` answers for CUDA, NVML and NCCL, and `site/` computes with CPU kernels. torch's allocator, autocast, pinning
and process groups are the real ones. Triton, cuDNN and fused attention don't run, and a missing wait between streams
goes unnoticed: `support/accelerator/` finds those.

To try any command: `python tests/support/cuda/machine.py GPUS FOLDER COMMAND...`.
"""

import fcntl
import importlib.util
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).parent
TESTS = HERE.parents[1]
PACKAGES = Path(importlib.util.find_spec("torch").origin).parents[1]
BUILT = TESTS.parent / "build/cuda"
HEADERS = ("nvidia/cu13/include", "nvidia/nccl/include", "triton/backends/nvidia/include")  # only Triton has crt/
MISUSES = ("compiled-kernel", "registered-twice", "sizes-differ", "used-after-free")
HAS_CUDA = all((PACKAGES / folder).is_dir() for folder in HEADERS)
NEEDS_CUDA = "the stand-in needs torch's build for CUDA 13 from PyPI, with Triton, and this environment has another one"


class LogEntry(NamedTuple):
    pid: int
    event: str
    number: int


def compiled_driver() -> Path:
    if not HAS_CUDA:
        sys.exit(NEEDS_CUDA)
    library = BUILT / "lib/libcuda.so.1"
    library.parent.mkdir(parents=True, exist_ok=True)
    inputs = [*HERE.glob("driver/*"), *(PACKAGES / folder for folder in HEADERS)]
    changed_at = max(path.stat().st_mtime for path in inputs)
    with library.with_name("lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # another process of pytest may be compiling it, within gcc's timeout
        if not library.exists() or library.stat().st_mtime < changed_at:
            options = ["-O2", "-shared", "-fPIC", "-fwrapv", f"-Wl,-soname,{library.name}"]
            options += [f"-isystem{PACKAGES / folder}" for folder in HEADERS]
            subprocess.run(["gcc", *options, *HERE.glob("driver/*.c"), "-o", library], check=True, timeout=120)
        nvml = library.with_name("libnvidia-ml.so.1")
        if not nvml.is_symlink():
            nvml.symlink_to(library.name)
    return library


@dataclass(frozen=True)
class Machine:
    folder: Path  # gets the log, the stack at each of its entries, and NCCL's messages
    gpus: int = 2
    memory_bytes: int = 80 << 30
    queue_length: int = 1024
    keeps_lock: bool = False  # kernels are launched with Python's lock
    packages: tuple[Path, ...] = ()  # further folders of them

    def variables(self) -> dict[str, str]:
        self.folder.mkdir(parents=True, exist_ok=True)
        driver = compiled_driver()
        return {
            "LD_PRELOAD": str(driver),
            "LD_LIBRARY_PATH": str(driver.parent),
            "PYTHONPATH": os.pathsep.join(map(str, (*self.packages, HERE / "site", TESTS.parent, TESTS))),
            "CUDA_VISIBLE_DEVICES": ",".join(map(str, range(self.gpus))),
            "HF_HUB_OFFLINE": "1",
            "TORCH_COMPILE_DISABLE": "1",  # it would write kernels in Triton
            "USE_HUB_KERNELS": "0",
            "STAND_IN_FOLDER": str(self.folder),
            "STAND_IN_GPUS": str(self.gpus),
            "STAND_IN_MEMORY_BYTES": str(self.memory_bytes),
            "STAND_IN_QUEUE_LENGTH": str(self.queue_length),
            "STAND_IN_KEEPS_LOCK": "1" * self.keeps_lock,
        }

    def log(self, *events: str) -> list[LogEntry]:
        """These events of all processes, in their order."""
        lines = map(str.split, (self.folder / "log").read_text().splitlines())
        return [LogEntry(int(pid), event, int(number)) for pid, event, number in lines if event in events]


if __name__ == "__main__":
    gpus, folder, *command = sys.argv[1:]
    os.execvpe(command[0], command, os.environ | Machine(Path(folder).resolve(), int(gpus)).variables())
