"""The training loader of each rank of Lightning's Trainer, and the loader that the job reads in their place.

With `reload_dataloaders_every_n_epochs`, a new worker calls `train_dataloader` for every past epoch, before it has the
trained weights. If its last loader then has other data than the others', the job goes on without it.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from torch.utils._pytree import tree_leaves
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from elaswave.errors import NotElastic
from elaswave.integrations.interface.launched import world
from elaswave.integrations.interface.own_loaders import (
    LoaderHook,
    has_own_iteration,
    loader_of_job,
    sampler_of_present_rank,
    unread_copy,
)
from elaswave.integrations.lightning.package import (
    MisconfigurationException,
    RunningStage,
    _get_distributed_sampler,
    _request_dataloader,
    _set_sampler_epoch,
    _update_dataloader,
)
from elaswave.integrations.trainer.attributes import mark_attributes
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

SEVERAL_LOADERS = (
    "a step takes its batches from one",
    "pair the data sets in one loader, by torch.utils.data.StackDataset",
)


def only_loader(loaders: Sequence[Any]) -> Any:
    """Return the script's one training loader; raise NotElastic if it has given several."""
    if len(loaders) != 1:
        raise NotElastic("train_dataloader", f"{len(loaders)} loaders", *SEVERAL_LOADERS)
    return loaders[0]


def hook_of(trainer: Any) -> LoaderHook:
    """Return the hook that makes a rank's training loader."""
    source = trainer.fit_loop._data_source

    def make() -> Any:
        given = _request_dataloader(source)
        loader = only_loader(getattr(given, "flattened", None) or tree_leaves(given))
        return of_present_rank(trainer, loader if source.is_module() else _for_present_rank(loader))

    return LoaderHook(make, partial(mark_attributes, *([source.instance] if source.is_module() else [])))


def _for_present_rank(given: Any) -> Any:
    """Return a loader that the script has passed to `fit`, with its `DistributedSampler` set to the present rank."""
    sampler = sampler_of_present_rank(given)
    return given if sampler is None else with_sampler(given, sampler, RunningStage.TRAINING)


def with_sampler(given: Any, sampler: DistributedSampler, stage: Any) -> Any:
    """Return the script's loader for the rank of `sampler`, which is a copy of that loader's `DistributedSampler`.

    DDP never rebuilds such a loader, so its class need not accept a sampler. It is rebuilt only for another rank, as
    its constructor may pass the sampler on.
    """
    if (sampler.rank, sampler.num_replicas) == (given.sampler.rank, given.sampler.num_replicas):
        return unread_copy(given)
    with suppress(MisconfigurationException, TypeError, ValueError):
        return _update_dataloader(given, sampler, stage)
    loader = unread_copy(given)
    batches = None if given.batch_size is None else BatchSampler(sampler, given.batch_size, given.drop_last)
    vars(loader).update(sampler=sampler, batch_sampler=batches)
    return loader


def _gets_sampler(trainer: Any, loader: Any) -> bool:
    """Return whether Lightning gives a loader its own `DistributedSampler`."""
    connector = trainer._data_connector
    return isinstance(loader, DataLoader) and type(connector)._requires_distributed_sampler(connector, loader)


def of_present_rank(trainer: Any, given: Any) -> Any:
    """Return the loader that Lightning makes of the script's for the rank that the script sees."""
    if world.size > 1 and _gets_sampler(trainer, given):
        # The job also trains with loaders that Lightning can't divide, such as those of an endless sampler.
        with suppress(MisconfigurationException, TypeError), restoring(GLOBAL_GENERATORS):
            options = given, True, trainer.overfit_batches, RunningStage.TRAINING
            sampler = _get_distributed_sampler(*options, num_replicas=world.size, rank=world.rank % world.size)
            return _update_dataloader(given, sampler, RunningStage.TRAINING)
    return given


def loader_for_job(trainer: Any, given: Any, hook: LoaderHook) -> Any:
    """Return the loader whose batches the job shares out."""
    if _gets_sampler(trainer, given) and not has_own_iteration(given):
        return given
    by_steps = trainer.max_epochs in (None, -1) and not isinstance(trainer.limit_train_batches, int)
    return loader_of_job(of_present_rank(trainer, given), hook, _set_sampler_epoch, by_steps=by_steps)
