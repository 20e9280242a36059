"""Measures what deterministic attention costs: a step's calls are counted, and some are timed with both kernels.

The times are only reported. Counting changes no kernel, and the timed calls have made-up tensors of the same layout.

From torch 2.9 on, the main worker counts the fused calls of its sixth step, also masked ones and flash-attn's. The
times never choose a kernel, as they differ between workers and runs. They don't cover other operations, torch's unfused
`MATH` backend, or calls within a CUDA graph. For flex attention that the script wanted autotuned, its whole share of
the step is reported, as an upper bound.
"""

import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch.nn import functional
from torch.nn.attention import SDPBackend, sdpa_kernel

from elaswave.base.clock import SYSTEM, Clock
from elaswave.base.device_copies import record_event
from elaswave.state.numerics.flex_timer import FlexTimer
from elaswave.state.numerics.overrides import (
    DETERMINISTIC,
    Arguments,
    Kernel,
    Overrides,
    flash_attn_backwards,
    operations_with_kernel,
    present_kernel,
)
from elaswave.state.numerics.threads import any_kernels, asks_flash_attn

FUSED = ("aten::_scaled_dot_product_flash_attention", "aten::_scaled_dot_product_efficient_attention")
BACKWARD = "_backward"
LAYOUTS_MAX = 1000  # that are counted
TIMED_LAYOUTS = 2  # of each operation; cuDNN plans for a second with each new one
ROUNDS = 2
CALLS_PER_ROUND = 2
SHARE_MIN = 0.02  # of a step; less is noise
MASK = "attn_bias"  # the argument
SUBJECT = "deterministic attention"  # begins the message


class Overhead(NamedTuple):
    """The seconds that deterministic attention costs in a step.

    Attributes:
        unmasked_s, masked_s: by how much the calls without and with a mask are slower than the script's own kernel.
        flex_s: the whole time of flex attention that isn't autotuned as the script asks, of which a part is lost.
    """

    unmasked_s: float = 0.0
    masked_s: float = 0.0
    flex_s: float = 0.0


@dataclass(frozen=True, slots=True)
class _Layout:
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    dtype: torch.dtype

    def random_tensor(self, device: torch.device) -> torch.Tensor:
        """Return a random tensor with this shape, stride and dtype, to time a kernel with."""
        last_offset = sum((size - 1) * stride for size, stride in zip(self.shape, self.stride, strict=True))
        return torch.randn(max(0, last_offset + 1), dtype=self.dtype, device=device).as_strided(self.shape, self.stride)


@dataclass(slots=True, kw_only=True)
class _Calls:
    """The counted calls of one operation that have equal layouts and options."""

    arguments: Arguments  # a `_Layout` for each tensor of floats; others are small, and say where sequences begin
    backends: list[SDPBackend]  # that the script has allowed
    elements: int = 0  # in all of them
    count: int = 0


class CallCounter:
    """Counts the calls of attention kernels, from its creation until `stop`."""

    def __init__(self, device: torch.device, clock: Clock = SYSTEM) -> None:
        """Wrap the attention kernels of this device, so that their calls are counted."""
        self._device = device
        self._clock = clock
        # by operation and whether it has a mask, and then by a text of the arguments
        self._calls = defaultdict[tuple[str, bool], dict[str, _Calls]](dict)
        self._flex = FlexTimer(device)
        self._thread = threading.local()
        self._overrides = Overrides(device.type)
        fused = operations_with_kernel(device.type, lambda name: name.removesuffix(BACKWARD) in FUSED)
        for name in (*fused, *(flash_attn_backwards(device.type) if asks_flash_attn() else ())):
            if "." not in name:  # only an operation's default overload
                self._overrides.wrap(name, self._count)

    def stop(self) -> None:
        self._overrides.remove()
        self._flex.stop()

    def _count(self, name: str, kernel: Kernel, arguments: Arguments) -> Any:
        """Run an attention kernel and count the call, unless it is nested in another or asks for no determinism."""
        if getattr(self._thread, "is_in_kernel", False):  # FlashAttention 3, called for torch's operation
            return kernel(arguments)
        if arguments.get(DETERMINISTIC, True):
            self._record_call(name, arguments)
        self._thread.is_in_kernel = True
        try:
            return kernel(arguments)
        finally:
            self._thread.is_in_kernel = False

    def _record_call(self, name: str, arguments: Arguments) -> None:
        """Count a call under its tensors' layouts and its options, from which it is rebuilt later for timing."""
        tensors = {key: value for key, value in arguments.items() if isinstance(value, torch.Tensor)}
        floats = {key: tensor for key, tensor in tensors.items() if tensor.is_floating_point()}
        layouts = {key: _Layout(tuple(tensor.shape), tensor.stride(), tensor.dtype) for key, tensor in floats.items()}
        signature = repr([layouts.get(key) if key in tensors else value for key, value in arguments.items()])
        calls_by_signature = self._calls[name, MASK in tensors]
        if signature not in calls_by_signature and len(calls_by_signature) < LAYOUTS_MAX:
            calls_by_signature[signature] = _Calls(arguments={**arguments, **layouts}, backends=_allowed_backends())
        if (calls := calls_by_signature.get(signature)) is not None:
            calls.count += 1
            calls.elements += sum(tensor.numel() for tensor in floats.values())

    def overhead(self) -> Overhead:
        """Estimate how much longer the counted calls took than with the script's own kernels. Call `stop` first."""
        extra_s = {False: 0.0, True: 0.0}  # by whether the calls have a mask
        with torch.random.fork_rng([self._device], device_type=self._device.type), torch.enable_grad():
            for (name, has_mask), calls_by_signature in self._calls.items():
                by_size = sorted(calls_by_signature.values(), key=lambda calls: calls.elements, reverse=True)
                timed = by_size[:TIMED_LAYOUTS]
                timed_extra_s = sum(calls.count * self._extra_seconds_per_call(name, calls) for calls in timed)
                # Only the largest layouts are timed; extrapolate to all by their numbers of elements.
                extra_s[has_mask] += timed_extra_s * _elements_of(by_size) / max(1, _elements_of(timed))
        return Overhead(unmasked_s=extra_s[False], masked_s=extra_s[True], flex_s=self._flex.seconds())

    def _extra_seconds_per_call(self, name: str, calls: _Calls) -> float:
        """Time one such call with made-up tensors, and return how many seconds more the deterministic kernel takes."""
        arguments = {
            key: value.random_tensor(self._device) if isinstance(value, _Layout) else value
            for key, value in calls.arguments.items()
        }
        if DETERMINISTIC in arguments:
            kernel = present_kernel(name, self._device.type)
            nondeterministic = arguments | {DETERMINISTIC: False}
            return self._seconds(lambda: kernel(arguments)) - self._seconds(lambda: kernel(nondeterministic))
        with _sdpa_backends(calls.backends):
            deterministic_s = self._seconds(_sdpa_call_for(name, arguments))
            with any_kernels():
                return deterministic_s - self._seconds(_sdpa_call_for(name, arguments))

    def _seconds(self, call: Callable[[], object]) -> float:
        """Return how long a call takes on the device: the best of some rounds, after a warm-up."""
        call()
        durations = []
        for _ in range(ROUNDS):
            record_event(self._device).synchronize()
            began_s = self._clock.monotonic()
            for _ in range(CALLS_PER_ROUND):
                call()
            record_event(self._device).synchronize()
            durations.append(self._clock.monotonic() - began_s)
        return min(durations) / CALLS_PER_ROUND


