"""The entry point of `torchrun --rdzv-backend=elaswave`.

Every process that imports torch's rendezvous package loads it, also in jobs that have nothing to do with ElasWave. So
it lies outside of the package, which is imported only when its backend is chosen.
"""

from collections.abc import Callable
from importlib import import_module
from typing import Any


def get_handler() -> Callable[[Any], Any]:
    return lambda parameters: import_module("elaswave.launch.rendezvous").create_handler(parameters)
