"""ElasWave: fault-tolerant, elastic training for PyTorch, with bitwise identical results.

The public names are re-exported lazily, so that planning and reporting start without torch.
"""

import atexit
import gc
import os
import sys
from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from elaswave.config import Config
    from elaswave.config import load as load_config
    from elaswave.engines.pipeline.execution.experts import balance_experts
    from elaswave.engines.pipeline.handles import Attempt
    from elaswave.engines.pipeline.models.transformer import LayerSpec
    from elaswave.errors import ElasWaveError, PeerLost
    from elaswave.job import Job, join

__version__: str = import_module("elaswave.base.version").VERSION

_HOMES = {
    "Attempt": ("elaswave.engines.pipeline.handles", "Attempt"),
    "Config": ("elaswave.config", "Config"),
    "ElasWaveError": ("elaswave.errors", "ElasWaveError"),
    "Job": ("elaswave.job", "Job"),
    "LayerSpec": ("elaswave.engines.pipeline.models.transformer", "LayerSpec"),
    "PeerLost": ("elaswave.errors", "PeerLost"),
    "balance_experts": ("elaswave.engines.pipeline.execution.experts", "balance_experts"),
    "join": ("elaswave.job", "join"),
    "load_config": ("elaswave.config", "load"),
}

__all__ = [
    "Attempt",
    "Config",
    "ElasWaveError",
    "Job",
    "LayerSpec",
    "PeerLost",
    "__version__",
    "balance_experts",
    "join",
    "load_config",
]


def __getattr__(name: str) -> Any:
    """Import a public name at its first use, so that `import elaswave` alone doesn't import torch."""
    try:
        module, attribute = _HOMES[name]
    except KeyError:
        raise AttributeError(
            f"module 'elaswave' has no attribute {name!r}", name=name, obj=sys.modules[__name__]
        ) from None
    if module == "elaswave.job":
        import_module("elaswave.base.linux").require_linux()
    return getattr(import_module(module), attribute)


def __dir__() -> list[str]:
    return __all__


@atexit.register
def _exit_if_failed() -> None:
    """Exit with an error if the training has finished, but its last save has failed, or work was left out.

    This handler is registered at the import, so that the exit handlers of the script run first.
    """
    if (ending := sys.modules.get("elaswave.core.ending")) is not None:
        ending.exit_if_failed()


@atexit.register
def _let_triton_end_quietly() -> None:
    """Unfreeze the garbage collector at exit if Triton has been imported.

    Triton prints a page about leaks if `gc.freeze` has kept its objects from being collected.
    """
    if "triton" in sys.modules:
        gc.unfreeze()


if os.environ.keys().isdisjoint({"CUBLAS_WORKSPACE_CONFIG", "ELASWAVE_UNPATCHED"}):
    # torch reads it at a process's first matrix product only
    os.environ.update(CUBLAS_WORKSPACE_CONFIG=":4096:8", ELASWAVE_HAS_SET_WORKSPACE="1")
if "ELASWAVE_NODE_SOCKET" in os.environ:  # in a worker: report errors of the script to the agent from here on
    import_module("elaswave.launch.worker.exit_report").install()
    if "ELASWAVE_UNPATCHED" not in os.environ:
        # now, as scripts create optimizers before they join
        import_module("elaswave.launch.worker.late_compiler").install()
    if "torch" in sys.modules:
        gc.freeze()  # imported modules are never garbage; collecting them at exit would take half a second
