"""Text and a tokenizer for `titan_recipes`."""

import json
import random
from pathlib import Path

from tokenizers import Tokenizer, models, pre_tokenizers


def write_data(folder: Path) -> None:
    """Documents of which some are longer than several batches."""
    words = ["<s>", "</s>", *(f"w{number}" for number in range(62))]
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    (folder / "tokenizer").mkdir(parents=True)
    tokenizer.save(str(folder / "tokenizer/tokenizer.json"))
    (folder / "tokenizer/tokenizer_config.json").write_text(json.dumps({"bos_token": "<s>", "eos_token": "</s>"}))
    chance = random.Random(0)
    texts = [" ".join(chance.choices(words[2:20], k=chance.choice([3, 11, 30, 90]))) for _ in range(40)]
    (folder / "text").mkdir()
    (folder / "text/train.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in texts))
