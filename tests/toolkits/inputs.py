"""Writes a tiny model and synthetic data into the working directory. It runs in a toolkit's environment."""

import json
import string
import sys
from pathlib import Path

import numpy as np

RANDOM = np.random.default_rng(0)


def passages() -> None:
    """An encoder that reads letters, and queries with passages that fit or don't."""
    from transformers import BertConfig, BertModel, BertTokenizer

    tokens = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *string.ascii_lowercase]
    BertTokenizer(vocab={token: i for i, token in enumerate(tokens)}).save_pretrained("model")
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2}
    BertModel(BertConfig(vocab_size=len(tokens), num_hidden_layers=1, **sizes)).save_pretrained("model")
    texts = (map(" ".join, row) for row in RANDOM.choice([*string.ascii_lowercase], (64, 5, 6)))
    rows = ({"query": query, "pos": [fitting], "neg": others} for query, fitting, *others in texts)
    Path("data.jsonl").write_text("\n".join(map(json.dumps, rows)))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
