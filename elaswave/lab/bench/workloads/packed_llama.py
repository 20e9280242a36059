"""Three trainings of one small Llama on packed documents: in a pipeline, in stock transformers, and in a tuned loop."""

import os
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from itertools import count
from operator import call
from typing import Any

import torch
from transformers import LlamaConfig, LlamaForCausalLM

import elaswave as ew
from elaswave.engines.pipeline.losses.chunk_size import chunk_tokens
from elaswave.engines.pipeline.losses.next_token import IGNORED_LABEL
from elaswave.engines.pipeline.losses.pending_logits import PendingLogits
from elaswave.engines.pipeline.models.activations import Activations
from elaswave.engines.pipeline.models.attention import BY_DOCUMENTS, by_documents, config_views
from elaswave.engines.pipeline.models.comparison import shifted
from elaswave.engines.pipeline.models.documents import find_documents

Sample = dict[str, torch.Tensor]
SAMPLES = 16
BLOCKS = 4
HEAD_SIZE = 16
RATE = 1e-3


@dataclass(frozen=True, slots=True, kw_only=True)
class PackedLlama:
    """A model, and its steps of one sample. The lengths of documents are geometric, with the mean `document`."""

    tokens: int
    document: int
    width: int
    vocabulary: int
    compile: bool

    def model(self) -> Any:
        torch.set_num_threads(1)
        torch.manual_seed(0)
        config = LlamaConfig(
            vocab_size=self.vocabulary,
            hidden_size=self.width,
            intermediate_size=4 * self.width,
            num_hidden_layers=BLOCKS,
            num_attention_heads=self.width // HEAD_SIZE,
            max_position_embeddings=self.tokens,
        )
        return LlamaForCausalLM(config).train()

    def sample(self, number: int) -> Sample:
        generator = torch.Generator().manual_seed(number % SAMPLES)
        tokens = torch.randint(self.vocabulary, (self.tokens,), generator=generator)
        begins = torch.rand(self.tokens, generator=generator) < 1 / self.document
        places = torch.arange(self.tokens)
        positions = places - (places * begins).cummax(0).values
        return {"input_ids": tokens, "position_ids": positions, "labels": tokens.masked_fill(begins, IGNORED_LABEL)}


class _InOrder(torch.utils.data.IterableDataset[Sample]):
    """The samples as a stream, which a pipeline doesn't shuffle."""

    def __init__(self, llama: PackedLlama) -> None:
        self._llama = llama

    def __iter__(self) -> Iterator[Sample]:
        return map(self._llama.sample, count())


def in_pipeline(llama: PackedLlama) -> Iterator[float]:
    """Train as the only worker of a job, with its defaults. Like the others, yield once before the first step."""
    for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE"):  # no launcher has started this process
        os.environ.pop(name, None)
    net = llama.model()
    training = {
        "steps": 1 << 20,
        "train_batch_size": 1,
        "micro_batch_size": 1,
        "device": "cpu",
        "compile": llama.compile,
    }
    settings = [f"--training.{key}={value}".lower() for key, value in training.items()]
    with ew.join(ew.load_config(None, [*settings, "--run.progress=false", "--checkpoint.save_last=false"])) as job:
        model = job.pipeline(net, _InOrder(llama))
        optimizer = job.shard(torch.optim.AdamW(net.parameters(), RATE), model)
        yield float("nan")
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            yield attempt.loss


def in_transformers(llama: PackedLlama) -> Iterator[float]:
    """Train with transformers' own mask of all pairs, and its loss of all logits."""
    net = llama.model()
    return _train(llama, net, lambda batch: net(**batch, use_cache=False).loss)


def in_tuned_loop(llama: PackedLlama) -> Iterator[float]:
    """Train in a plain loop that has the pipeline's attention and loss, and compiles the same parts."""
    net = llama.model()
    for module, view in [*config_views(net, BY_DOCUMENTS)]:
        module.config = view
    run_compiled = torch.compile(lambda *words: call(*words), fullgraph=True, dynamic=False) if llama.compile else None
    for part in (*net.model.layers, net.model.norm) if llama.compile else ():
        part.compile(fullgraph=True, dynamic=False)
    size = chunk_tokens(llama.tokens, llama.width, llama.vocabulary)

    def loss_of(batch: Sample) -> torch.Tensor:
        inputs = Activations(batch["input_ids"], position_ids=batch["position_ids"])
        with by_documents(inputs, find_documents(inputs)) as given:
            hidden = net.model(**given.keywords(are_tokens=True), use_cache=False).last_hidden_state
        sources = (hidden, net.lm_head.weight, None) if size < llama.tokens else (net.lm_head(hidden),)
        targets = shifted(batch["labels"])
        logits = PendingLogits(sources, size, llama.vocabulary, None, None, run_compiled)
        return logits.cross_entropy(targets) / (targets != IGNORED_LABEL).sum()

    return _train(llama, net, loss_of)


def _train(llama: PackedLlama, net: Any, loss_of: Callable[[Sample], torch.Tensor]) -> Iterator[float]:
    optimizer = torch.optim.AdamW(net.parameters(), RATE, fused=True)
    yield float("nan")
    for step in count():
        loss = loss_of({name: values[None] for name, values in llama.sample(step).items()})
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        yield loss.item()
