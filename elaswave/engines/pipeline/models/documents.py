"""Finds a batch's documents once, on the host, and describes them in a text that travels with the activations.

A message's header carries that text, so no layer and no stage asks the device whether a batch is packed or padded. It
is one of the words below, or else has the documents' starts as a compressed bitmap.
"""

import zlib
from base64 import b64decode, b64encode
from typing import Any

import numpy as np
from torch.nn.functional import pad

from elaswave.engines.pipeline.models.activations import Activations

PLAIN = "-plain"  # neither packed nor padded
PADDED = "-padded"  # only on the right, where causal attention needs no mask
MASKED = "-masked"  # in a way that needs transformers' own mask of all pairs
TEXT_MAX = 3000  # characters that a header has room for: about 2,000 documents


def find_documents(batch: Activations, *, counts_padding: bool = False) -> str | None:
    """Describe a batch's documents; None if only transformers can tell, as for a script's own mask of all pairs.

    As in transformers, positions tell of packed documents only if there is no mask. Padding on the right continues the
    document before it. That changes only the padding's own outputs, and is left out if the loss `counts_padding`.
    """
    mask, positions, shape = batch.attention_mask, batch.position_ids, batch.hidden.shape[:2]
    if any(part is not None and part.shape not in (shape, (1, shape[1])) for part in (mask, positions)):
        return None
    if mask is not None:
        is_token = mask.bool()
        starts = is_token & ~pad(is_token, (1, -1))
        if starts.sum(1).max() > 1 or (counts_padding and not is_token[:, -1].all()):
            return MASKED
        if is_token[:, 0].all():
            return PLAIN if is_token.all() else PADDED
    elif positions is not None:
        starts = pad(positions.diff() != 1, (1, 0))
        if batch.token_mask is not None and not counts_padding:  # or each token of padding might be a document
            starts = starts & (batch.token_mask.flip(1).cumsum(1).flip(1) > 0)
    else:
        return PLAIN
    return b64encode(zlib.compress(np.packbits(starts.expand(shape).cpu().numpy()).tobytes())).decode()


def starts_in(text: str, shape: Any) -> np.ndarray | None:
    """Return flags for the tokens, (batch, sequence), true where a further document begins; None for a word."""
    if text in (PLAIN, PADDED, MASKED):
        return None
    bits = np.frombuffer(zlib.decompress(b64decode(text)), np.uint8)
    return np.unpackbits(bits, count=shape[0] * shape[1]).view(bool).reshape(shape)
