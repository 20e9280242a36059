"""A model whose first layer is much faster than its second, on links that hold few activations."""

from functools import partial

from torch import nn

from elaswave.communicator import inbox
from elaswave.engines.pipeline.models.cutting import next_token_loss
from elaswave.engines.pipeline.models.transformer import LayerSpec

WIDTH = 512
ACTIVATION_BYTES = 2 * 16 * WIDTH * 4


class Flooding:
    loss_sum = staticmethod(next_token_loss)

    def layers(self):
        inbox.EARLY_BYTES_MAX = 8 * ACTIVATION_BYTES
        return [
            LayerSpec(partial(nn.Embedding, 256, WIDTH), cost=1),
            LayerSpec(partial(nn.Linear, WIDTH, 8192), cost=1),
        ]
