"""The entry point of `torchrun --rdzv-backend=elaswave`.

Every process that imports torch's rendezvous package loads it, also in jobs that have nothing to do with ElasWave. So
it lies outside of the package, which is imported only when its backend is chosen.
"""

import os
import re
import sys
from collections.abc import Callable
from functools import partial
from importlib import import_module
from typing import Any


def get_handler() -> Callable[[Any], Any]:
    named = re.search(r"--rdzv[-_]backend[= ](\S+)", " ".join(sys.argv))
    if (named[1] if named else os.environ.get("PET_RDZV_BACKEND")) == "elaswave":
        _wrap_torch_backends()
    return partial(_create_handler, "elaswave.launch.agent.handler_factory")


def _wrap_torch_backends() -> None:
    """Route torch's own backends through `launch/agent/standalone.py`, which declares this patch.

    Once torchrun has read `--standalone`, it would call nothing of ours.
    """
    from torch.distributed.elastic.rendezvous.api import rendezvous_handler_registry

    creators = getattr(rendezvous_handler_registry, "_registry", {})
    for backend in creators.keys() & {"c10d", "static"}:
        creators[backend] = partial(_create_handler, "elaswave.launch.agent.standalone", creators[backend])


def _create_handler(module: str, *arguments: Any) -> Any:
    return import_module(module).create_handler(*arguments)
