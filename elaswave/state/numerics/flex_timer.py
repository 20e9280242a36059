"""Times the kernels of flex attention that the script wants autotuned, which the deterministic mode forbids.

They repeat their bits with any tiles. To time tuned ones would take minutes of compilation, so their time is told.

With `max_autotune`, the compiler takes its first candidate, whose backward pass has the smallest tiles. For torchtitan,
ElasWave turns that option off.
"""

import sys
from collections.abc import Callable
from typing import Any, ClassVar

import torch

from elaswave.base.patches import Patch

FLEX_TIMER = Patch(
    name="flex-timer",
    replaces=("torch._inductor.runtime.triton_heuristics:CachingAutotuner.run",),
    reads=("torch._inductor.runtime.triton_heuristics:CachingAutotuner.{fn, inductor_meta}",),
    reason="For one step of the main worker, events enclose each kernel of flex attention, to tell its share.",
    tested="torch",
    switch="`training.numerics=fast`.",
)
MODULE = "torch._inductor.runtime.triton_heuristics"
IN_SOURCE = "SPARSE_KV_BLOCK_SIZE"  # only flex attention's templates have it; a kernel's name depends on settings
LAUNCHES_MAX = 10_000  # that are timed


class FlexTimer:
    """Times such kernels from its creation until `stop`; compiled code launches them past torch's dispatcher.

    Attributes:
        is_tuning_declined: elaswave has turned off a framework's autotuning, so the kernels don't show the wish for it.
    """

    is_tuning_declined: ClassVar[bool] = False

    def __init__(self, device: torch.device) -> None:
        """Wrap Inductor's kernel launches to time flex attention, if this process has compiled anything for a GPU."""
        self._device = device
        self._events = list[tuple[torch.Event, torch.Event]]()
        self._num_launches = 0
        self._original_run: Callable[..., Any] | None = None
        if device.type != "cuda" or MODULE not in sys.modules or FLEX_TIMER.problem():
            return
        FLEX_TIMER.check()
        autotuner = sys.modules[MODULE].CachingAutotuner
        original_run = self._original_run = autotuner.run

        def run(kernel: Any, *arguments: Any, **options: Any) -> Any:
            self._num_launches += (is_counted := self._is_counted(kernel))
            if not is_counted or self._num_launches > LAUNCHES_MAX:
                return original_run(kernel, *arguments, **options)
            began = self._record()
            result = original_run(kernel, *arguments, **options)
            self._events.append((began, self._record()))
            return result

        autotuner.run = run

    def _is_counted(self, kernel: Any) -> bool:
        """Return whether a kernel is flex attention that was to be autotuned, and no CUDA graph is being captured."""
        wants_tuning = self.is_tuning_declined or bool(kernel.inductor_meta.get("max_autotune"))
        is_untuned_flex = wants_tuning and IN_SOURCE in getattr(kernel.fn, "src", "")
        return is_untuned_flex and not torch.cuda.is_current_stream_capturing()

    def _record(self) -> torch.Event:
        event = torch.Event(self._device, enable_timing=True)
        event.record()
        return event

    def stop(self) -> None:
        if self._original_run is not None:
            sys.modules[MODULE].CachingAutotuner.run = self._original_run
            self._original_run = None

    def seconds(self) -> float:
        """Return how long the counted kernels took together; those that weren't timed count as the mean."""
        times_ms = [began.elapsed_time(ended) for began, ended in self._events if ended.query()]
        return 1e-3 * sum(times_ms) * self._num_launches / max(1, len(times_ms))
