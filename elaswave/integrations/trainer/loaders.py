"""Prepares a Trainer's loaders: the script holds that of its rank, and the job reads the batches of all ranks."""

import copy
import operator
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

from accelerate.data_loader import (
    BatchSamplerShard,
    DataLoaderAdapter,
    DataLoaderDispatcher,
    DataLoaderShard,
    get_sampler,
)
from torch.utils.data import DistributedSampler

from elaswave.errors import NotElastic
from elaswave.integrations.interface import data_parallel, divided_work, launched
from elaswave.integrations.interface.launched import evaluations, role, world
from elaswave.integrations.interface.loops.prepared_loader import place_that_uses_length
from elaswave.integrations.interface.own_loaders import LoaderHook, divides_itself, has_stream, loader_of_job
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.trainer.attributes import mark_attributes, shadowed
from elaswave.script.assigned import assigned
from elaswave.script.data.batch_size import batch_size_of, with_batch_size

PREPARATION = "_elaswave_preparation"  # the attribute of an accelerator that has its `Preparation`
ORIGIN = "_elaswave_origin"  # the attribute of a rank's loader that has its `Origin`
UNSPLIT = (
    "needs a loader with a batch_size that the number of ranks divides",
    "leave it out, and give each rank its own batch size",
)
CHANGED = ("has no effect where a worker loads the batches of other ranks", "make that change before it is prepared")
ALL_BATCHES = (
    "the ranks can't divide the script's loop over an evaluation loader here, so every worker gets all batches; see "
    "docs/differences.md#evaluations"
)
NESTED = ("gives each rank the batches of all", "prepare it in the method that returns the outer loader")


class Origin(NamedTuple):
    """The loader with the batches of all ranks, and the settings that a rank's loader had when it was prepared."""

    whole: Any
    settings: list[Any]


class WholeLoader(DataLoaderShard):
    """A prepared loader that gives every worker all batches."""

    def __iter__(self) -> Generator[Any]:
        return evaluations.evaluate(super().__iter__())


class RankLoader(DataLoaderShard):
    """A rank's prepared loader. While a rank has no worker, a loop of the script gets all batches."""

    def __iter__(self) -> Any:
        return super().__iter__() if world.has_all_ranks else iter(vars(self)[ORIGIN].whole)


class EvaluationLoader(DataLoaderShard):
    """A rank's prepared evaluation loader, or one that the script has prepared itself before the first training.

    Where the ranks can't divide the work, a loop over it gets all batches.
    """

    _is_read_in_batches = False  # the script has looped over it within a batch

    _has_looped = False
    # By line, what the script has last got there; only lines that have asked before the first loop.
    _early_lengths: Mapping[str, int] = frozendict()

    def __len__(self) -> int:
        """Return the rank's number of batches if the next loop is likely to be divided, and otherwise that of all."""
        is_divided = (
            world.is_complete and not self._is_read_in_batches
            if world.place is ScriptRegion.BATCH
            else divided_work.divides_loop(world)
        )
        length = super().__len__() if is_divided else len(whole_of(self))
        if (place := place_that_uses_length()) and (place in self._early_lengths or not self._has_looped):
            self._early_lengths = {**self._early_lengths, place: length}
        return length

    def __iter__(self) -> Generator[Any]:
        """Yield this rank's shard of the batches; where the ranks can't split the loop, warn and yield all batches."""
        rank = divided_work.rank_for_loop(world, evaluations, "the loop over an evaluation loader")
        self._has_looped = True
        if rank is None:
            if world.imitated is not None and world.is_loading:
                raise NotElastic("a prepared loader", "read by another loader", *NESTED)
            self._is_read_in_batches |= world.place is ScriptRegion.BATCH
            if not world.is_repeating:
                role.tell(ALL_BATCHES)
                divided_work.check_lengths(world, self._early_lengths, whole_of(self))
            yield from checked_whole_of(self)
            return
        self.batch_sampler.process_index = rank % self.batch_sampler.num_processes
        # `keeping_order` has taken the generator from the sampler by which Accelerate gives all ranks one order.
        synchronized = {} if self.synchronized_generator is None else {"generator": self.synchronized_generator}
        with evaluations.in_share(), assigned(get_sampler(whole_of(self)), **synchronized):
            yield from super().__iter__()


