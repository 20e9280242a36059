"""A model whose first layer is much faster than its second, on links that hold few activations."""

import os
from functools import partial

from torch import nn

from elaswave.communicator import inbox, link
from elaswave.engines.pipeline.layers.spec import LayerSpec
from elaswave.engines.pipeline.losses.next_token import next_token_loss

WIDTH = 512
ACTIVATION_BYTES = 2 * 16 * WIDTH * 4
PAUSED = "a link is paused"
count_early = link.Link.count_early


def count_and_tell(self, num_bytes):
    count_early(self, num_bytes)
    if self._is_paused:
        os.write(2, f"{PAUSED}\n".encode())


class Flooding:
    loss_sum = staticmethod(next_token_loss)

    def layers(self):
        link.EARLY_BYTES_MAX = 8 * ACTIVATION_BYTES
        inbox.UNASKED_BYTES_MAX = ACTIVATION_BYTES
        link.Link.count_early = count_and_tell
        return [
            LayerSpec(partial(nn.Embedding, 256, WIDTH), cost=1),
            LayerSpec(partial(nn.Linear, WIDTH, 8192), cost=1),
        ]
