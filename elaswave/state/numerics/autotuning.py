"""Keeps `triton.autotune` from choosing kernels by their speed: each worker would time them, and get other bits.

The autotuner takes the first configuration that runs.
"""

import sys
from collections.abc import Callable, Sequence
from functools import cache, wraps
from typing import Any

import torch

from elaswave.base.patches import Patch
from elaswave.launch.worker.import_hooks import AfterImport

TRITON_AUTOTUNE = Patch(
    name="triton-autotune",
    replaces=("triton.runtime.autotuner:Autotuner.prune_configs",),
    reason=(
        "`triton.autotune` times a kernel's configurations in each process, and block sizes change the bits of sums. "
        "In torch's deterministic mode, the first configuration that runs is taken."
    ),
    tested="triton",
    switch="`training.numerics=fast`.",
)


@cache
def pin_autotuning() -> None:
    """Patch Triton's autotuner once it is imported, so that in deterministic mode it doesn't choose by timing."""
    AfterImport(["triton.runtime.autotuner"], _patch).begin()


def _patch(module_name: str) -> None:
    """Patch Triton's `Autotuner` in the module just imported, so that it times no kernel in deterministic mode."""
    TRITON_AUTOTUNE.check()
    autotuner = sys.modules[module_name].Autotuner
    original_prune_configs = autotuner.prune_configs

    @wraps(original_prune_configs)
    def prune_configs(self: Any, *arguments: Any, **options: Any) -> Any:
        """Turn off the timing and its cache in deterministic mode, and then prune as Triton does.

        Triton calls this right before it times the configurations, or reads their times from the disk.
        """
        if torch.are_deterministic_algorithms_enabled():
            self.do_bench = _run_without_timing
            self.cache_results = False
        return original_prune_configs(self, *arguments, **options)

    autotuner.prune_configs = prune_configs


def _run_without_timing(kernel_call: Callable[[], object], quantiles: Sequence[float]) -> list[float]:
    """Run a kernel once and report a time of zero, so that Triton takes the first configuration that runs."""
    kernel_call()
    return [0.0] * len(quantiles)
