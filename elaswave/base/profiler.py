"""Names the parts of a step and the phases of a recovery in the traces of PyTorch's profiler."""

from contextlib import AbstractContextManager, nullcontext

from torch.autograd import profiler

_NO_RANGE = nullcontext()


def profiled(name: str) -> AbstractContextManager[object]:
    """Return a context that a running profiler shows as the range `elaswave::NAME`.

    `record_function` calls two of torch's operators even while no profiler runs, so it isn't used then.
    """
    return profiler.record_function(f"elaswave::{name}") if profiler._is_profiler_enabled else _NO_RANGE
