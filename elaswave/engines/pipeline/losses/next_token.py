"""The cross entropy of a language model, and the form of its output."""

import torch
from torch.nn import functional

IGNORED_LABEL = -100
HeadOutput = torch.Tensor | tuple[torch.Tensor, torch.Tensor]  # logits, with the routers' loss if there is any


def next_token_loss(output: HeadOutput, targets: torch.Tensor) -> torch.Tensor:
    """Return the cross entropy of a micro-batch, summed over its targets that count."""
    return functional.cross_entropy(logits_in(output).flatten(0, 1).float(), targets.flatten(), reduction="sum")


def logits_in(output: HeadOutput) -> torch.Tensor:
    return output[0] if isinstance(output, tuple) else output
