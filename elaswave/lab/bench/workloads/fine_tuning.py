"""GPT-2 with its pretrained weights, sharded by FSDP2: all of it is trained, or adapters of LoRA.

It needs transformers and peft, and downloads the weights (550 MB) unless they are in Hugging Face's cache.
"""

import warnings
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.nn.functional import cross_entropy
from torch.utils.data import TensorDataset
lazy from peft import LoraConfig, get_peft_model
lazy from transformers import GPT2LMHeadModel, logging

from elaswave.config import Config
from elaswave.lab.bench.workloads.workload import Workload

REPOSITORY = "openai-community/gpt2"
FULL = "gpt2"
LORA = "gpt2 LoRA"
MODELS = (FULL, LORA)
TOKENS = 128  # of a batch, which is one sequence
NUM_BATCHES = 64
WORDS = 50_257


def import_libraries() -> None:
    """Import peft and transformers in advance, so that their memory isn't counted as a model's."""
    _ = get_peft_model, GPT2LMHeadModel


class NextTokens(nn.Module):
    """Pretrained GPT-2, which maps (tokens,) ids to (tokens, words) logits.

    It has no dropout, so that all contenders have the same losses.
    """

    def __init__(self, name: str) -> None:
        """Load pretrained GPT-2, with LoRA adapters if `name` is `LORA`, and turn its dropout off."""
        super().__init__()
        logging.disable_progress_bar()
        model = GPT2LMHeadModel.from_pretrained(REPOSITORY)
        self._blocks = [*model.transformer.h]
        torch.manual_seed(0)
        adapters = LoraConfig(r=8, target_modules=["c_attn", "c_proj", "c_fc"], fan_in_fan_out=True)
        self.model = get_peft_model(model, adapters) if name == LORA else model
        self.eval()

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.model(input_ids=tokens[None], use_cache=False).logits[0]

    def shard(self) -> Any:
        """Shard each transformer block and then the whole model with FSDP2, and return the model."""
        warnings.filterwarnings("ignore", message="FSDP2-wrapped module .* returned a view")
        for block in self._blocks:
            fully_shard(block)
        return fully_shard(self)


def random_text() -> TensorDataset:
    """Return a data set of random tokens and their successors. `TOKENS` of them make a batch."""
    text = torch.randint(0, WORDS, (NUM_BATCHES * TOKENS + 1,), generator=torch.Generator().manual_seed(0))
    return TensorDataset(text[:-1], text[1:])


def sharded(name: str) -> tuple[nn.Module, TensorDataset, int]:
    """Return the sharded model, its data set and the batch size, as an entry of `trainers.WORKLOADS` does."""
    return NextTokens(name).shard(), random_text(), TOKENS


class FineTuning(Workload):
    """A workload with GPT-2 in place of the config's model and data. A micro-batch is one batch of `random_text`."""

    def __init__(self, config: Config, name: str) -> None:
        torch.set_num_threads(config.training.threads)
        self.config = config
        self.model: Any = NextTokens(name)  # pyrefly: ignore [bad-override]
        self._text = random_text()

    def shard(self) -> Any:
        return self.model.shard()

    def loss(self, wrapped: Callable[[torch.Tensor], torch.Tensor], step: int, micro_batch: int) -> torch.Tensor:
        start = (step * self.config.micro_batches + micro_batch) % NUM_BATCHES * TOKENS
        tokens, successors = self._text[start : start + TOKENS]
        return cross_entropy(wrapped(tokens), successors)
