"""The batches of an epoch as Lightning's Trainer has them with DDP: their order, their number, and their steps.

Lightning asks for the training data after its sanity check. A sharded job asks before that check, and so does a job on
several nodes that doesn't reload its loaders. A check that changes the data is refused there.
"""

import math
from collections.abc import Generator
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, RandomSampler, SubsetRandomSampler, WeightedRandomSampler

from elaswave.config import ENDLESS
from elaswave.integrations.interface import data_parallel, launched
from elaswave.integrations.interface.own_loaders import has_stream
from elaswave.integrations.lightning.package import RunningStage, _get_distributed_sampler, _parse_num_batches
from elaswave.integrations.ranks.rank_data import rank_data_of
from elaswave.script.assigned import assigned
from elaswave.script.data.order import length_of
from elaswave.script.loop.kind import Driver, LoopKind
from elaswave.script.loop.steps.step import Step

SHUFFLING_SAMPLERS = (RandomSampler, SubsetRandomSampler, WeightedRandomSampler)


@contextmanager
def evaluating_for_all(trainer: Any, workers: int) -> Generator[None]:
    """Multiply the limits on validation and test batches by the number of ranks in this context.

    A limit counts the batches of one rank, but if the script names this strategy, a worker evaluates those of all.
    """
    ranks = workers if trainer._accelerator_connector.use_distributed_sampler else 1
    limits = {name: getattr(trainer, name) for name in ("limit_val_batches", "limit_test_batches")}
    with assigned(trainer, **{name: limit * ranks for name, limit in limits.items() if isinstance(limit, int)}):
        yield


class Epoch:
    """The length and order of an epoch of a training loader, for the number of workers that the job started with."""

    def __init__(self, trainer: Any, loader: DataLoader, workers: int) -> None:
        """Work out how many batches an epoch of `loader` has under Lightning's DDP on `workers` processes."""
        self._trainer = trainer
        self._loader = loader
        self._accumulate: int = trainer.accumulate_grad_batches
        self._workers = workers
        self._rank_data = data = rank_data_of(loader)
        self.is_stream = has_stream(loader if data is None else data.own_loader)
        self._drop_limit = data_parallel.limit_by_samples(loader, workers)
        self.length = self._length_of_loader()
        self._rounds = self._count_rounds()

    def _length_of_loader(self) -> int | None:
        """Return the number of batches in a rank's loader, before any limit; None if it has no length."""
        if self._rank_data is not None:
            return self._rank_data.length or None
        batches = self._drop_limit or length_of(self._loader)
        return batches and data_parallel.rounds_in(batches, self._workers)

    def _count_rounds(self) -> int | None:
        """Return the number of batches per worker in an epoch; None if that is not known."""
        limit = self._trainer.limit_train_batches
        limited = _parse_num_batches(RunningStage.TRAINING, math.inf if self.length is None else self.length, limit)
        return None if limited == math.inf else int(limited)

    @property
    def steps(self) -> int:
        return ENDLESS if self._rounds is None else math.ceil(self._rounds / self._accumulate)

    @property
    def batch_limit(self) -> int | None:
        return None if self._rounds is None else self._rounds * self._workers

    def ends_data(self, step: Step) -> bool:
        """Return whether the Trainer would see the end of its data in a step. It reads ahead only without a length."""
        return step.ends_epoch and (self._rounds is None or self._takes_turns)

    @property
    def _takes_turns(self) -> bool:
        """Whether several ranks share one stream, which they never do under DDP."""
        return self.is_stream and self._workers > 1 and self._rank_data is None

    @property
    def _is_shuffled_by_lightning(self) -> bool:
        """Whether the loader must be shuffled here, as Lightning shuffles any loader with DDP.

        A loader that is random already is not shuffled again, as that would only give other draws.
        """
        is_distributed = self._workers > 1 and self._trainer._accelerator_connector.use_distributed_sampler
        has_sampler = not self.is_stream and self._loader.batch_size is not None
        is_in_order = type(self._loader.sampler) not in SHUFFLING_SAMPLERS
        return is_distributed and has_sampler and is_in_order and not self._trainer.overfit_batches

    def loop_kind(self, data_ranks: int, *, loads_by_rank: bool) -> LoopKind:
        """Return the description of Lightning's loop over this data."""
        # If a rank's loader ends sooner than it has told, Lightning makes no update with the last accumulated batches.
        drops_short_step = self._rounds is not None and not self._takes_turns
        return LoopKind(
            driver=Driver.FRAMEWORK,
            world_size=self._workers,
            data_ranks=data_ranks,
            loader=self._loader,
            reordered=partial(_shuffled, self._loader) if self._is_shuffled_by_lightning else None,
            round_size=self._accumulate if drops_short_step else 1,
            as_rank=launched.loading_as_rank,
            loads_by_rank=loads_by_rank,
        )


def _shuffled(loader: DataLoader, seed: int) -> DataLoader:
    """Return the loader, shuffled as by Lightning's distributed sampler.

    All ranks draw the same permutation and take turns in it, so the sampler for a single rank has their rounds.
    """
    sampler = _get_distributed_sampler(loader, True, 0, num_replicas=1, rank=0, seed=seed)
    return DataLoader(loader.dataset, loader.batch_size, sampler=sampler, drop_last=loader.drop_last)
