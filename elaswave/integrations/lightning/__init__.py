"""Import this module on every worker, and pass `strategy="elaswave"` to Lightning's `Trainer` or `Fabric`.

After a failure, the survivors wait for a replacement, and finish the step with it. Only if none comes do they
[go on with fewer workers](replacements.md#without-a-replacement).

Example:
    import lightning

    import elaswave.integrations.lightning

    fabric = lightning.Fabric(strategy="elaswave")
    model, optimizer = fabric.setup(model, optimizer)
    for x, y in fabric.setup_dataloaders(loader):
        fabric.backward(loss_fn(model(x), y))
        optimizer.step()
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import wraps
from typing import Any

from elaswave.base.patches import Patch
from elaswave.errors import ConfigError, NotElastic
from elaswave.integrations.interface import launched
from elaswave.integrations.interface.releases import check_releases
from elaswave.integrations.internals import LIGHTNING_INTERNALS
from elaswave.integrations.lightning.fabric import FabricStrategy
from elaswave.integrations.lightning.package import (
    Fabric,
    LightningOptimizer,
    _FabricOptimizer,
    accelerator_connector,
    fabric_connector,
    of_fabric,
    of_trainer,
)
from elaswave.integrations.lightning.trainer import TrainerStrategy
from elaswave.launch.launch_settings import adopt_timeout
lazy from elaswave.integrations.lightning.sharded import ShardedFabricStrategy, ShardedTrainerStrategy
lazy from elaswave.integrations.lightning.sharding_options import read_strategy

LIGHTNING_CONNECTORS = Patch(
    name="lightning-connectors",
    replaces=(
        "lightning.pytorch.trainer.connectors.accelerator_connector:_AcceleratorConnector.__init__",
        "lightning.fabric.connector:_Connector.__init__",
        "lightning.fabric:Fabric.rank_zero_first",
        "lightning.fabric:Fabric._validate_launched",
        "lightning.fabric.wrappers:_FabricOptimizer.step",
        "lightning.pytorch.core.optimizer:LightningOptimizer.step",
    ),
    reads=(
        "lightning.fabric.strategies:DDPStrategy.{_timeout, _ddp_kwargs}",
        "lightning.pytorch.strategies:DDPStrategy.{_timeout, _ddp_kwargs}",
    ),
    reason=(
        "Lightning would choose DDP or FSDP, and refuse more devices than one worker sees. An elastic Fabric "
        "needs no `launch`. The wrappers of optimizers are marked, so that torch never calls its step hooks for them."
    ),
    tested="lightning",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)

__all__ = ["FabricStrategy", "TrainerStrategy"]

launched.hide_launcher()  # before a script makes a Trainer
launched.default_group.hide_until_named(lambda: launched.unedited_script)

NAME = "elaswave"
SHARDING_STRATEGIES = (
    *(of_trainer.FSDPStrategy, of_trainer.ModelParallelStrategy),
    *(of_fabric.FSDPStrategy, of_fabric.ModelParallelStrategy),
)
OWN_METHODS = ("end_epoch", "evaluate", "free_device", "write_state", "read_state", "all_reduce")

of_trainer.StrategyRegistry.register(NAME, TrainerStrategy, "continues when workers fail", override=True)
of_fabric.STRATEGY_REGISTRY.register(NAME, FabricStrategy, "continues when workers fail", override=True)


def elastic_strategy(strategy: Any) -> Any:
    """Return the elastic strategy that replaces the one of a script that doesn't import elaswave.

    Raises NotElastic for a strategy that can't be replaced.
    """
    if strategy == NAME or isinstance(strategy, TrainerStrategy | FabricStrategy):
        return strategy
    is_plain = isinstance(strategy, str) and (strategy == "auto" or strategy.startswith("ddp"))
    if is_plain or isinstance(strategy, of_fabric.DDPStrategy | of_trainer.DDPStrategy):
        return NAME
    name = strategy if isinstance(strategy, str) else type(strategy).__name__
    remedy = "leave it out, or use FSDPStrategy for a model that doesn't fit one worker"
    raise NotElastic("strategy", name, "is not elastic", remedy)


def sharded_strategy(strategy: Any, kind: type, precision: Any) -> Any:
    """Return the elastic strategy of this `kind` that replaces one of Lightning's for sharded models.

    Lightning's own would start processes of its own.
    """
    sharded = ShardedTrainerStrategy if kind is TrainerStrategy else ShardedFabricStrategy
    check_releases(LIGHTNING_INTERNALS, [sharded], own_methods=OWN_METHODS)
    return sharded(read_strategy(strategy, precision))


def asks_for_sharding(strategy: Any) -> bool:
    return strategy.startswith("fsdp") if isinstance(strategy, str) else isinstance(strategy, SHARDING_STRATEGIES)


def devices_of_worker(devices: Any, nodes: int) -> Any:
    """Return the `devices` that a worker passes to Lightning, given those that the script names for the job.

    Lightning sees one device in each worker. Raises ConfigError if the number doesn't fit the job.
    """
    count = _count_of(devices)
    if count == -1 or count * nodes in (1, launched.initial_workers()):  # -1 means all devices
        return devices if count == 1 else "auto"
    why = f"the job has {launched.initial_workers()} workers with a device each; start as many, or write devices='auto'"
    raise ConfigError("devices", devices, f"{why}, and leave num_nodes out" if nodes > 1 else why)


def _count_of(devices: Any) -> int:
    """Return the number of devices in a `devices` argument; 1 for "auto"."""
    if isinstance(devices, list | tuple):
        return len(devices)
    text = str(devices).strip()
    if "," in text:  # the indices of GPUs, as a command line gives them
        return len([index for index in text.split(",") if index.strip()])
    return int(text) if text.lstrip("-").isdecimal() else 1


def _adapt_connector(connector: Any, kind: type) -> None:
    """Patch the connector of a Trainer or Fabric, so that it gets an elastic strategy and the devices of one worker.

    Lightning refuses more devices than one worker sees. `kind` is the elastic strategy's class for this connector.
    """
    plain_init: Callable[..., None] = connector.__init__

    @wraps(plain_init)
    def init(self: Any, *, strategy: Any = "auto", devices: Any = "auto", num_nodes: int = 1, **more: Any) -> None:
        """Substitute the elastic strategy and one worker's devices where they apply, then run the real constructor."""
        has_one_device = strategy == "auto" and num_nodes == 1 and _count_of(devices) == 1 and devices != "auto"
        if launched.has_launcher() or launched.unedited_script:
            adopt_timeout(getattr(strategy, "_timeout", None))
            launched.review_broadcast(getattr(strategy, "_ddp_kwargs", {}).get("broadcast_buffers"))
            if asks_for_sharding(strategy):
                strategy = sharded_strategy(strategy, kind, more.get("precision"))
            strategy = elastic_strategy(strategy) if launched.unedited_script else strategy
            if strategy == NAME or isinstance(strategy, kind):
                devices = devices_of_worker(devices, num_nodes)
                num_nodes = 1
        plain_init(self, strategy=strategy, devices=devices, num_nodes=num_nodes, **more)
        if isinstance(self.strategy, TrainerStrategy):
            self.strategy.has_one_device = has_one_device

    connector.__init__ = init


