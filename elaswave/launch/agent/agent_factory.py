"""Makes torchrun create ElasWave's agent in place of its own."""

from typing import Any

import torch.distributed.launcher.api as launcher
from torch.distributed.elastic.agent.server.api import WorkerSpec
from torch.distributed.elastic.agent.server.local_elastic_agent import LocalElasticAgent

from elaswave.base.patches import Patch
from elaswave.launch.agent.program import Program
from elaswave.launch.agent.started_script import PYTHON
lazy from elaswave.launch.agent.local_agent import ElasticAgent

TORCHRUN_AGENT = Patch(
    name="torchrun-agent",
    replaces=(
        "torch.distributed.launcher.api:LocalElasticAgent",
        "torch.distributed.elastic.multiprocessing.api:get_subprocess_handler",
    ),
    reason=(
        "torchrun's agent restarts all workers when one fails; this one replaces that worker. With a torch that "
        "lacks a name of `torch_contract.py`, it isn't used."
    ),
    tested="torch",
    switch="`ELASWAVE_FORCE_SUPERVISE=1`: torch's agent stays, and each worker gets a supervisor.",
)


def install() -> None:
    """Make torchrun use our agent; call this before `launch_agent` looks the class up."""
    TORCHRUN_AGENT.check()
    launcher.LocalElasticAgent = make_agent  # type: ignore[misc,assignment]


def make_agent(spec: WorkerSpec, *args: Any, **kwargs: Any) -> LocalElasticAgent:
    """Return ElasWave's agent if the rendezvous backend is `elaswave`, and torch's agent otherwise.

    The fork server begins as a fork of this process, and workers inherit its modules. So it starts before the agent's
    own code is imported, which no worker needs.
    """
    handler: Any = spec.rdzv_handler
    if handler.get_backend() != "elaswave":
        return LocalElasticAgent(spec, *args, **kwargs)
    if handler.flags.run_path:  # torch would call a function, and end all workers when one fails
        spec.entrypoint, *options = PYTHON
        spec.args = (*options, *spec.args)
    program = Program([str(word) for word in (spec.entrypoint, *spec.args)])
    return ElasticAgent(program, spec, *args, **kwargs)
