"""Elastic Lightning: import this module, and pass `strategy="elaswave"` to `Trainer` or `Fabric`."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from typing import Any

import torch
from lightning.fabric import Fabric
from lightning.fabric import connector as fabric_connector
from lightning.fabric.strategies import STRATEGY_REGISTRY, DDPStrategy, SingleDeviceStrategy
from lightning.pytorch.strategies import DDPStrategy as TrainerDDPStrategy
from lightning.pytorch.strategies import StrategyRegistry
from lightning.pytorch.trainer.connectors import accelerator_connector
from lightning_utilities.core.rank_zero import rank_zero_only
from torch.utils.data import DataLoader

from elaswave.base.patches import Patch
from elaswave.errors import ConfigError
from elaswave.integrations import launched
from elaswave.integrations.batchwise import BatchwiseTraining, Loader, refuse_explicit_state
from elaswave.integrations.launched import role
from elaswave.integrations.lightning_trainer import TrainerStrategy, device_of, seed_of_lightning
from elaswave.integrations.releases import check_releases
from elaswave.job import Job

LIGHTNING_CONNECTORS = Patch(
    name="lightning-connectors",
    replaces=(
        "lightning.pytorch.trainer.connectors.accelerator_connector:_AcceleratorConnector.__init__",
        "lightning.fabric.connector:_Connector.__init__",
        "lightning.fabric:Fabric.rank_zero_first",
    ),
    reason=(
        "Lightning would choose DDP, and refuse more devices than one worker sees. Fabric's scheduler gets a "
        "subclass that steps once in a step."
    ),
    tested="lightning",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)

__all__ = ["FabricStrategy", "TrainerStrategy"]

launched.hide_launcher()  # before a script makes a Trainer

NAME = "elaswave"
POSITION_KEY = "elaswave"  # position of the training in a checkpoint


class FabricStrategy(SingleDeviceStrategy):
    """A strategy that makes Fabric elastic: clipping, optimizers and schedulers wait until a step is complete.

    Args:
        accumulate: batches per step for each worker that the job starts with.
        job: the job to train in; by default a new one, which ends with the script.
    """

    def __init__(self, accumulate: int = 1, job: Job | None = None, **more: Any) -> None:
        launched.check_launcher()
        refuse_explicit_state(job)
        super().__init__(**more)
        self.job = launched.hold_job(job, seed_of_lightning())
        self.__training = BatchwiseTraining(self.job, accumulate, "fabric.backward")
        self.__was_optimizer_called = False
        self.__training.was_step_skipped = lambda: self.__was_optimizer_called
        role.follow_job(self.job, self.__update_role)
        self.__update_role()

    def __update_role(self) -> None:
        self.local_rank = 0 if role.is_main() else 1
        rank_zero_only.rank = self.local_rank

    @property
    def is_global_zero(self) -> bool:
        """Whether this worker logs and writes; if it is lost, another one does."""
        return role.claim_main_task()

    def barrier(self, *args: Any, **more: Any) -> None:
        role.pass_barrier()

    @property
    def is_whole(self) -> bool:
        """Whether the last `backward` has completed a step; otherwise clipping and optimizers do nothing."""
        return self.__training.is_step_complete

    @property
    def root_device(self) -> torch.device:
        return device_of(self.accelerator)

    def setup_module(self, module: Any) -> Any:
        self.__training.keep(module)
        return module

    setup_optimizer = setup_module

    def setup_module_and_optimizers(self, module: Any, optimizers: Any, scheduler: Any = None) -> Any:
        module, optimizers, _ = super().setup_module_and_optimizers(module, optimizers)
        if scheduler is not None:
            self.__training.keep(scheduler)
            kind = type(scheduler)
            training = self.__training

            def step(instance: Any, *args: Any, **more: Any) -> None:
                """Step once per step, however many batches this worker computes."""
                if training.is_step_complete:
                    kind.step(instance, *args, **more)

            scheduler.__class__ = type(kind.__name__, (kind,), {"__module__": kind.__module__, "step": step})
        return module, optimizers, scheduler

    def process_dataloader(self, dataloader: DataLoader) -> Any:
        return Loader(self.__training, dataloader, self.__on_batch)

    def __on_batch(self, batch: Any) -> Any:
        self.__update_role()
        return batch

    def backward(self, tensor: torch.Tensor, module: Any, *args: Any, **more: Any) -> None:
        super().backward(tensor, module, *args, **more)
        self.__training.after_backward(tensor)
        self.__was_optimizer_called = False
        self.__update_role()

    def all_gather(self, tensor: torch.Tensor, *args: Any, **more: Any) -> torch.Tensor:
        self.__training.note_gather()
        return super().all_gather(tensor, *args, **more)

    def all_reduce(self, tensor: Any, *args: Any, **more: Any) -> Any:
        self.__training.note_gather()
        return super().all_reduce(tensor, *args, **more)

    def clip_gradients_norm(self, *args: Any, **more: Any) -> Any:
        return super().clip_gradients_norm(*args, **more) if self.__training.is_step_complete else None

    def clip_gradients_value(self, *args: Any, **more: Any) -> Any:
        return super().clip_gradients_value(*args, **more) if self.__training.is_step_complete else None

    def optimizer_step(self, optimizer: Any, **more: Any) -> Any:
        self.__was_optimizer_called = self.__training.is_step_complete
        return super().optimizer_step(optimizer, **more) if self.__training.is_step_complete else None

    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **more: Any) -> None:
        super().save_checkpoint(path, {**state, POSITION_KEY: self.__training.state()}, *args, **more)

    def load_checkpoint(self, *args: Any, **more: Any) -> dict[str, Any]:
        checkpoint = super().load_checkpoint(*args, **more)
        if (position := checkpoint.pop(POSITION_KEY, None)) is not None and not self.job.member.is_in_job:
            self.__training.resume(position)
        return checkpoint


StrategyRegistry.register(NAME, TrainerStrategy, "goes on when workers are lost", override=True)
STRATEGY_REGISTRY.register(NAME, FabricStrategy, "goes on when workers are lost", override=True)


def elastic_strategy(strategy: Any) -> Any:
    """The strategy for a script that doesn't import elaswave: the elastic one in place of those that it can replace."""
    if strategy == NAME or isinstance(strategy, TrainerStrategy | FabricStrategy):
        return strategy
    is_plain = isinstance(strategy, str) and (strategy == "auto" or strategy.startswith("ddp"))
    if is_plain or isinstance(strategy, DDPStrategy | TrainerDDPStrategy):
        return NAME
    why = "is not elastic; leave it out, as every worker holds the whole model, or see docs/model.md for larger ones"
    raise ConfigError("strategy", strategy if isinstance(strategy, str) else type(strategy).__name__, why)