@contextmanager
def rank_zero_first(fabric: Fabric, local: bool = False) -> Generator[None]:
    """Let one worker run the block before the others.

    This replaces `Fabric.rank_zero_first`, at whose barrier a new worker would wait alone.
    """
    is_elastic = isinstance(fabric.strategy, FabricStrategy)
    with launched.main_process_first(fabric, local) if is_elastic else _rank_zero_first(fabric, local):
        yield


def validate_launched(fabric: Fabric) -> None:
    """Let an elastic Fabric work without `launch`, as it starts no processes."""
    if not isinstance(fabric.strategy, FabricStrategy):
        _validate_launched(fabric)


LIGHTNING_CONNECTORS.check()
_validate_launched = Fabric._validate_launched
Fabric._validate_launched = validate_launched  # type: ignore[method-assign]
_rank_zero_first = Fabric.rank_zero_first
Fabric.rank_zero_first = rank_zero_first  # type: ignore[method-assign]
# Once a wrapper is copied, torch would hook its step, too, and the job would take it for a further optimizer.
vars(_FabricOptimizer.step)["hooked"] = vars(LightningOptimizer.step)["hooked"] = True
check_releases(LIGHTNING_INTERNALS, [TrainerStrategy, FabricStrategy], own_methods=OWN_METHODS)
_adapt_connector(accelerator_connector._AcceleratorConnector, TrainerStrategy)
_adapt_connector(fabric_connector._Connector, FabricStrategy)
