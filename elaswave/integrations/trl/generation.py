"""Lets the trainers of TRL generate through a pool of servers; importing this replaces TRL's `VLLMGeneration`.

TRL lets only the main process talk to its server. Its code runs here on shallow copies of its objects, to which every
worker is the main one.
"""

import copy
import sys
from functools import partial
from typing import Any

from trl.generation import vllm_generation

from elaswave.base.patches import Patch
from elaswave.integrations.interface.launched import world
from elaswave.integrations.trainer.attributes import Proxy
from elaswave.integrations.trl.pool import ServerPool
from elaswave.integrations.trl.server import Weights
from elaswave.launch.worker.import_hooks import replace_everywhere

TRL_GENERATION = Patch(
    name="trl-generation",
    replaces=("trl.generation.vllm_generation:VLLMGeneration",),
    reason=(
        "TRL talks to one generation server, from the main worker alone, by collectives. Online DPO's `VLLMClient` "
        "is replaced, too."
    ),
    tested="trl",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)


def _as_main(owner: Any, client: Any) -> Any:
    """Return a shallow copy of a trainer or a `VLLMGeneration` that acts as main process, and uses this client."""
    duplicate = copy.copy(owner)
    duplicate.accelerator = Proxy(owner.accelerator, is_main_process=True)
    duplicate.vllm_client = client
    return duplicate


def _end_token(processing_class: Any) -> int:
    return getattr(processing_class, "tokenizer", processing_class).eos_token_id or 0


class Generation(vllm_generation.VLLMGeneration):
    """TRL's `VLLMGeneration` with a pool of servers. Only the server mode differs."""

    vllm_client: Any

    def _init_vllm(self) -> None:
        """Create a `ServerPool` in place of TRL's client, and wait for a first server.

        A colocated vLLM starts as in a single process instead.
        """
        if self.mode != "server":
            with world.alone():  # vLLM would join the other workers in a process group
                super()._init_vllm()
            return
        url = self.server_base_url or f"http://{self.server_host}:{self.server_port}"
        weights = Weights(self.model, self.accelerator.device, self._send_weights)
        end_token = _end_token(self.processing_class)
        self.vllm_client = ServerPool(url, self.group_port, self.server_timeout, weights, end_token)
        if self.accelerator.is_main_process:
            self.vllm_client.get_server_info()  # waits for a first server
        self.accelerator.wait_for_everyone()

    def _send_weights(self, client: Any) -> None:
        """Send the model's weights to the server of `client` by TRL's own code, which only a main process would run."""
        duplicate = _as_main(self, client)
        super(Generation, duplicate).sync_weights()
        self._weight_metadata = duplicate._weight_metadata

    def sync_weights(self) -> None:
        if self.mode == "server":
            self.vllm_client.update_weights()
        else:
            super().sync_weights()

    def generate(self, *args: Any, **more: Any) -> Any:
        if self.mode != "server":
            return super().generate(*args, **more)
        duplicate = _as_main(self, self.vllm_client)
        if self.return_sampling_mask:  # the trainer has asked about that on the main worker only
            duplicate.return_sampling_mask = self.vllm_client.get_server_info()["model_config"]["return_sampling_mask"]
        return super(Generation, duplicate).generate(*args, **more)


class FirstContact:
    """A stand-in for the client that online DPO creates on the main worker; it only waits for a first server."""

    def __init__(self, base_url: str, group_port: int, connection_timeout: float) -> None:
        ServerPool(base_url, group_port, connection_timeout).get_server_info()

    def init_communicator(self, device: Any) -> None:
        """Do nothing, as a worker connects when it has weights to send."""


def before_construction(trainer: Any) -> None:
    """Replace online DPO's `VLLMClient` by `FirstContact`, before the trainer looks for its server."""
    for base in type(trainer).__mro__:
        if base.__module__.startswith("trl.") and "_generate_vllm_server" in vars(base):
            vars(sys.modules[base.__module__])["VLLMClient"] = FirstContact


def pool_of(trainer: Any) -> ServerPool | None:
    """Return a trainer's pool of servers, or None.

    Online DPO, which has no `VLLMGeneration`, gets its pool at the first call.
    """
    owner = getattr(trainer, "vllm_generation", trainer)
    if hasattr(trainer, "_generate_vllm_server") and not isinstance(trainer.vllm_client, ServerPool):
        args = trainer.args
        url = args.vllm_server_base_url or f"http://{args.vllm_server_host}:{args.vllm_server_port}"
        weights = Weights(trainer.model, trainer.accelerator.device, partial(_send_weights_of, trainer))
        end_token = _end_token(trainer.processing_class)
        trainer.vllm_client = ServerPool(url, args.vllm_group_port, args.vllm_server_timeout, weights, end_token)
        trainer._generate_vllm_server = partial(_generate_for, trainer)
    client = getattr(owner, "vllm_client", None)
    return client if isinstance(client, ServerPool) else None


def _send_weights_of(trainer: Any, client: Any) -> None:
    _as_main(trainer, client)._move_model_to_vllm()


def _generate_for(trainer: Any, *args: Any, **more: Any) -> Any:
    """Run online DPO's `_generate_vllm_server` on this worker as if it were the main one, without sending weights."""
    duplicate = _as_main(trainer, trainer.vllm_client)
    duplicate._last_loaded_step = trainer.state.global_step  # so TRL sends no weights; the pool does that
    return type(trainer)._generate_vllm_server(duplicate, *args, **more)


TRL_GENERATION.check()
replace_everywhere({id(vllm_generation.VLLMGeneration): Generation})
