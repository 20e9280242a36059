"""Batches of trainers that generate what they learn from."""

from typing import Any

import torch


def batches_per_generation(args: Any) -> int:
    """For how many batches a trainer of TRL generates at once; 1 for other trainers."""
    return getattr(args, "steps_per_generation", None) or 1


def generated_tokens(trainer: Any) -> torch.Tensor | None:
    """By how many tokens TRL has divided the loss of what it has just generated, if its kind of loss does so."""
    parts = getattr(trainer, "_buffered_inputs", None)
    by_token = getattr(trainer, "loss_type", "") in ("cispo", "dapo", "vespo")
    return parts[0]["num_items_in_batch"].clamp(min=1) if parts and by_token else None
