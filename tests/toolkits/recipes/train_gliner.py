"""Trains GLiNER, which has no command of its own, to tell vowels from consonants."""

import json
from pathlib import Path

from gliner import GLiNER
from transformers import set_seed

if __name__ == "__main__":  # the processes of its loader import this file
    set_seed(0)
    texts = [json.loads(line)["query"].split() for line in Path("data.jsonl").read_text().splitlines()]
    rows = [
        {"tokenized_text": text, "ner": [[i, i, "v" if letter in "aeiou" else "c"] for i, letter in enumerate(text)]}
        for text in texts
    ]
    model = GLiNER.from_config({"model_name": "model", "hidden_size": 16, "max_width": 2})
    options = {"per_device_train_batch_size": 2, "max_steps": 12, "save_steps": 4, "logging_steps": 1}
    model.train_model(rows, rows[:8], output_dir="out", use_cpu=True, **options)
