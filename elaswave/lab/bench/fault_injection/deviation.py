"""Measures how far a job's losses deviate from a healthy job's if it handles failures as other systems do.

Losses are of the whole global batch, so that only what the parameters have become counts; that flatters the dropped
batch.
"""

import math
from collections.abc import Mapping, Sequence
from enum import StrEnum
from functools import reduce
from statistics import fmean

import torch
from torch.nn.utils import clip_grad_norm_, parameters_to_vector

from elaswave.config import Config
from elaswave.engines.pipeline.layers.dropout import MaskSource, set_streams
from elaswave.lab.bench.workloads.workload import Workload


class Behaviour(StrEnum):
    """What a job does about a change of its replicas.

    Rank-keyed: dropout draws from one generator per rank by call count, as torch's own does. Dropped batch: a lost
    replica's micro-batches are not computed, and gradients are averaged over the rest, as TorchFT does
    (https://github.com/meta-pytorch/torchft). Ring: float32 sums in the order of the replicas that are alive.
    """

    RANK_RNG = "rank-keyed RNG"
    DROPPED_BATCH = "dropped batch"
    FLOAT_RING = "float32 ring"


def deviation(behaviour: Behaviour, config: Config, replicas: Mapping[int, int], healthy_replicas: int) -> float:
    """Return how far the losses move from a healthy job's if a job handles its failures with this `behaviour`.

    That is the mean absolute difference over the steps after the first change in the number of replicas.

    Args:
        config: the training, which must be float32.
        replicas: the number of replicas of the job with failures at each step, from 1 on without a gap.
        full: the number of replicas of the healthy job.
    """
    counts = [min(healthy_replicas, replicas[step]) for step in sorted(replicas)]
    first_change = next(index for index, count in enumerate(counts) if count != healthy_replicas)
    with_failures = Emulation(config, behaviour, healthy_replicas).run(counts)
    healthy = Emulation(config, behaviour, healthy_replicas).run([healthy_replicas] * len(counts))
    gaps = [abs(ours - theirs) for ours, theirs in zip(with_failures, healthy, strict=True)]
    return fmean(gaps[first_change + 1 :] or [0.0])  # a step's update shows only in the next step's loss


class RankStreams:
    """Dropout masks of one generator per rank, each going on from where its rank's last draw left it."""

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._generators: dict[int, torch.Generator] = {}
        self.rank = 0

    def resize(self, ranks: int) -> None:
        """Set the number of ranks. Failed ranks lose their generators, and new ranks begin with fresh ones."""
        fresh = {rank: torch.Generator().manual_seed(self._seed + rank) for rank in range(ranks)}
        self._generators = {rank: self._generators.get(rank, generator) for rank, generator in fresh.items()}

    def mask(self, layer: int, site: int, shape: tuple[int, ...], keep: float) -> torch.Tensor:
        """Draw a mask from the current rank's generator, True with probability `keep`.

        The layer and the site do not matter.
        """
        return torch.rand(shape, generator=self._generators[self.rank]) < keep


class Emulation(Workload):
    """A job of `healthy_replicas` replicas that one process computes one after the other; `config` must be float32."""

    def __init__(self, config: Config, behaviour: Behaviour, healthy_replicas: int) -> None:
        """Build the model, optimizer and per-rank generators with which one process emulates all replicas."""
        super().__init__(config)
        self._behaviour = behaviour
        self._healthy_replicas = healthy_replicas
        self._parameters = list(self.model.parameters())
        self._optimizer = self.optimizer(self.model)
        self._rank_streams = RankStreams(config.training.seed)

    def run(self, replicas: Sequence[int]) -> list[float]:
        """Train one step for each item of `replicas`, with that many replicas, and return each step's loss."""
        losses = []
        micro_batches = range(self.config.micro_batches)
        for step, count in enumerate(replicas, start=1):
            self._rank_streams.resize(count)
            with torch.no_grad():
                losses.append(
                    sum(self._micro_batch_loss(step, number, self._streams).item() for number in micro_batches)
                )
            parts = self._gradient(step, count).split([parameter.numel() for parameter in self._parameters])
            for parameter, part in zip(self._parameters, parts, strict=True):
                parameter.grad = part.view_as(parameter)
            clip_grad_norm_(self._parameters, self.config.training.clip_norm or math.inf)
            self._optimizer.step()
        return losses

    def _micro_batch_loss(self, step: int, micro_batch: int, streams: MaskSource) -> torch.Tensor:
        """Return one micro-batch's share of a step's mean loss, with dropout masks drawn from `streams`."""
        set_streams(self.model, streams)
        return self.loss(self.model, step, micro_batch) / self.config.micro_batches

    def _gradient(self, step: int, replicas: int) -> torch.Tensor:
        """Return a step's flat gradient as so many data-parallel replicas would compute it in the emulated system."""
        num_micro_batches = self.config.micro_batches
        if self._behaviour is Behaviour.DROPPED_BATCH:
            computed = [
                micro_batch
                for rank in range(replicas)
                for micro_batch in range(rank, num_micro_batches, self._healthy_replicas)
            ]
            return self._rank_gradient(step, 0, computed) * (num_micro_batches / len(computed))
        rank_gradients = [self._rank_gradient(step, rank, self.share(rank, replicas)) for rank in range(replicas)]
        if self._behaviour is Behaviour.FLOAT_RING:
            return ring_sum(rank_gradients)
        return torch.stack(rank_gradients).double().sum(0).float()

    def _rank_gradient(self, step: int, rank: int, micro_batches: Sequence[int]) -> torch.Tensor:
        """Return the flat gradient of these micro-batches, as computed by one rank."""
        self._rank_streams.rank = rank
        streams = self._rank_streams if self._behaviour is Behaviour.RANK_RNG else self._streams
        losses = torch.stack([self._micro_batch_loss(step, micro_batch, streams) for micro_batch in micro_batches])
        return parameters_to_vector(torch.autograd.grad(losses.sum(), self._parameters))


def ring_sum(rank_gradients: Sequence[torch.Tensor]) -> torch.Tensor:
    """Sum in the order of a ring reduce-scatter: chunk c starts at replica c + 1, and goes round once."""
    size = len(rank_gradients)
    chunks = [part.tensor_split(size) for part in rank_gradients]
    summation_orders = [[chunks[(chunk + step) % size][chunk] for step in range(1, size + 1)] for chunk in range(size)]
    return torch.cat([reduce(torch.add, addends) for addends in summation_orders])