class DispatchedLoader(DataLoaderDispatcher):
    """A prepared stream. A loop of the script gets all batches, as no replacement could repeat their broadcasts."""

    def __iter__(self) -> Any:
        return iter(vars(self)[ORIGIN].whole)


class Preparation:
    """Replaces `prepare_data_loader` of a Trainer's accelerator."""

    def __init__(self, accelerator: Any, group_size: int) -> None:
        """Keep the accelerator's own `prepare_data_loader` and its settings, as this object replaces that method."""
        self._prepare = accelerator.prepare_data_loader
        self._config = accelerator.dataloader_config
        self._group_size = group_size
        self.is_for_rank = False
        self.is_for_evaluation = False

    @classmethod
    def of(cls, accelerator: Any, group_size: int) -> Preparation:
        """Return an accelerator's preparation, which the first call installs."""
        if PREPARATION not in vars(accelerator):
            vars(accelerator)[PREPARATION] = accelerator.prepare_data_loader = cls(accelerator, group_size)
        return vars(accelerator)[PREPARATION]

    @contextmanager
    def for_training(self) -> Generator[None]:
        """Prepare the loaders of an unedited script for their rank in this context."""
        with shadowed(self, is_for_rank=bool(launched.unedited_script) and self._group_size == 1):
            yield

    @contextmanager
    def making_loader(self, *, is_training: bool) -> Generator[None]:
        """Let the Trainer make a loader in this context; as a single process, unless it is a rank's training loader."""
        if self.is_for_rank:
            yield
            return
        has_ranks = bool(launched.unedited_script) and self._group_size == 1 and world.size > 1
        with shadowed(self, is_for_evaluation=has_ranks and not is_training), world.alone():
            yield

    def __call__(self, loader: Any, *args: Any, **more: Any) -> Any:
        """Prepare a loader with the batches of all ranks. Return it, or the rank's own loader, which refers to it."""
        if isinstance(loader, DataLoaderAdapter):
            return self._prepare(loader, *args, **more)
        rank_loader = self._of_rank(loader, *args, **more) if self.is_for_rank and world.size > 1 else None
        is_early = rank_loader is None and self._group_size == 1 and divided_work.divides_early_work(world)
        if (self.is_for_evaluation or is_early) and not (has_stream(loader) or self._config.dispatch_batches):
            with world.alone(False), data_parallel.keeping_order(loader):
                rank_loader = _as(EvaluationLoader, self._prepare(loader, *args, **more))
        divided = self._with_batches_of_ranks(loader)
        with world.alone(), shadowed(self._config, dispatch_batches=False, split_batches=False):
            all_ranks_loader = _as(WholeLoader, self._prepare(divided, *args, **more))
        if rank_loader is None:
            return all_ranks_loader
        vars(rank_loader)[ORIGIN] = Origin(all_ranks_loader, _settings_of(rank_loader))
        return rank_loader

    def _of_rank(self, loader: Any, *args: Any, **more: Any) -> Any:
        """Prepare a training loader for this rank, and give it whichever of our two subclasses fits its class."""
        with data_parallel.keeping_order(loader):
            return _as(DispatchedLoader, _as(RankLoader, self._prepare(loader, *args, **more)))

    def _with_batches_of_ranks(self, loader: Any) -> Any:
        """Return a loader of per-rank batches: with `split_batches` one with smaller batches, else the given one."""
        ranks = world.job_size // self._group_size
        if not self._config.split_batches or ranks == 1:
            return loader
        size = batch_size_of(loader)
        if size is None or size % ranks:
            raise NotElastic("TrainingArguments.accelerator_config.split_batches", True, *UNSPLIT)
        return with_batch_size(loader, size // ranks)


def _settings_of(prepared: Any) -> list[Any]:
    """Return the public attributes by which a prepared loader makes its batches."""
    base = prepared.base_dataloader
    parts = [base, base.batch_sampler] if isinstance(base.batch_sampler, BatchSamplerShard) else [base]
    left_out = ("_", "process_index") if type(prepared) is EvaluationLoader else "_"
    return [value for part in parts for name, value in vars(part).items() if not name.startswith(left_out)]


def _as(kind: type, prepared: Any) -> Any:
    """Change a prepared loader's class to `kind`, if `kind` is a direct subclass of it; return the loader."""
    if type(prepared) is kind.__base__:
        vars(object)["__class__"].__set__(prepared, kind)  # its own `__class__` is a property
    return prepared


def is_prepared(loader: Any) -> bool:
    """Return whether this is Accelerate's wrapper around a loader, and no subclass with its own iteration."""
    kinds = DataLoaderShard, DataLoaderDispatcher, WholeLoader, RankLoader, EvaluationLoader, DispatchedLoader
    return any(getattr(type(loader), "__iter__", None) is kind.__iter__ for kind in kinds)


def whole_of(loader: Any) -> Any:
    """Return the loader with the batches of all ranks, if this is a rank's prepared loader; otherwise the loader."""
    return vars(loader)[ORIGIN].whole if type(loader) in (RankLoader, EvaluationLoader, DispatchedLoader) else loader


def checked_whole_of(loader: Any) -> Any:
    """Return `whole_of` a loader, and refuse a script that has changed only its rank's evaluation loader."""
    if type(loader) is EvaluationLoader and _has_changed(loader, vars(loader)[ORIGIN]):
        raise NotElastic("an evaluation loader", "changed after it was prepared", *CHANGED)
    return whole_of(loader)


def _has_changed(own: Any, origin: Origin) -> bool:
    return not all(map(operator.is_, _settings_of(own), origin.settings, strict=False))


def hook_of(trainer: Any, get_train_dataloader: Callable[[], Any]) -> LoaderHook:
    """Return the hook that makes a rank's training loader. Accelerate's wrapper, which communicates, is left out."""
    return LoaderHook(lambda: _unwrapped(get_train_dataloader()), lambda: mark_attributes(trainer, trainer.accelerator))


def loader_for_job(own: Any, hook: LoaderHook, group_size: int) -> Any:
    """Return the loader whose batches the job shares out, given what `get_train_dataloader` has returned here."""
    if type(own) in (WholeLoader, EvaluationLoader):
        return checked_whole_of(own)
    origin = vars(own).get(ORIGIN) if is_prepared(own) else None
    if origin is not None and _is_divided_by_accelerate_alone(own, origin):
        return origin.whole
    set_epoch = _set_own_epoch if origin is None else _set_prepared_epoch
    return loader_of_job(_unwrapped(own), hook, set_epoch, group_size=group_size, by_steps=True)


def _is_divided_by_accelerate_alone(rank_loader: Any, origin: Origin) -> bool:
    """Return whether the ranks' loaders are parts of one loader, and the script hasn't changed them since."""
    if _has_changed(rank_loader, origin):
        return False
    base_loader = origin.whole.base_dataloader
    if not has_stream(base_loader):
        return not isinstance(get_sampler(base_loader), DistributedSampler)
    if type(rank_loader) is DispatchedLoader or data_parallel.streams_of_ranks(base_loader, world.job_size):
        return True
    return not divides_itself(base_loader)


def _unwrapped(loader: Any) -> Any:
    return loader.base_dataloader if is_prepared(loader) else loader


def _set_own_epoch(loader: Any, epoch: int) -> None:
    if hasattr(loader, "set_epoch"):
        loader.set_epoch(epoch)


def _set_prepared_epoch(base: Any, epoch: int) -> None:
    """Tell the samplers or the data set of a loader their epoch, as Accelerate's wrapper around it does."""
    wrapper = copy.copy(base)
    wrapper.iteration = epoch
    DataLoaderShard.set_epoch(wrapper, epoch)
