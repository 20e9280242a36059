"""The layers of a DeepSpeed `PipelineModule`, the first and last of which share a weight, for either trainer."""

from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy

from elaswave.config import Model
from elaswave.integrations.deepspeed.pipeline import Pipeline

SETTINGS: dict[str, Any] = {
    "train_batch_size": 8,
    "train_micro_batch_size_per_gpu": 2,
    "gradient_clipping": 1.0,
    "optimizer": {"type": "AdamW", "params": {"lr": 1e-2, "torch_adam": True}},
}


def logits(embedding: nn.Module, x: torch.Tensor) -> torch.Tensor:
    return x @ embedding.weight.t()  # type: ignore[operator]


def mean_loss(output: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
    return cross_entropy(output.flatten(0, 1), labels.flatten())


def specs() -> list[Any]:
    from deepspeed.pipe import LayerSpec, TiedLayerSpec

    return [
        TiedLayerSpec("embedding", nn.Embedding, 256, 16),
        LayerSpec(nn.Linear, 16, 16),
        torch.tanh,
        TiedLayerSpec("embedding", nn.Embedding, 256, 16, forward_fn=logits),
    ]


def model(config: Model) -> Pipeline:
    """For `model.name`."""
    return Pipeline(specs(), mean_loss)


def engine(settings: dict[str, Any]) -> Any:
    """DeepSpeed's own, of one stage."""
    import deepspeed
    from deepspeed.pipe import PipelineModule

    net = PipelineModule(specs(), num_stages=1, loss_fn=mean_loss)
    found, *_ = deepspeed.initialize(model=net, model_parameters=net.parameters(), config=settings)
    return found
