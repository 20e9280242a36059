"""Writes checkpoints of a model of `transformers` as the folder that `save_pretrained` would write.

`pretrained` has the steps: `models` builds the model, `tensors` fills it, `original` adds what only the original files
have, and `tokenizers` finds its tokenizer.
"""