def refuse_fsdp(strategy: Any) -> None:
    """Refuse Lightning's own strategies for sharded models, which would wait for processes of their own."""
    names = [strategy] if isinstance(strategy, str) else [base.__name__ for base in type(strategy).__mro__]
    if any(word in name.lower() for name in names for word in ("fsdp", "modelparallel", "model_parallel")):
        raise ConfigError("strategy", names[0], launched.FSDP_REFUSAL)


def devices_of_worker(devices: Any, nodes: int) -> Any:
    """What a worker passes to Lightning, which sees one device, when a script says how many the whole job has."""
    text = str(devices)
    if isinstance(devices, list | tuple):
        count = len(devices)
    elif text.lstrip("-").isdecimal():
        count = int(text)
    else:
        count = 1  # "auto"
    if count == -1 or count * nodes in (1, launched.initial_workers()):
        return devices if count == 1 else "auto"
    why = f"the job has {launched.initial_workers()} workers with a device each; start as many, or write devices='auto'"
    raise ConfigError("devices", devices, f"{why}, and leave num_nodes out" if nodes > 1 else why)


def _adapt_connector(connector: Any, kind: type) -> None:
    """Adapt the arguments of a Trainer or Fabric: Lightning refuses more devices than one worker sees."""
    plain_init: Callable[..., None] = connector.__init__

    @wraps(plain_init)
    def init(self: Any, *, strategy: Any = "auto", devices: Any = "auto", num_nodes: int = 1, **more: Any) -> None:
        if launched.has_launcher() or launched.unedited_script:
            refuse_fsdp(strategy)
            strategy = elastic_strategy(strategy) if launched.unedited_script else strategy
            if strategy == NAME or isinstance(strategy, kind):
                devices = devices_of_worker(devices, num_nodes)
                num_nodes = 1
        plain_init(self, strategy=strategy, devices=devices, num_nodes=num_nodes, **more)

    connector.__init__ = init


@contextmanager
def rank_zero_first(fabric: Fabric, local: bool = False) -> Iterator[None]:
    """See `Fabric.rank_zero_first`, which would let all workers begin at once, as each looks like the only one."""
    is_elastic = isinstance(fabric.strategy, FabricStrategy)
    with launched.prepare_once(everywhere=not local) if is_elastic else _rank_zero_first(fabric, local):
        yield


LIGHTNING_CONNECTORS.check()
_rank_zero_first = Fabric.rank_zero_first
Fabric.rank_zero_first = rank_zero_first  # type: ignore[method-assign]
check_releases("lightning", [TrainerStrategy, FabricStrategy], own_methods=("open_step", "evaluate"))
_adapt_connector(accelerator_connector._AcceleratorConnector, TrainerStrategy)
_adapt_connector(fabric_connector._Connector, FabricStrategy)
