"""What changes bits is pinned: the number of threads, and kernels that are not deterministic."""

import os
import subprocess
import sys

import pytest
import torch

from elaswave.state.numerics.exemptions import ON_ACCELERATORS
from elaswave.state.numerics.threads import pin_threads


@pytest.fixture(autouse=True)
def _as_before(torch_as_before):
    filled = torch.utils.deterministic.fill_uninitialized_memory
    yield
    torch.utils.deterministic.fill_uninitialized_memory = filled


@pytest.mark.parametrize("num_threads", [1, 2])
def test_threads_are_pinned_and_only_deterministic_kernels_run(num_threads):
    pin_threads(num_threads)
    assert torch.get_num_threads() == num_threads
    assert torch.are_deterministic_algorithms_enabled()
    assert not torch.is_deterministic_algorithms_warn_only_enabled()
    assert not torch.utils.deterministic.fill_uninitialized_memory


def test_the_compiler_is_not_imported_and_is_deterministic_once_it_is():
    code = """
import sys
from elaswave.state.numerics.threads import pin_threads
pin_threads(1)
assert not [name for name in sys.modules if name.startswith(("torch._inductor", "torch._dynamo"))]
import torch._inductor.config as compiler
assert compiler.deterministic
compiler.deterministic = False
pin_threads(1)
assert compiler.deterministic
"""
    subprocess.run([sys.executable, "-c", code], check=True, timeout=120)


@pytest.mark.parametrize("workspace", [None, pytest.param(":16:8", marks=pytest.mark.slow)])
def test_fast_numerics_leave_all_as_the_script_has_it(workspace):
    """Also after the import of elaswave, and after an exact training."""
    code = """
import os, torch, torch._inductor.config as compiler
def settings():
    variables = {name: value for name, value in os.environ.items() if not name.startswith("ELASWAVE")}
    fills = torch.utils.deterministic.fill_uninitialized_memory
    return variables, torch.get_deterministic_debug_mode(), fills, compiler.deterministic
before = settings()
from elaswave.state.numerics.threads import pin_threads
for _ in range(2):
    pin_threads(1, exactly=False)
    assert settings() == before, (settings(), before)
    pin_threads(1)
    assert "CUBLAS_WORKSPACE_CONFIG" in os.environ
"""
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("CUBLAS", "ELASWAVE"))}
    environment |= {"CUBLAS_WORKSPACE_CONFIG": workspace} if workspace else {}
    subprocess.run([sys.executable, "-c", code], env=environment, check=True, timeout=120)


def test_the_exempted_operations_are_torchs():
    assert all(hasattr(torch.ops.aten, name[6:]) for name in ON_ACCELERATORS if name.startswith("aten::"))
