"""Kernels of Triton give the bits of operations of torch, and compile for a GPU."""

import importlib.util
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from support.combinations import slow

from elaswave.base.device import CPU
from elaswave.base.kernels import in_torch

INTERPRETED = """
import torch
from elaswave.base.device import CPU
from elaswave.base.kernels import in_torch, in_triton, operands
assert in_torch.differs(in_triton, CPU) == ""
values = torch.tensor([1.0, -3.0, float("inf")])
sums = [torch.zeros(3, dtype=torch.int64) for _ in range(4)]
found = in_triton.add_fixed([values[:2], values, values / values, values[:0]], sums, sums, [0] * 4)
assert found[[0, 1, 3]].tolist() == [3, float("inf"), 0] and found[2].isnan()
stack = torch.stack([values / values, values])
largest = in_triton.add_stacks([stack, stack[:, :2]], torch.tensor([1.0, 0.5]), [None] * 2, sums[:2], [0] * 2)
assert largest[0].isnan() and largest[1] == 1.5
for dtype in (torch.int8, torch.float64):
    some, table = torch.arange(100).to(dtype), torch.arange(1, 2049) * 3**30
    spans = [(0, 100, 2000), (3, 90, 7)]
    how = [some, some], operands.Weighing(dtype=dtype, spans=spans, table=table, blocks=[table[:2], table[5:6]])
    assert torch.equal(in_triton.weigh(*how), in_torch.weigh(*how))
from elaswave.state import philox, philox_in_triton
keys = torch.tensor([0, -1, 3**39])
for size, threshold in ((1, 65536), (2049, 58982), (30, 0)):
    assert torch.equal(philox_in_triton.masks(keys, size, threshold), philox._in_torch(keys, size, threshold))
assert philox._draw_for(CPU) is philox_in_triton.masks
"""
COMPILED = """
import triton
import triton.language as tl
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource
from elaswave.base.kernels import in_triton
rows = {"rows": "*i64", "owners": "*i32"}
step = dict.fromkeys(in_triton._adamw.arg_names[:7], "*fp32") | {"size": "i32"}
step |= dict.fromkeys(in_triton._adamw.arg_names[8:16], "fp32")
for kernel, types, fixed in (
    (in_triton._write_row, {"row": "*i64"} | dict.fromkeys("abcdefghi", "i64"), {}),
    (in_triton._adamw, step, {"RESOLUTION": 0.0, "SIZE": 1024}),
    (in_triton._adamw, step | {"gradient": "*i64"}, {"RESOLUTION": 2.0**-44, "SIZE": 1024}),
    (in_triton._add_fixed, {"largest": "*i32"}, {"KIND": tl.bfloat16, "SUM": tl.int32, "SIZE": 1024}),
    (
        in_triton._add_stacks,
        {"largest": "*i32", "weights": "*fp32"},
        {"KIND": tl.bfloat16, "SUM": tl.int64, "SIZE": 1024},
    ),
    (in_triton._square_lanes, {"out": "*fp64"}, {"LANES": 8, "SIZE": 1024}),
    (in_triton._to_float, {"_": "*i64"}, {"SUM": tl.int64, "SIZE": 1024}),
    (
        in_triton._weigh,
        {"totals": "*i64", "table": "*i64"},
        {"WORD": tl.int16, "WIDENING": 16, "PER_WORD": 2, "BLOCK": 65536, "SIZE": 1024},
    ),
):
    types = {**rows, **types, **dict.fromkeys(fixed, "constexpr")}
    source = ASTSource(fn=kernel, signature={name: types[name] for name in kernel.arg_names}, constexprs=fixed)
    for architecture in (75, 80, 90):  # T4, A100, H100
        made = triton.compile(source, target=GPUTarget("cuda", architecture, 32), options=in_triton.OPTIONS)
        assert f".target sm_{architecture}" in made.asm["ptx"]
        assert "fma" not in made.asm["ptx"]  # it would round once where the host rounds twice
        assert not any(inexact in made.asm["ptx"] for inexact in (".approx", "div.full", ".ftz"))
        assert made.asm["cubin"]
from elaswave.state import philox_in_triton
types = {"keys": "*i64", "out": "*i1", "size": "i32", "threshold": "i32", "COUNTERS": "constexpr"}
source = ASTSource(fn=philox_in_triton._draw, signature=types, constexprs={"COUNTERS": philox_in_triton.COUNTERS})
for architecture in (75, 80, 90):
    assert triton.compile(source, target=GPUTarget("cuda", architecture, 32)).asm["cubin"]
"""
AUTOTUNED = """
import itertools, torch, triton, triton.language as tl
from elaswave.state.numerics.threads import pin_threads
def total(x, out, BLOCK: tl.constexpr):
    sums = tl.zeros((BLOCK,), tl.float32)
    for start in tl.static_range(0, 256, BLOCK):
        sums += tl.load(x + start + tl.arange(0, BLOCK))
    tl.store(out, tl.sum(sums, 0))
def result_where(times):
    configs = [triton.Config({"BLOCK": size}) for size in (4, 256)]
    kernel = triton.autotune(configs, key=[], do_bench=lambda call, quantiles: [next(times)] * 3)(triton.jit(total))
    out = torch.zeros(1)
    kernel[(1,)](torch.randn(256, generator=torch.Generator().manual_seed(0)) * 1e3, out)
    return out.item()
assert result_where(itertools.count()) != result_where(itertools.count(step=-1)), "the bits depend on the timing"
pin_threads(1)
assert result_where(itertools.count()) == result_where(itertools.count(step=-1))
"""


@pytest.mark.parametrize(
    ("code", "interpreted"), [(INTERPRETED + AUTOTUNED, "1"), slow(COMPILED, "0")], ids=["bits", "for GPUs"]
)
def test_kernels(code: str, interpreted: str, tmp_path: Path):
    """The interpreter runs them here; the compiler makes machine code for GPUs without having one."""
    if importlib.util.find_spec("triton") is None:
        pytest.skip("Triton comes with torch's build for CUDA, and this is another one")
    environment = {**os.environ, "TRITON_INTERPRET": interpreted}
    (tmp_path / "kernels.py").write_text(code)  # Triton reads the source of a kernel
    subprocess.run([sys.executable, tmp_path / "kernels.py"], env=environment, check=True, timeout=240)


def test_kernels_with_other_bits_are_named_and_not_used():
    assert in_torch.differs(in_torch.PLAIN, CPU) == ""  # type: ignore[arg-type]
    wrong = SimpleNamespace(**{**vars(in_torch.PLAIN), "weigh": lambda *how: in_torch.weigh(*how) + 1})
    assert in_torch.differs(wrong, CPU) == "Triton's kernel for digests gives other results there than torch"  # type: ignore[arg-type]
    sums = torch.zeros(2, dtype=torch.int64)
    assert in_torch.add_fixed(torch.ones(2), sums).item() == 1
