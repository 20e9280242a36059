"""ElasWave: fault-tolerant, elastic training for PyTorch, with bitwise identical results.

The public names are re-exported lazily, so that planning and reporting start without torch.
"""

import atexit
import gc
import os
import platform
import sys

from elaswave.base.version import VERSION
lazy from elaswave.base.linux import require_linux
lazy from elaswave.config import Config
lazy from elaswave.config import load as load_config
lazy from elaswave.engines.pipeline.handles.attempt import Attempt
lazy from elaswave.engines.pipeline.layers.experts import balance_experts
lazy from elaswave.engines.pipeline.layers.spec import LayerSpec
lazy from elaswave.errors import ElasWaveError, PeerLost
lazy from elaswave.launch.worker import exit_report, late_compiler

if platform.system() == "Linux":
    lazy from elaswave.job import Job, join
else:

    def __getattr__(name: str) -> None:
        """Say why the names that train are missing here."""
        if name in __all__:
            require_linux()
        raise AttributeError(name)


__version__: str = VERSION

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
    exit_report.install()
    if "ELASWAVE_UNPATCHED" not in os.environ:
        late_compiler.install()  # now, as scripts create optimizers before they join
    if "torch" in sys.modules:
        gc.freeze()  # imported modules are never garbage; collecting them at exit would take half a second
