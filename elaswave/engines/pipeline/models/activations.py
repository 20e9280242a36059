"""What the layers of a cut model of transformers pass on."""

from typing import NamedTuple

import torch


class Activations(NamedTuple):
    """What a layer passes to the next."""

    hidden: torch.Tensor  # (batch, sequence, width)
    attention_mask: torch.Tensor | None = None
    position_ids: torch.Tensor | None = None
    router_logits: torch.Tensor | None = None  # (routers so far, tokens, experts)
    documents: str | None = None  # see `documents`; None if the host hasn't described them
    token_mask: torch.Tensor | None = None  # false for padding; only for routers, as a mask for attention ends packing

    def without_padding(self) -> torch.Tensor | None:
        """Return the mask of the tokens that routers count, (batch, sequence); None if all count."""
        mask = self.attention_mask if self.token_mask is None else self.token_mask
        return mask if mask is not None and mask.dim() == 2 else None

    def keywords(self, *, are_tokens: bool = False) -> dict[str, torch.Tensor]:
        """Return these activations as keyword arguments of the model's forward; `hidden` may be tokens."""
        optional = {"attention_mask": self.attention_mask, "position_ids": self.position_ids}
        first = {"input_ids" if are_tokens else "inputs_embeds": self.hidden}
        return first | {name: value for name, value in optional.items() if value is not None}
