"""Handles a launcher that has put another rendezvous backend in the place of ElasWave's, which the user asked for."""

import os
import sys
from collections.abc import Callable

from torch.distributed.elastic.rendezvous.api import RendezvousHandler, RendezvousParameters

from elaswave.base.log import agent_log
from elaswave.base.patches import Patch
from elaswave.launch.agent import handler_factory, torchrun_flags
from elaswave.launch.agent.torchrun_flags import BACKEND

TORCHRUN_STANDALONE = Patch(
    name="torchrun-standalone",
    reads=("torch.distributed.elastic.rendezvous.api:rendezvous_handler_registry._registry",),
    reason=(
        "`--standalone` puts c10d in the place of the backend that was asked for, and a framework's launcher may "
        "ignore `PET_RDZV_BACKEND`. So torch's backends c10d and static are wrapped: the first job runs with ElasWave, "
        "and the second says that it doesn't."
    ),
    tested="torch",
    switch="Only with `--rdzv-backend=elaswave`.",
)


def create_handler(
    create_torch_handler: Callable[[RendezvousParameters], RendezvousHandler], params: RendezvousParameters
) -> RendezvousHandler:
    """Return ElasWave's handler if only `--standalone` has overridden the user's backend, and torch's otherwise.

    If a launcher has overridden the backend in another way, warn that the job runs without ElasWave.
    """
    TORCHRUN_STANDALONE.check()
    flags = torchrun_flags.of_running_torchrun()
    backend, run_id = torchrun_flags.as_typed(sys.argv, flags, os.environ)
    if backend != BACKEND or not flags.training_script:
        return create_torch_handler(params)
    if not flags.standalone:
        agent_log.warning(
            "this job runs without elaswave, as its launcher has chosen the backend %s; "
            "put --rdzv_backend=elaswave on that launcher's command line",
            params.backend,
        )
        return create_torch_handler(params)
    params.backend = BACKEND
    params.run_id = run_id  # and not torch's random one, as a job resumes by its name
    return handler_factory.create_handler(params)
