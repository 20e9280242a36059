"""A fast deterministic attention: FlashAttention 3 or 4, in place of the 2 that torch takes in its deterministic mode.

torch's own activation of these makes every call fail that they don't support, as with dropout. So an implementation is
registered that gives them only the kinds of calls with which they have passed a trial on this GPU. No time is measured.

A trial passes if the kernel agrees with torch's, and gives the same bits eight times. A resumed run keeps the kernel
with which it began. Calls with the bounds of packed documents, as of `varlen_attn`, are kinds of their own.
"""

import math
import warnings
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
from torch.nn import attention as registry

from elaswave.base.log import worker_log
from elaswave.base.patches import Patch
from elaswave.base.releases import installed
from elaswave.state.numerics.exemptions import exemptions
from elaswave.state.numerics.overrides import Arguments, Kernel, Overrides, operations_with_kernel, present_kernel

FAST_ATTENTION = Patch(
    name="fast-attention",
    reads=("torch.nn.attention._registry:_FLASH_ATTENTION_IMPLS",),
    reason=(
        "FlashAttention 3 or 4 is registered within an implementation of elaswave's, which leaves to torch's own "
        "kernel the calls that it refuses, or for which it doesn't repeat its bits."
    ),
    tested="torch",
    switch="`training.numerics=fast`, or activate an implementation in the script.",
)

OWN_NAME = "elaswave"  # in torch's registry
IMPLEMENTATIONS = {9: ("FA3", "FA4"), 10: ("FA4",)}  # by the major compute capability of a GPU; the preferred first
PACKAGES = {"FA3": "flash_attn_3", "FA4": "flash_attn_4"}
FORWARD = "aten::_scaled_dot_product_flash_attention"
BACKWARD = f"{FORWARD}_backward"
INNER = "aten::_flash_attention_"  # begins the operations that torch's own kernels of those two call
VARLEN_FORWARD = f"{INNER}forward"  # given the bounds of packed documents, as by `varlen_attn`
VARLEN_BACKWARD = f"{INNER}backward"
ROUTED = (FORWARD, BACKWARD, VARLEN_FORWARD, VARLEN_BACKWARD)
UNTRIED = ("seqused_k", "alibi_slopes", "block_table", "num_splits", "grad_logsumexp")  # arguments that no trial has
TRIAL_SHAPE = (2, 8, 1024)  # batch, heads and length: each sum has parts from many blocks, which race if they can
TRIAL_ROUNDS = 8
TRIAL_TOLERANCE = 0.02  # of a result's norm; bfloat16 has 8 bits
OTHER_ATTENTION = (
    "the run has computed its attention with {name}, which {problem}. This worker takes torch's own, so the last "
    "digits differ from here on; to keep them, install {package} as it was"
)
UNUSABLE_ATTENTION = "{package} {problem}, so the run takes torch's slower deterministic attention"


def _all_installed_for(device: torch.device) -> list[str]:
    """Return the FlashAttentions that torch has for this GPU, and whose packages are installed; the best first."""
    if device.type == "cpu" or torch.version.hip:
        return []
    capability_of = getattr(torch.get_device_module(device), "get_device_capability", None)
    names = IMPLEMENTATIONS.get(capability_of(device)[0], ()) if capability_of else ()
    return [name for name in names if name in registry.list_flash_attention_impls() and installed(PACKAGES[name])]


def releases_for(device: torch.device) -> dict[str, str]:
    """Return the installed releases of this device's implementations, by package.

    They decide bits, and a resumed run may take any of them, so all workers need the same.
    """
    return {PACKAGES[name]: str(installed(PACKAGES[name])) for name in _all_installed_for(device)}


def choose(device: torch.device, stored: str | None, *, warns: bool) -> str:
    """Activate a run's implementation, and return its name; empty for torch's own kernel, or the script's.

    Args:
        stored: the name with which the run has begun; None for a new run.
        warns: whether this worker logs that it can't have that implementation.
    """
    if registry.current_flash_attention_impl() not in (None, OWN_NAME):  # the script has activated one itself
        return ""
    deactivate()
    name = next(iter(_all_installed_for(device)), "") if stored is None else stored
    problem = name and activate(name, device)
    if problem and warns:
        text = UNUSABLE_ATTENTION if stored is None else OTHER_ATTENTION
        worker_log.warning(text.format(name=name, problem=problem, package=PACKAGES.get(name, name)))
    return "" if problem else name


def activate(name: str, device: torch.device) -> str:
    """Activate the named implementation, and return why that is not possible; empty if it has worked."""
    if name not in _all_installed_for(device):
        return "is not installed for this device"
    FAST_ATTENTION.check()
    registry.register_flash_attention_impl(OWN_NAME, register_fn=partial(_Router, name, device.type))
    try:
        registry.activate_flash_attention_impl(OWN_NAME)
    except (ImportError, OSError, RuntimeError) as error:  # it was built for another torch or CUDA
        return f"can't be loaded ({error})"
    return ""


def deactivate() -> None:
    if registry.current_flash_attention_impl() == OWN_NAME:
        registry.restore_flash_attention_impl()


@dataclass(frozen=True, slots=True, kw_only=True)
class CallVariant:
    """The properties of an attention call that select a compiled variant of the kernels."""

    dtype: torch.dtype
    head_size: int
    has_groups: bool  # of queries that share their keys
    is_causal: bool
    is_packed: bool = False  # its tensors are (tokens, heads, size), with the bounds of documents
    has_window: bool = False

    @classmethod
    def of(cls, arguments: Arguments) -> CallVariant:
        query, key = arguments["query"], arguments["key"]
        return cls(
            dtype=query.dtype,
            head_size=query.size(-1),
            has_groups=query.size(1) != key.size(1),
            is_causal=arguments["is_causal"],
            is_packed=query.dim() == 3,
            has_window=arguments.get("window_size_left") not in (None, -1),
        )


