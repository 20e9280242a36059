"""Lets an unedited script run the operations that have no deterministic kernel, as it does under torchrun.

torch's `warn_only` would do that, but it also takes attention's kernels that are not deterministic, in every script.
So the mode stays strict, and a call that it refuses is repeated outside of it.
"""

import threading
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import torch

from elaswave.state.numerics import overrides
from elaswave.state.numerics.overrides import DETERMINISTIC, Arguments, Kernel, Overrides
from elaswave.state.numerics.threads import any_kernels, is_strictness_ours

_BACKWARDS = (
    *("avg_pool3d", "_adaptive_avg_pool2d", "_adaptive_avg_pool3d", "adaptive_avg_pool3d", "adaptive_max_pool2d"),
    *("adaptive_max_pool3d", "max_pool3d_with_indices", "fractional_max_pool2d", "fractional_max_pool3d"),
    *("upsample_linear1d", "upsample_bilinear2d", "upsample_bicubic2d", "upsample_trilinear3d"),
    *("_upsample_bilinear2d_aa", "_upsample_bicubic2d_aa", "grid_sampler_2d", "grid_sampler_3d"),
    *(f"{kind}_pad{dimensions}d" for kind in ("reflection", "replication") for dimensions in (1, 2, 3)),
    *("_ctc_loss", "_embedding_bag_dense"),
)
_FORWARDS = (
    *("nll_loss2d_forward", "histc", "bincount", "kthvalue", "median", "nanmedian", "cumsum", "cumsum_"),
    *("scatter_reduce", "scatter_reduce_", "index_reduce", "index_reduce_"),
)
_OF_TORCHVISION = ("roi_align", "roi_pool", "ps_roi_align", "ps_roi_pool", "deform_conv2d")

ON_ANY_DEVICE = frozenset({"aten::max_unpool2d", "aten::max_unpool3d", "aten::put_"})
ON_ACCELERATORS = ON_ANY_DEVICE | {
    *(f"aten::{name}_backward" for name in _BACKWARDS),
    *(f"aten::{name}" for name in _FORWARDS),
    *(f"torchvision::_{name}_backward" for name in _OF_TORCHVISION),
}
"""The operations to exempt on accelerators: torch refuses them, with some arguments, before it has changed
a tensor."""
REFUSALS = ("does not have a deterministic implementation", "deterministic backward")  # torch's, and flash-attn's


class Exemptions:
    """Wraps the operations that have no deterministic kernel, and repeats a refused call outside of the strict mode.

    Attributes:
        on_use: a callback that gets the name of such an operation whenever it has run, and whether that was on an
            accelerator.
    """

    def __init__(self) -> None:
        """Begin with no operation wrapped; `install` wraps those that have no deterministic kernel."""
        self.on_use: Callable[[str, bool], None] | None = None
        self._overrides: dict[tuple[str, str], Overrides] = {}  # by the type of device, and the operation
        self._is_suspended = False
        self._lock = threading.RLock()  # autograd has several threads, and torch's deterministic mode is global

    def install(self) -> None:
        """Wrap the known operations. Call this again for the operations of packages that were imported since."""
        if not is_strictness_ours():
            return
        operations_by_device = {"cpu": [*overrides.operations_with_kernel("cpu", ON_ANY_DEVICE.__contains__)]}
        if (accelerator := torch.accelerator.current_accelerator()) is not None:  # starts no driver
            torch_operations = overrides.operations_with_kernel(accelerator.type, ON_ACCELERATORS.__contains__)
            operations_by_device[accelerator.type] = [
                *torch_operations,
                *overrides.flash_attn_backwards(accelerator.type),
            ]
        for device_type, names in operations_by_device.items():
            for name in names:
                if (device_type, name) not in self._overrides:
                    self._overrides[device_type, name] = Overrides(device_type)
                    self._overrides[device_type, name].wrap(name, self._compute)

    def remove(self) -> None:
        self._overrides.clear()  # torch removes an override when its object is freed

    @contextmanager
    def suspended(self) -> Generator[None]:
        """Exempt no operation in this context, which is for calls that are not the script's."""
        self._is_suspended = True
        try:
            yield
        finally:
            self._is_suspended = False

    def _compute(self, name: str, kernel: Kernel, arguments: Arguments) -> Any:
        """Run an operation's kernel; if elaswave's deterministic mode refuses it, run it without and tell `on_use`."""
        try:
            return kernel(arguments)
        except RuntimeError as error:
            is_refusal = any(refusal in str(error).lower() for refusal in REFUSALS)
            if self._is_suspended or not (is_refusal and is_strictness_ours()):
                raise
        with self._lock, any_kernels():
            result = kernel({**arguments, DETERMINISTIC: False})
        if self.on_use is not None:
            is_on_device = any(isinstance(value, torch.Tensor) and not value.is_cpu for value in arguments.values())
            self.on_use(name.partition(".")[0], is_on_device)
        return result


exemptions = Exemptions()
