"""What the adapter uses of Lightning, from the package that the script uses; see `integrations.lightning_names`."""

from typing import TYPE_CHECKING

from elaswave.base.releases import distribution_of
from elaswave.integrations.lightning_names import UNIFIED, choose

choose(distribution_of(UNIFIED))

if TYPE_CHECKING or distribution_of(UNIFIED) == UNIFIED:
    from lightning.fabric import Fabric
    from lightning.fabric import connector as fabric_connector
    from lightning.fabric import strategies as of_fabric
    from lightning.fabric.accelerators import CPUAccelerator
    from lightning.fabric.strategies.fsdp import _move_torchmetrics_to_device
    from lightning.fabric.utilities.data import _set_sampler_epoch, has_len
    from lightning.fabric.utilities.data import _update_dataloader as _update_fabric_loader
    from lightning.fabric.utilities.exceptions import MisconfigurationException
    from lightning.fabric.utilities.init import _materialize_distributed_module
    from lightning.fabric.wrappers import _FabricOptimizer
    from lightning.pytorch import LightningModule, Trainer, callbacks
    from lightning.pytorch import strategies as of_trainer
    from lightning.pytorch.callbacks import ProgressBar
    from lightning.pytorch.core.optimizer import LightningOptimizer
    from lightning.pytorch.loggers import CSVLogger, MLFlowLogger, TensorBoardLogger
    from lightning.pytorch.loops.optimization.automatic import Closure, ClosureResult
    from lightning.pytorch.trainer.connectors import accelerator_connector, data_connector
    from lightning.pytorch.trainer.connectors.data_connector import (
        _get_distributed_sampler,
        _parse_num_batches,
        _request_dataloader,
    )
    from lightning.pytorch.trainer.states import RunningStage, TrainerFn, TrainerStatus
    from lightning.pytorch.utilities.data import _is_dataloader_shuffled, _update_dataloader
    from lightning.pytorch.utilities.model_helpers import is_overridden
    from lightning.pytorch.utilities.signature_utils import is_param_in_hook_signature
else:
    from lightning_fabric import Fabric
    from lightning_fabric import connector as fabric_connector
    from lightning_fabric import strategies as of_fabric
    from lightning_fabric.accelerators import CPUAccelerator
    from lightning_fabric.strategies.fsdp import _move_torchmetrics_to_device
    from lightning_fabric.utilities.data import _set_sampler_epoch, has_len
    from lightning_fabric.utilities.data import _update_dataloader as _update_fabric_loader
    from lightning_fabric.utilities.exceptions import MisconfigurationException
    from lightning_fabric.utilities.init import _materialize_distributed_module
    from lightning_fabric.wrappers import _FabricOptimizer
    from pytorch_lightning import LightningModule, Trainer, callbacks
    from pytorch_lightning import strategies as of_trainer
    from pytorch_lightning.callbacks import ProgressBar
    from pytorch_lightning.core.optimizer import LightningOptimizer
    from pytorch_lightning.loggers import CSVLogger, MLFlowLogger, TensorBoardLogger
    from pytorch_lightning.loops.optimization.automatic import Closure, ClosureResult
    from pytorch_lightning.trainer.connectors import accelerator_connector, data_connector
    from pytorch_lightning.trainer.connectors.data_connector import (
        _get_distributed_sampler,
        _parse_num_batches,
        _request_dataloader,
    )
    from pytorch_lightning.trainer.states import RunningStage, TrainerFn, TrainerStatus
    from pytorch_lightning.utilities.data import _is_dataloader_shuffled, _update_dataloader
    from pytorch_lightning.utilities.model_helpers import is_overridden
    from pytorch_lightning.utilities.signature_utils import is_param_in_hook_signature

__all__ = [
    "CPUAccelerator",
    "CSVLogger",
    "Closure",
    "ClosureResult",
    "Fabric",
    "LightningModule",
    "LightningOptimizer",
    "MLFlowLogger",
    "MisconfigurationException",
    "ProgressBar",
    "RunningStage",
    "TensorBoardLogger",
    "Trainer",
    "TrainerFn",
    "TrainerStatus",
    "_FabricOptimizer",
    "_get_distributed_sampler",
    "_is_dataloader_shuffled",
    "_materialize_distributed_module",
    "_move_torchmetrics_to_device",
    "_parse_num_batches",
    "_request_dataloader",
    "_set_sampler_epoch",
    "_update_dataloader",
    "_update_fabric_loader",
    "accelerator_connector",
    "callbacks",
    "data_connector",
    "fabric_connector",
    "has_len",
    "is_overridden",
    "is_param_in_hook_signature",
    "of_fabric",
    "of_trainer",
]
