"""Lightning's validation and test as with DDP. A worker goes through the batches of all ranks, round by round."""

import copy
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import chain
from typing import Any

import torch
from torch.utils._pytree import tree_leaves
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from elaswave.integrations import data_parallel
from elaswave.integrations.lightning_logging import LOG_OPTIONS
from elaswave.integrations.lightning_package import (
    MisconfigurationException,
    _get_distributed_sampler,
    _is_dataloader_shuffled,
    _set_sampler_epoch,
    _update_dataloader,
)
from elaswave.integrations.trainer.attributes import replaced
from elaswave.integrations.world import REDUCTIONS, reduction_of

GATHERS_ALONE = (
    "returns this worker's value without a dimension for the ranks, as a worker goes through the batches of all. Log "
    "with sync_dist=True, or use torchmetrics"
)


class RanksInTurn:
    """The batch sampler of a loader that has the batches of all ranks; `loaders` are those of each."""

    def __init__(self, loaders: Sequence[DataLoader]) -> None:
        self.loaders = loaders
        self.sampler = self  # where Lightning looks for `set_epoch`

    def __len__(self) -> int:
        return sum(map(len, self.loaders))

    def __iter__(self) -> Iterator[Any]:
        return chain.from_iterable(zip(*(loader.batch_sampler or () for loader in self.loaders), strict=True))

    def set_epoch(self, epoch: int) -> None:
        for loader in self.loaders:
            _set_sampler_epoch(loader, epoch)


def with_batches_of_ranks(trainer: Any, loader: Any, ranks: int) -> Any:
    """The loader itself if DDP wouldn't divide it by a sampler."""
    if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset) or not loader.batch_sampler:
        return loader
    if ranks_of(loader) > 1:  # Lightning has put it into the script's CombinedLoader before
        return loader
    stage = trainer.state.stage
    if isinstance(loader.sampler, DistributedSampler) and loader.sampler.num_replicas > 1:
        samplers = [data_parallel.sampler_of_rank(loader.sampler, rank, ranks) for rank in range(ranks)]
    elif trainer._accelerator_connector.use_distributed_sampler and not isinstance(loader.sampler, DistributedSampler):
        options = loader, _is_dataloader_shuffled(loader), trainer.overfit_batches, stage
        samplers = [_get_distributed_sampler(*options, num_replicas=ranks, rank=rank) for rank in range(ranks)]
    else:
        return loader
    try:
        loaders = [_update_dataloader(loader, sampler, stage) for sampler in samplers]
    except (MisconfigurationException, TypeError):  # DDP refuses such a loader
        return loader
    joined = copy.copy(loaders[0])
    vars(joined).update(batch_sampler=RanksInTurn(loaders), sampler=loader.sampler)
    return joined


def ranks_of(loader: Any) -> int:
    batch_sampler = getattr(loader, "batch_sampler", None)
    return len(batch_sampler.loaders) if isinstance(batch_sampler, RanksInTurn) else 1


def loader_of_rank(loader: Any, rank: int) -> Any:
    return loader.batch_sampler.loaders[rank] if ranks_of(loader) > 1 else loader


@contextmanager
def limiting_rounds(trainer: Any) -> Iterator[None]:
    """A limit, also a fraction, counts the batches of one rank."""

    def set_up_data(loop: Any, limit: int | float) -> None:
        type(loop).setup_data(loop)
        for index, loader in enumerate(() if loop._combined_loader is None else loop._combined_loader.flattened):
            if (ranks := ranks_of(loader)) > 1:
                rounds = len(loader) // ranks
                limited = min(rounds, limit) if isinstance(limit, int) else max(1, int(rounds * limit))
                loop._max_batches[index] = limited * ranks

    validations = trainer.fit_loop.epoch_loop.val_loop, trainer.validate_loop
    limits = dict.fromkeys(validations, trainer.limit_val_batches) | {trainer.test_loop: trainer.limit_test_batches}
    with ExitStack() as stack:
        for loop, limit in limits.items():
            stack.enter_context(replaced(loop, setup_data=partial(set_up_data, loop, limit)))
        yield


class RoundLog:
    """What a module logs in a validation's batches: with `sync_dist` the values of all ranks, else rank 0's."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._plain_log = self._module.log
        self._ranks = 1  # that the present loader has batches of
        self._batches = Counter[int]()  # begun, by loader
        self._is_last_rank = True
        self._values = defaultdict[tuple[str, str], list[Any]](list)  # of the present round, by hook and name

    @contextmanager
    def installed(self) -> Iterator[None]:
        hooks = {"on_batch_start": self._begin_batch, "update_eval_step_metrics": self._write_step}
        with replaced(self._module, log=self._log), replaced(self._trainer._logger_connector, **hooks):
            yield

    def _begin_batch(self, batch: Any, dataloader_idx: int | None = None) -> None:
        trainer = self._trainer
        index = dataloader_idx or 0
        loaders = trainer.test_dataloaders if trainer.testing else trainer.val_dataloaders
        self._ranks = ranks_of(tree_leaves(loaders)[index])
        rank = self._batches[index] % self._ranks
        self._batches[index] += 1
        self._is_last_rank = rank == self._ranks - 1
        if rank == 0:
            self._values.clear()
        connector = trainer._logger_connector
        type(connector).on_batch_start(connector, batch, dataloader_idx)

    def _write_step(self, step: int) -> None:
        """Loggers get a row for each round."""
        connector = self._trainer._logger_connector
        if self._is_last_rank:
            type(connector).update_eval_step_metrics(connector, step // self._ranks)

    def _log(self, name: str, value: Any, *args: Any, **more: Any) -> None:
        """Replaces the module's `log`."""
        options = more | dict(zip(LOG_OPTIONS, args, strict=False))
        log = partial(self._plain_log, name, **options)
        hook = self._module._current_fx_name or ""
        is_in_batch = hook.endswith(("step", "batch_start", "batch_end"))
        if self._ranks == 1 or not is_in_batch or not isinstance(value, torch.Tensor | int | float):
            log(value)
            return
        batch = self._batches.total()
        logged = self._values[hook, name]
        earlier = [other for other_batch, other in logged if other_batch != batch]
        logged.append((batch, torch.as_tensor(value, device=self._module.device).detach().reshape(-1)))
        if not earlier:
            log(value)
        elif options.get("sync_dist") and not options.get("rank_zero_only"):
            log(value)
            if options.get("on_step"):
                _show_round(log, [other for _, other in logged], reduction_of(options.get("reduce_fx", "mean")))


def _show_round(log: Any, values: list[torch.Tensor], reduction: str) -> None:
    """Lightning takes the last value for the step's. This one adds nothing to that of the epoch."""
    reduced = REDUCTIONS[reduction](torch.cat(values))
    if reduction == "sum":
        log(-reduced)
    log(reduced, batch_size=0)
