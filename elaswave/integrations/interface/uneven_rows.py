"""Fits a rank's part of a collective to a tensor with another number of rows.

An epoch's last batch may be smaller than under torchrun, as no batch is filled up with repeated samples.
"""

import torch


def with_rows_of(own: torch.Tensor, part: torch.Tensor) -> torch.Tensor:
    """Return another rank's `part` with as many rows as `own`, by repeating or cutting rows."""
    if not _differ_in_rows(own, part):
        return part
    return part[torch.arange(len(own), device=part.device) % len(part)]


def gradient_for(own: torch.Tensor, gradient: torch.Tensor) -> torch.Tensor:
    """Return the gradient of `own`, given that of the tensor which `with_rows_of` has made of it on another rank."""
    if not (_differ_in_rows(own, gradient) and len(own)):
        return gradient
    rows = torch.arange(len(gradient), device=gradient.device) % len(own)
    return gradient.new_zeros(own.shape).index_add(0, rows, gradient)


def _differ_in_rows(own: torch.Tensor, part: torch.Tensor) -> bool:
    has_rows = bool(own.dim() and part.dim() and len(part))
    return has_rows and part.numel() != own.numel() and part.shape[1:] == own.shape[1:]