class _Router:
    """Routes each attention call to the fast kernels or to torch's own; it is torch's handle of the implementation."""

    def __init__(self, name: str, device_type: str) -> None:
        """Activate torch's implementation `name`, keep its kernels and the ones before, and put the router in front."""
        names = [*operations_with_kernel(device_type, lambda op: op in (FORWARD, BACKWARD) or op.startswith(INNER))]
        # A name with a dot is a further overload of an operation.
        self._default_kernels = {op: present_kernel(op, device_type) for op in names if "." not in op}
        with warnings.catch_warnings(action="ignore"):  # torch tells that a kernel is overridden
            self._handle: Any = registry._registry._FLASH_ATTENTION_IMPLS[name]()
        self._fast_kernels = {op: present_kernel(op, device_type) for op in ROUTED if op in names}
        # by kind of call: whether the fast kernels have passed their trial
        self._trial_results: dict[CallVariant, bool] = {}
        self._overrides = Overrides(device_type)
        for op, kernel in self._default_kernels.items():
            self._overrides.replace(op, partial(self._compute, op) if op in self._fast_kernels else kernel)

    def remove(self) -> None:
        self._overrides.remove()
        self._handle.remove()

    def _compute(self, op: str, arguments: Arguments) -> Any:
        return (self._fast_kernels if self._uses_fast_kernels(op, arguments) else self._default_kernels)[op](arguments)

    def _uses_fast_kernels(self, op: str, arguments: Arguments) -> bool:
        """Return whether an attention call goes to the fast kernels; the first call of each kind runs their trial."""
        if (
            arguments["dropout_p"]
            or arguments.get("return_debug_mask")
            or any(arguments.get(name) is not None for name in UNTRIED)
            or (op.startswith(INNER) and arguments["cum_seq_q"] is None)  # torch's own kernel has been chosen
            or not (torch.are_deterministic_algorithms_enabled() or op.startswith(INNER))  # cuDNN takes the others
        ):
            return False
        variant = CallVariant.of(arguments)
        if variant not in self._trial_results:
            run = partial(_forward_and_backward, inputs=trial_inputs(variant, arguments["query"].device))
            with exemptions.suspended():
                self._trial_results[variant] = passes_trial(run, self._default_kernels, self._fast_kernels)
        return self._trial_results[variant]


def passes_trial(run: Callable[[Any], Sequence[torch.Tensor]], default: object, candidate: object) -> bool:
    """Return whether `run` works with the `candidate` kernels, and agrees with torch's `default`.

    In deterministic mode, it must also repeat its bits.
    """
    try:
        expected = run(default)
        first = run(candidate)
        repeats = (run(candidate) for _ in range(TRIAL_ROUNDS - 1) if torch.are_deterministic_algorithms_enabled())
        return all(map(_is_close, first, expected, strict=True)) and all(
            all(map(torch.equal, first, r, strict=True)) for r in repeats
        )
    except torch.OutOfMemoryError, torch.AcceleratorError:
        raise  # only this worker has this error, and it must not choose other kernels than the others
    except Exception:  # FlashAttention 4 is Python, and refuses by assertions
        return False


def trial_inputs(variant: CallVariant, device: torch.device) -> Arguments:
    """Return fixed random arguments for a forward and backward pass of this kind of attention call."""
    batch, heads, length = TRIAL_SHAPE
    key_heads = heads // 4 if variant.has_groups else heads
    generator = torch.Generator().manual_seed(0)
    num_heads_by_input = {"query": heads, "key": key_heads, "value": key_heads, "grad_out": heads}
    inputs: dict[str, Any] = {"dropout_p": 0.0, "is_causal": variant.is_causal, "return_debug_mask": False}
    for name, num_heads in num_heads_by_input.items():
        values = torch.randn(batch, length, num_heads, variant.head_size, generator=generator, device="cpu")
        values = values.to(device, variant.dtype)
        inputs[name] = values.flatten(0, 1) if variant.is_packed else values.transpose(1, 2)
    if variant.is_packed:
        ends = 0, 1, length - 1, batch * length  # of documents that begin inside the kernels' blocks
        bounds = torch.tensor(ends, dtype=torch.int32, device=device)
        window = (length // 3, 0) if variant.has_window else (None, None)
        inputs |= dict.fromkeys(UNTRIED) | dict.fromkeys(("cum_seq_q", "cum_seq_k"), bounds)
        inputs |= dict.fromkeys(("max_q", "max_k"), max(b - a for a, b in pairwise(ends)))
        inputs["window_size_left"], inputs["window_size_right"] = window
    return inputs | {"scale": 1 / math.sqrt(variant.head_size)}


def _forward_and_backward(kernels: Mapping[str, Kernel], inputs: Arguments) -> list[torch.Tensor]:
    """Run attention with these kernels, and return its output and the gradients of its inputs."""
    if "cum_seq_q" in inputs:
        saved = dict(zip(("out", "logsumexp", "rng_state", "unused"), kernels[VARLEN_FORWARD](inputs), strict=False))
        return [saved["out"], *kernels[VARLEN_BACKWARD]({**inputs, **saved})]
    names = "out", "logsumexp", "cum_seq_q", "cum_seq_k", "max_q", "max_k", "philox_seed", "philox_offset"
    saved = dict(zip(names, kernels[FORWARD](inputs), strict=False))
    return [saved["out"], *kernels[BACKWARD]({**inputs, **saved})]


def _is_close(value: torch.Tensor, expected: torch.Tensor) -> bool:
    return bool((value.float() - expected.float()).norm() <= TRIAL_TOLERANCE * expected.float().norm())
