"""The batches of an epoch as the Trainer has them on several processes."""

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

from accelerate.data_loader import SeedableRandomSampler
from torch.utils.data import DataLoader

from elaswave.integrations.interface import data_parallel
from elaswave.integrations.interface.launched import loading_as_rank, world
from elaswave.integrations.interface.own_loaders import has_stream
from elaswave.integrations.ranks.rank_data import rank_data_of
from elaswave.integrations.trainer.attributes import Proxy
from elaswave.script.data.order import length_of
from elaswave.script.loop.kind import Driver, LoopKind
from elaswave.state.checkpoint import migrate


class EpochData:
    """The training data of a Trainer, as the job shares it out in each epoch.

    Attributes:
        loader: the underlying loader of torch, whose batches the job shares out.
        limit: the number of batches in an epoch if some are left out; otherwise None.
        data_ranks: the number of ranks that get different batches.
    """

    def __init__(self, prepared: Any, workers: int, group_size: int, *, loads_by_rank: bool) -> None:
        """Unwrap a Trainer's prepared loader, and find how many batches of an epoch the data-parallel ranks use.

        Each `group_size` of the `workers` get the same batches.
        """
        self._loads_by_rank = loads_by_rank
        self._prepared = prepared
        self._workers = workers
        self.data_ranks = workers // group_size
        self.loader = getattr(prepared, "base_dataloader", prepared)
        is_known = isinstance(self.loader, DataLoader)  # `job.steps` refuses others
        if is_known:
            data_parallel.refuse_split_by_node(self.loader)
        self.limit = self._find_limit() if is_known else None

    def _find_limit(self) -> int | None:
        """Return the `limit`. The Trainer takes no more of a stream than its length tells."""
        if not has_stream(self.loader) or (batches := length_of(self.loader)) is None:
            return data_parallel.limit_by_batches(self.loader, self.data_ranks)
        rounds = batches // self.data_ranks if self.loader.drop_last else math.ceil(batches / self.data_ranks)
        return rounds * self.data_ranks

    def as_counted(self, own: Any) -> Any:
        """Wrap this rank's loader, so that `len` gives a rank's batches per epoch, which set the number of steps."""
        if (data := rank_data_of(self.loader)) is not None:
            rounds = data.length
        else:
            with world.alone():
                batches = self.limit or length_of(self._prepared)
            rounds = batches and data_parallel.rounds_in(batches, self.data_ranks)
        return own if rounds is None else _Shortened(own, rounds=rounds)

    def seed_sampler(self, args: Any) -> None:
        """Seed the random sampler with `args.seed`, unless the arguments have a `data_seed`.

        By default the sampler has torch's last seed, which a new worker lacks.
        """
        sampler = getattr(getattr(self.loader, "batch_sampler", None), "sampler", None)
        if isinstance(sampler, SeedableRandomSampler) and args.data_seed is None:
            sampler.initial_seed = args.seed

    def loop_kind(self, args: Any) -> LoopKind:
        """Return the description of the Trainer's loop over this data."""
        sets_epoch = isinstance(self.loader, DataLoader) and data_parallel.accelerate_sets_epoch(
            self.loader, self.data_ranks
        )
        is_dispatched = args.accelerator_config.dispatch_batches is not False
        has_shards = not (is_dispatched or args.accelerator_config.split_batches or rank_data_of(self.loader))
        return LoopKind(
            driver=Driver.FRAMEWORK,
            world_size=self._workers,
            data_ranks=self.data_ranks,
            loader=self.loader,
            dataset_epoch=(lambda epoch: epoch) if sets_epoch else None,
            streams_of_ranks=data_parallel.streams_of_ranks(self.loader, self.data_ranks) if has_shards else (),
            round_size=self.data_ranks if has_stream(self.loader) and self.loader.drop_last else 1,
            loads_by_rank=self._loads_by_rank,
            as_rank=partial(loading_as_rank, group_size=self._workers // self.data_ranks),
        )


class _Shortened(Proxy):
    """A proxy of a loader that reports its `rounds` as its length."""

    def __len__(self) -> int:
        return self.rounds


def position_without_skip(saved: Mapping[str, Any] | None, step: int, per_epoch: int, seed: int) -> dict[str, Any]:
    """Return the position at the start of the saved epoch, where `ignore_data_skip` resumes a training.

    `saved` is the checkpoint's position, or None for a stock checkpoint, whose data is then ordered by `seed`.
    `per_epoch` is the number of steps in an epoch.
    """
    position = saved or {"loop": 0, "before": 0, "step": step, "seed": seed, **migrate.marks()}
    return {**position, "place": (step // per_epoch, 0), "stream": None}
