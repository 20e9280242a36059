"""Lets a Trainer say that FSDP is on, except to the code whose work the sharded engine has taken over."""

from collections.abc import Generator
from contextlib import contextmanager
from typing import Any

from elaswave.integrations.interface.launched import role
from elaswave.integrations.sharding.fsdp_plugin import ShownPlugin, without_plugin
from elaswave.integrations.sharding.request import Sharding
from elaswave.integrations.trainer.attributes import overrides, shadowed

OFF_UNTIL_TRAINING = "{name} says that FSDP is off until train(), as its constructor might shard models by itself"
ALWAYS_OFF = "{name} says that FSDP is off, as it generates with the full weights"


class FsdpState:
    """Sets `is_fsdp_enabled` and Accelerate's plugin for a Trainer that has asked for FSDP2.

    Create it when transformers' constructor has returned. A trainer that `generates` would gather its weights twice.
    """

    def __init__(self, trainer: Any, sharding: Sharding, *, generates: bool) -> None:
        """Build the FSDP plugin for a Trainer; expose it now unless the Trainer generates or overrides `__init__`."""
        self._trainer = trainer
        self._generates = generates
        self.plugin = ShownPlugin(sharding)
        if not (generates or overrides(trainer, "__init__")):
            self._show()

    def begin_training(self) -> None:
        """Report FSDP as enabled from now on, unless the trainer generates; warn if it was reported as off so far."""
        if not self._trainer.is_fsdp_enabled:
            line = ALWAYS_OFF if self._generates else OFF_UNTIL_TRAINING
            role.tell(line.format(name=type(self._trainer).__name__))
        if not self._generates:
            self._show()

    def _show(self) -> None:
        self.plugin.show()
        self._trainer.is_fsdp_enabled = True


@contextmanager
def without_fsdp(trainer: Any) -> Generator[None]:
    """Let the Trainer read and write the files of an unsharded model in this context; see `ShardedFiles`."""
    with without_plugin(), shadowed(trainer, is_fsdp_enabled=False):
        yield


@contextmanager
def as_sharded(trainer: Any) -> Generator[None]:
    """Keep the model, its `generate` and its optimizer as `shard_models` has left them, while the Trainer prepares."""
    model = trainer.model
    generation = {"generate": model.generate} if trainer.is_fsdp_enabled and hasattr(model, "generate") else {}
    with shadowed(trainer, create_optimizer=lambda *_: trainer.optimizer), shadowed(model, **generation):
        yield
    trainer.model = trainer.callback_handler.model = model
