"""Gives the pretended accelerator torch's flash attention, and FlashAttention 3 and 4 to activate, as a Hopper GPU has.

Each kernel rounds in its own way, and notes its calls.
"""

import os
import warnings
from functools import partial
from types import SimpleNamespace

import torch
from torch.nn import attention as registry
from torch.nn import functional

from elaswave.state.numerics import attention

KEY = "PrivateUse1"
FORWARD = "_scaled_dot_product_flash_attention"


class Kernels:
    """Attributes:
    calls: the name of the kernel of each forward and backward pass.
    fault: of FA3 and FA4: `noisy`, `wrong`, `refuses` or `unloadable`.
    """

    ROUNDING = {"cuDNN": 1.0, "FA2": 1 + 2**-20, "FA3": 1 - 2**-20, "FA4": 1 - 2**-18}  # noqa: RUF012

    def __init__(self, monkeypatch):
        self.calls = []
        self.fault = ""
        self.release = "3.0.0"
        self.packages = ["flash_attn_3"]
        self.library = self._library("FA2")
        for name in ("FA3", "FA4"):
            monkeypatch.setitem(registry._registry._FLASH_ATTENTION_IMPLS, name, partial(self._register, name))
        monkeypatch.setattr(torch.pretend, "get_device_capability", lambda device: (9, 0), raising=False)
        monkeypatch.setattr(attention, "installed", lambda package: self.release if package in self.packages else None)
        monkeypatch.setattr(attention, "TRIAL_SHAPE", (1, 4, 8))
        monkeypatch.setattr(functional, "scaled_dot_product_attention", self._attend)

    def _attend(self, query, key, value, dropout_p=0.0, is_causal=False, scale=None, **_):
        """As torch on such a GPU, it prefers cuDNN unless it must be deterministic."""
        if torch.are_deterministic_algorithms_enabled():
            return getattr(torch.ops.aten, FORWARD)(query, key, value, dropout_p, is_causal, scale=scale)[0]
        self.calls.append("cuDNN")
        output = query + key + value
        output.register_hook(lambda _: self.calls.append("cuDNN"))
        return output

    def _register(self, name):
        if self.fault == "unloadable":
            raise ImportError("undefined symbol")
        libraries = [self._library(name)]
        return SimpleNamespace(remove=libraries.clear)

    def _library(self, name):
        """The results are not attention, which nobody here looks at."""

        def factor(dropout_p):
            fault = self.fault if name != "FA2" else ""
            if name != "FA2" and (dropout_p or fault == "refuses"):
                raise RuntimeError("FA3 SDPA forward unsupported")
            self.calls.append(name)
            noise = int.from_bytes(os.urandom(2)) / 2**24 if fault == "noisy" else 0
            return self.ROUNDING[name] + noise + (fault == "wrong")

        def forward(query, key, value, dropout_p=0.0, is_causal=False, return_debug_mask=False, *, scale=None):
            output = (query + key + value) * factor(dropout_p)
            return output, output[..., 0].clone(), None, None, 0, 0, *(query.new_zeros(1) for _ in range(3))

        def backward(gradient, *saved, **options):
            gradient = gradient * factor(saved[9])
            return gradient, gradient.clone(), gradient.clone()

        def packed_forward(query, key, value, bounds, key_bounds, longest, longest_key, dropout_p, *_, **options):
            output, logsumexp, *others = forward(query, key, value, dropout_p)
            return output, logsumexp, *others[-3:]

        library = torch.library.Library("aten", "IMPL")
        with warnings.catch_warnings(action="ignore"):
            library.impl("_flash_attention_forward", packed_forward, KEY, allow_override=True)
            library.impl("_flash_attention_backward", backward, KEY, allow_override=True)
            library.impl(FORWARD, forward, KEY, allow_override=True)
            library.impl(f"{FORWARD}_backward", backward, KEY, allow_override=True)
        return library


def atomic_cumsum():
    """Returns the library with a kernel that, as CUDA's for floats, is refused in the deterministic mode."""

    def cumsum(x, dim, *, dtype=None):
        if torch.are_deterministic_algorithms_enabled():
            raise RuntimeError("cumsum_cuda_kernel does not have a deterministic implementation, but you set ...")
        return (x.cpu().cumsum(dim) + os.urandom(1)[0] / 2**20).to(x.device)

    library = torch.library.Library("aten", "IMPL")
    with warnings.catch_warnings(action="ignore"):
        library.impl("cumsum", cumsum, KEY)
    return library
