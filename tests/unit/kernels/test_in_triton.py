"""Kernels of Triton give the bits of operations of torch, and compile for a GPU."""

import os
import subprocess
import sys
from types import SimpleNamespace

import pytest
import torch

from elaswave.base.device import CPU
from elaswave.base.kernels import in_torch

INTERPRETED = """
import torch
from elaswave.base.device import CPU
from elaswave.base.kernels import in_torch, in_triton
assert in_torch.differs(in_triton, CPU) == ""
values = torch.tensor([1.0, -3.0, float("inf")])
sums = [torch.zeros(3, dtype=torch.int64) for _ in range(4)]
found = in_triton.add_fixed([values[:2], values, values / values, values[:0]], sums, sums, [0] * 4)
assert found[[0, 1, 3]].tolist() == [3, float("inf"), 0] and found[2].isnan()
for dtype in (torch.int8, torch.float64):
    some, table = torch.arange(100).to(dtype), torch.arange(1, 2049) * 3**30
    how = [some, some], [2000, 7], table, [table[:2], table[5:6]]
    assert torch.equal(in_triton.weigh(*how), in_torch.weigh(*how))
"""
COMPILED = """
import triton
import triton.language as tl
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from elaswave.base.kernels import in_triton
rows = {"rows": "*i64", "owners": "*i32"}
for kernel, types, fixed in (
    (in_triton._add_fixed, {"largest": "*i32"}, {"KIND": tl.bfloat16, "SUM": tl.int32, "SIZE": 1024}),
    (in_triton._square_lanes, {"out": "*fp64"}, {"LANES": 8, "SIZE": 1024}),
    (in_triton._to_float, {"_": "*i64"}, {"SUM": tl.int64, "SIZE": 1024}),
    (
        in_triton._weigh,
        {"totals": "*i64", "table": "*i64"},
        {"WORD": tl.int32, "PER_WORD": 2, "BLOCK": 65536, "SIZE": 1024},
    ),
):
    source = ASTSource(fn=kernel, signature={**rows, **types, **dict.fromkeys(fixed, "constexpr")}, constexprs=fixed)
    made = triton.compile(source, target=GPUTarget("cuda", 90, 32), options=in_triton.OPTIONS)
    assert "fma" not in made.asm["ptx"]  # it would round once where the host rounds twice
    assert made.asm["cubin"]
"""


@pytest.mark.parametrize(("code", "interpreted"), [(INTERPRETED, "1"), (COMPILED, "0")], ids=["bits", "for a GPU"])
def test_kernels(code: str, interpreted: str):
    """The interpreter runs them here; the compiler makes machine code for a GPU without having one."""
    pytest.importorskip("triton", reason="Triton is not installed; torch brings it where it has CUDA")
    environment = {**os.environ, "TRITON_INTERPRET": interpreted}  # read when kernels are defined
    subprocess.run([sys.executable, "-c", code], env=environment, check=True, timeout=120)


def test_kernels_with_other_bits_are_named_and_not_used():
    assert in_torch.differs(in_torch.PLAIN, CPU) == ""  # type: ignore[arg-type]
    wrong = SimpleNamespace(**{**vars(in_torch.PLAIN), "weigh": lambda *how: in_torch.weigh(*how) + 1})
    assert in_torch.differs(wrong, CPU) == "Triton's kernel for digests gives other results there than torch"  # type: ignore[arg-type]
    sums = torch.zeros(2, dtype=torch.int64)
    assert in_torch.add_fixed(torch.ones(2), sums).item() == 1
