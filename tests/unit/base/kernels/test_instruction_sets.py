"""Compiled for any kind of processor the loops give torch's bits: a compiler may err for a single one."""

import ctypes
import shutil
import subprocess
import sysconfig
import tomllib
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from support import torch_loops

from elaswave.base.kernels import library, loops
from elaswave.base.kernels.loops import scale_bits

ROOT = Path(__file__).parents[4]
COMPILER = shutil.which("gcc")
KINDS = {
    "x86-64": {"sse2"},
    "x86-64-v3": {"avx2", "bmi2", "f16c", "fma", "movbe"},
    "x86-64-v4": {"avx512bw", "avx512cd", "avx512dq", "avx512vl"},
}
"""Kinds of processors that `loops.c` is compiled for, and by which flags one tells that it is of that kind."""
LENGTHS = (1, 8, 1001, 5003)


def flags_here() -> set[str]:
    lines = Path("/proc/cpuinfo").read_text().splitlines()
    return set(next((line for line in lines if line.startswith("flags")), "").split())


@pytest.fixture(params=KINDS, scope="module")
def compiled(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> dict[library.Library, ctypes.CDLL]:
    """The loops, compiled as an installation of the package does it, but for one kind alone."""
    if COMPILER is None or not KINDS[request.param] <= flags_here():
        pytest.skip(f"needs gcc and a processor of kind {request.param}")
    modules = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]["ext-modules"]
    (module,) = (module for module in modules if module["name"] == library.LOOPS.name)
    usual = [word for name in ("CFLAGS", "CCSHARED") for word in (sysconfig.get_config_var(name) or "").split()]
    flags = [*usual, *module["extra-compile-args"], "-shared", "-DWIDE=", f"-march={request.param}"]
    built = tmp_path_factory.mktemp(request.param) / "loops.so"
    subprocess.run([COMPILER, *flags, *(ROOT / source for source in module["sources"]), "-o", built], check=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(library, "path", lambda _: built)
        found = library.load.__wrapped__(library.LOOPS)
    assert found
    return {library.LOOPS: found}


def everything(loops: Any, length: int) -> list[Any]:
    """What every loop makes of numbers and of fixed-point sums, of all sizes."""
    random = np.random.default_rng(length)
    state = [torch.from_numpy(random.random(length, np.float32)) for _ in range(3)]
    numbers = torch.from_numpy(random.standard_normal(length, np.float32))
    sums = torch.from_numpy(random.integers(-(1 << 62), 1 << 62, length) >> random.integers(0, 40, length))
    words = torch.from_numpy(random.integers(-(1 << 62), 1 << 62, length + 1))
    starts = torch.arange(0, length, 1000)
    found: list[Any] = [loops.weigh(numbers, torch.tensor([[3, 5, 0, numbers.nbytes]]), words)]
    for values in (numbers, sums):
        found.append(loops.square_sums(values, starts))
        after, stretches = [torch.zeros(length) for _ in range(4)], [[0, length // 2], [length // 2, length]]
        factors = {"scale": 0.7, "decay": 0.99, "first_weight": 0.1, "second_decay": 0.95, "second_weight": 0.05}
        loops.adamw([*state, values], after, torch.tensor(stretches), root=0.4, eps=1e-8, rate=0.1, **factors)
        found += [x.numpy() for x in after]
    out, means = torch.zeros(length), np.zeros(2 * length, np.float32)
    loops.to_float(sums, out)
    parts = [numbers.data_ptr(), 4, sums.data_ptr(), 8, 0, 0, state[0].data_ptr(), 4]
    exact = [length, *scale_bits(3), means.ctypes.data, *parts]
    loops.mean([exact, [length, 0, 0, means[length:].ctypes.data, *parts[:2], 0, 0, *parts[4:]]], 3.7)
    found += [means, np.array(loops.largest([*state, numbers]))]
    return [*found, out.numpy(), loops.add_fixed(numbers, sums), sums.numpy()]


@pytest.mark.parametrize("length", LENGTHS)
def test_bits_are_those_of_torch(
    compiled: dict[library.Library, ctypes.CDLL], length: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loops, "load", compiled.get)
    results = everything(loops, length), everything(torch_loops, length)
    assert all(np.array_equal(ours, torchs) for ours, torchs in zip(*results, strict=True))