def _elements_of(call_groups: Sequence[_Calls]) -> int:
    return sum(calls.elements for calls in call_groups)


def _allowed_backends() -> list[SDPBackend]:
    """Return the backends of `scaled_dot_product_attention` that are enabled now."""
    cuda = torch.backends.cuda
    switches = {
        SDPBackend.CUDNN_ATTENTION: cuda.cudnn_sdp_enabled(),
        SDPBackend.FLASH_ATTENTION: cuda.flash_sdp_enabled(),
        SDPBackend.EFFICIENT_ATTENTION: cuda.mem_efficient_sdp_enabled(),
        SDPBackend.MATH: cuda.math_sdp_enabled(),
    }
    return [backend for backend, is_allowed in switches.items() if is_allowed]


def _sdpa_backends(backends: list[SDPBackend]) -> AbstractContextManager[object]:
    """Return a context in which `scaled_dot_product_attention` uses only these backends."""
    return nullcontext() if backends == _allowed_backends() else sdpa_kernel(backends)


def _sdpa_call_for(name: str, arguments: Arguments) -> Callable[[], object]:
    """Return a function that runs the forward or the backward pass of `scaled_dot_product_attention`.

    torch chooses a kernel anew for it.
    """
    query, key, value = inputs = [
        arguments[input_name].detach().requires_grad_() for input_name in ("query", "key", "value")
    ]
    options = {option: arguments[option] for option in ("dropout_p", "is_causal", "scale")}
    options |= {"attn_mask": arguments.get(MASK), "enable_gqa": query.size(1) != key.size(1)}

    def forward() -> torch.Tensor:
        return functional.scaled_dot_product_attention(query, key, value, **options)

    if not name.endswith(BACKWARD):
        return forward
    output = forward()
    gradient = torch.randn_like(output)
    return lambda: torch.autograd.grad(output, inputs, gradient, retain_graph=True)


def describe_overhead(overhead: Overhead, step_s: float, faster_package: str) -> str:
    """Return a message on what deterministic attention costs; empty if that isn't worth a line.

    `faster_package`: one that has a faster deterministic kernel, and is not installed.
    """

    def is_significant(seconds: float) -> bool:
        return seconds >= SHARE_MIN * step_s > 0

    def percent(seconds: float) -> str:
        return f"{min(1.0, seconds / step_s):.0%} of a step ({seconds * 1e3:.0f} of {step_s * 1e3:.0f} ms)"

    findings = list[str]()
    if is_significant(extra_s := overhead.unmasked_s + overhead.masked_s):
        findings.append(f"is slower than the script's own kernel, by {percent(extra_s)}")
        if is_significant(overhead.masked_s):
            findings[0] += (
                f". Calls with a mask, as for padded or packed batches, lose {overhead.masked_s * 1e3:.0f} ms, and "
                "FlashAttention takes none of them"
            )
    if is_significant(overhead.flex_s):
        findings.append(
            f"can't be autotuned: flex attention takes {percent(overhead.flex_s)}, of which tuned tiles may save a part"
        )
    if not findings:
        return ""
    would_package_help = faster_package and is_significant(overhead.unmasked_s)
    install_advice = (
        f"; or install {faster_package}, whose deterministic kernel new runs take" if would_package_help else ""
    )
    return (
        f"{SUBJECT} {'. It also '.join(findings)}. --training.numerics=fast leaves all kernels to the script, and is "
        f"not bitwise reproducible{install_advice}"
    )
