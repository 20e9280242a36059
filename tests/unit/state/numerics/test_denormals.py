"""Denormals are flushed to zero by every thread that computes, however early it began; loops in C do as torch does."""

import subprocess
import sys

import pytest
import torch

from elaswave.base.kernels import in_torch, loops
from elaswave.errors import ConfigError
from elaswave.state.numerics import threads

THREADS = """
import threading
import torch
from elaswave.state.numerics import threads

torch.set_num_threads(4)
a = torch.randn(512, 512) @ torch.randn(512, 512)  # torch's threads begin
values = torch.full((4 * threads.PER_THREAD,), 1e-39)

def left():
    return int((values * 1.0).count_nonzero())

def elsewhere():
    found = []
    thread = threading.Thread(target=lambda: found.append(left()))
    thread.start()
    thread.join()
    return found[0]

found = [left()]
threads.flush(True)
found += [left(), elsewhere()]
threads.flush(False)
found += [left(), elsewhere()]
print([n // threads.PER_THREAD for n in found])
"""


@pytest.fixture
def flushed():
    threads.flush(True)
    yield
    threads.flush(False)


def test_threads_that_began_before_take_them_for_zero_and_new_ones_do():
    done = subprocess.run([sys.executable, "-c", THREADS], check=True, capture_output=True, text=True, timeout=120)
    assert done.stdout.strip() == "[4, 0, 0, 4, 4]"


def test_this_thread_is_asked():
    assert not threads.are_flushed()
    assert threads.can_flush()
    assert not threads.are_flushed()
    threads.flush(True)
    assert threads.are_flushed()
    threads.flush(False)
    assert not threads.are_flushed()


def test_loops_in_c_take_the_same_for_zero_as_those_in_torch(flushed: None):
    sums = torch.tensor([1, -3, 1 << 40, 0], dtype=torch.int64)
    found = torch.ones(4)
    loops.to_float(sums, found, 90)  # the first is 2**-134
    wanted = in_torch.to_float(sums, 90)
    assert found.view(torch.int32).tolist() == wanted.view(torch.int32).tolist()
    assert found.view(torch.int32).tolist()[:2] == [0, -(1 << 31)]
    assert found[2] > 0

    random = torch.Generator().manual_seed(0)
    before = [torch.randn(4099, generator=random).abs() * torch.logspace(-40, -1, 4099) for _ in range(4)]
    factors = {
        **{"scale": 0.5, "decay": 0.99, "first_weight": 0.1, "second_decay": 0.95, "second_weight": 0.05},
        **{"root": 0.4, "eps": 1e-8, "rate": 0.1},
    }
    after, slow = ([torch.empty(4099) for _ in range(4)] for _ in range(2))
    loops.adamw(before, after, torch.tensor([[0, 4099]]), **factors)
    in_torch.adamw(before, slow, torch.tensor([[0, 4099]]), list(factors.values()))
    for one, other in zip(after, slow, strict=True):
        assert torch.equal(one.view(torch.int32), other.view(torch.int32))
        sizes = one.view(torch.int32) & 0x7FFFFFFF
        assert not ((sizes > 0) & (sizes < 1 << 23)).any()


def test_a_processor_that_can_not_says_so(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(torch, "set_flush_denormal", lambda on: False)
    with pytest.raises(ConfigError, match=r"training\.denormals = 'flush': this processor can't .* use 'keep'"):
        threads.flush(True)
    threads.flush(False)
