"""The program that the workers of a node run, and the fork server that imports for it."""

import json
import os
from collections.abc import Mapping, Sequence

import torch

from elaswave.base.gpus import NODE_GPUS, GpuListing
from elaswave.base.linux import require_memfd
from elaswave.launch.agent.fork_server import AdoptedProcess, ForkServer
from elaswave.launch.agent.started_script import PYTHON, StartedScript

USES_FORK_SERVER = "ELASWAVE_FORK_SERVER"  # 0 starts an interpreter for every worker


class Program:
    """What the workers of this node run: torchrun's command, with the script as it was when the agent began.

    The fork server begins its imports at once. It may be a fork of the agent, so create this before any thread.
    """

    def __init__(self, command: Sequence[str]) -> None:
        """Read the script of torchrun's `command`, and start the fork server and the listing of the node's GPUs."""
        require_memfd()
        self.command_length = len(command)
        self.script = StartedScript(words_of(command))
        has_fork_server = self.script.is_known and os.environ.get(USES_FORK_SERVER) != "0"
        self._fork_server = ForkServer(self.script) if has_fork_server else None
        self._gpu_listing = GpuListing() if torch.version.cuda else None

    def variables(self) -> dict[str, str]:
        """Return the environment variables that tell every worker about the script and the node's GPUs."""
        gpus = [] if self._gpu_listing is None else self._gpu_listing.result()
        return self.script.variables() | ({NODE_GPUS: json.dumps(gpus)} if gpus else {})

    def fork(self, words: Sequence[str], env: Mapping[str, str], stdout: int, stderr: int) -> AdoptedProcess | None:
        """Start `python -u WORDS...` within milliseconds; None if it needs an interpreter of its own."""
        return None if self._fork_server is None else self._fork_server.fork(words, env, stdout, stderr)

    def close(self) -> None:
        if self._fork_server is not None:
            self._fork_server.stop()
            self._fork_server = None
        if self._gpu_listing is not None:
            self._gpu_listing.close()
        self.script.close()


def words_of(command: Sequence[str]) -> Sequence[str]:
    """Return the words of a command that follow `python -u`; none if it starts another program."""
    return command[len(PYTHON) :] if tuple(command[: len(PYTHON)]) == PYTHON else ()
