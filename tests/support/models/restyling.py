"""A generator and a joint embedding of a few weights, for tests of what moves one to another style."""

import torch
from torch import Tensor, nn
from torch.nn import functional

WIDTH = 8
TOKENS = {"input_ids": torch.tensor([0, 1])}  # of two texts


class Painter(nn.Module):
    """Latents of 4 numbers to images of 6."""

    def __init__(self) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(1)
        self.mapping = nn.Parameter(torch.randn((4, 4), generator=generator), requires_grad=False)
        self.weight = nn.Parameter(torch.randn((4, 6), generator=generator))
        self.bias = nn.Parameter(torch.zeros(6))

    def latents(self, count: int, generator: torch.Generator) -> Tensor:
        return torch.randn((count, 4), generator=generator) @ self.mapping

    def forward(self, latents: Tensor) -> Tensor:
        return torch.tanh(latents @ self.weight + self.bias)


class Reader:
    """Images and two words to directions."""

    def __init__(self) -> None:
        generator = torch.Generator().manual_seed(2)
        self._eye = torch.randn((6, WIDTH), generator=generator)
        self._words = torch.randn((2, WIDTH), generator=generator)

    def get_image_features(self, pixel_values: Tensor) -> Tensor:
        return functional.normalize(pixel_values @ self._eye + 0.1, dim=1)

    def get_text_features(self, input_ids: Tensor) -> Tensor:
        return functional.normalize(self._words[input_ids], dim=1)
