"""A random GPT-2 with a tokenizer of single letters, in a folder that stands for a pretrained model's name."""

import string
from pathlib import Path

import torch
from tokenizers import Tokenizer, models
from transformers import GPT2Config, GPT2LMHeadModel, PreTrainedTokenizerFast

END = "<end>"


def save_tiny_gpt2(folder: Path) -> str:
    vocabulary = {token: number for number, token in enumerate([END, *string.ascii_letters])}
    letters = Tokenizer(models.BPE(vocabulary, []))  # it drops all other characters
    PreTrainedTokenizerFast(tokenizer_object=letters, bos_token=END, eos_token=END).save_pretrained(folder)
    torch.manual_seed(0)
    sizes = {"vocab_size": len(vocabulary), "n_positions": 64, "n_embd": 32, "n_layer": 1, "n_head": 2}
    GPT2LMHeadModel(GPT2Config(**sizes, bos_token_id=0, eos_token_id=0, initializer_range=0.2)).save_pretrained(folder)
    return str(folder)
