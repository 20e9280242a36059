"""The loaders that `prepare` returns: what Accelerate makes for the script's rank, with the job's iteration.

`next(iter(loader))` gives this rank's first batch, and begins no step. A pickle or a deep copy is the framework's own
loader for this rank.
"""

import copy
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from accelerate import data_loader as stock
from accelerate.state import GradientState
from torch.utils.data import DataLoader

from elaswave.base.patches import Patch
from elaswave.errors import NotElastic
from elaswave.integrations.interface.data_parallel import keeping_order
from elaswave.integrations.interface.loops.prepared_loader import Loader
from elaswave.launch.worker.import_hooks import replace_everywhere

SKIPPED_BATCHES = Patch(
    name="skipped-batches",
    replaces=("accelerate.data_loader:skip_first_batches",),
    reason="The loader that this function makes of a prepared one must get its batches from the job, too.",
    tested="accelerate",
    switch="`ELASWAVE_OWN_PROCESSES=1` runs an unedited script as torchrun does.",
)

CHANGED_LATE = (
    "has no effect, as the job loads from the loader that `prepare` was given",
    "set it on that loader, before `prepare`",
)
HAS_NO_STATE = ("has no state, as no worker reads all batches", "resume with load_state and skip_first_batches")


def prepare_for_rank(loader: Any, rank: int, **options: Any) -> Any:
    """Return what Accelerate prepares for a rank, and leave the script's sampler and torch's generator as they are.

    The job draws its order from these.
    """
    if options["use_seedable_sampler"]:  # Accelerate replaces the sampler within
        loader = copy.copy(loader)
        vars(loader).update(batch_sampler=copy.copy(loader.batch_sampler), sampler=copy.copy(loader.sampler))
    options["rng_types"] = [*options["rng_types"]]
    with keeping_order(loader):
        return stock.prepare_data_loader(loader, process_index=rank, **options)


class RankLoaders:
    """Accelerate's own loader for each rank that this worker has acted as, and the job's loops over their data.

    They aren't variables of the script, so no other worker gets them.
    """

    def __init__(self, loops: Loader, prepare: Callable[[int], Any]) -> None:
        """Set up a cache of Accelerate's prepared data loaders by rank; `prepare` makes the loader of a given rank."""
        self.loops = loops
        self._prepare = prepare
        self._by_rank = dict[int, Any]()
        self._settings = list[tuple[Any, dict[str, Any]]]()  # parts of these loaders, with their initial attributes

    def of_rank(self, rank: int) -> Any:
        """Return Accelerate's loader for a rank. The first call prepares it, and saves its settings for a check."""
        if rank not in self._by_rank:
            self._by_rank[rank] = self._prepare(rank)
            base = self._by_rank[rank].base_dataloader
            parts = [base, base.batch_sampler] if isinstance(base.batch_sampler, stock.BatchSamplerShard) else [base]
            self._settings += [(part, dict(vars(part))) for part in parts]
        return self._by_rank[rank]

    def for_script(self) -> Any:
        """Return the elastic loader that the script gets, of the same kind as Accelerate's own."""
        is_dispatched = isinstance(self.of_rank(0), stock.DataLoaderDispatcher)
        return (DataLoaderDispatcher if is_dispatched else DataLoaderShard)(self)

    def skipping(self, batches: int, skip: Callable[[Any, int], Any]) -> RankLoaders:
        """Return these loaders without their first batches; `skip` is Accelerate's `skip_first_batches`."""
        skipping = RankLoaders(self.loops.skipping(batches), lambda rank: skip(self.of_rank(rank), batches))
        skipping._settings += self._settings
        return skipping

    def check_unchanged(self) -> None:
        """Raise NotElastic if the script has changed how one of these loaders makes its batches."""
        for part, settings in self._settings:
            for name, value in settings.items():
                if not name.startswith("_") and vars(part).get(name) is not value:
                    raise NotElastic(f"{type(part).__name__}.{name}", "changed in a prepared loader", *CHANGED_LATE)


class ElasticIteration:
    """A mixin for Accelerate's loaders: the job iterates, and other attributes come from the present rank's loader."""

    def __init__(self, rank_loaders: RankLoaders) -> None:
        self.rank_loaders = rank_loaders

    def __init_subclass__(cls) -> None:
        """Do nothing, as Accelerate's hook would hide the properties below."""

    def __getattr__(self, name: str) -> Any:
        if name == "rank_loaders":
            raise AttributeError(name)
        return getattr(self.rank_loaders.of_rank(self.rank_loaders.loops.data_rank), name)

    @property
    def __class__(self) -> Any:  # type: ignore[override]
        """`DataLoader`, as in Accelerate. It doesn't look up the rank, as `isinstance` may read this at any time."""
        return DataLoader

    def __copy__(self) -> Any:
        return self.rank_loaders.for_script()

    def __reduce__(self) -> Any:
        """Let a pickle or a deep copy be Accelerate's own loader for the rank, without the job."""
        return copy.copy, (self.rank_loaders.of_rank(self.rank_loaders.loops.wait_for_data_rank()),)

    def __len__(self) -> int:
        return len(self.rank_loaders.loops)

    def __iter__(self) -> Iterator[Any]:
        self.rank_loaders.check_unchanged()
        return self.rank_loaders.loops.iterate(partial(_as_active_loader, self))

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that the data set gets when the next loop begins. Samplers always get the job's epoch."""
        self.rank_loaders.loops.epoch = epoch

    iteration = property(lambda self: self.rank_loaders.loops.epoch, set_epoch)

    @property
    def end_of_dataloader(self) -> bool:
        loops = self.rank_loaders.loops
        return loops.has_last_batch if loops.share is None else loops.share.loader.end_of_dataloader

    @property
    def remainder(self) -> int:
        """The number of samples in the last round that aren't padding; 0 if there is no padding."""
        loops = self.rank_loaders.loops
        return loops.samples_in_filled_round if loops.share is None else loops.share.loader.remainder

    def state_dict(self) -> Any:
        return _stateful(self.rank_loaders.loops.loader).state_dict()

    def load_state_dict(self, state_dict: Any) -> None:
        _stateful(self.rank_loaders.loops.loader).load_state_dict(state_dict)


class DataLoaderShard(ElasticIteration, stock.DataLoaderShard):  # type: ignore[misc]
    """A prepared loader of which each rank reads its own part."""


class DataLoaderDispatcher(ElasticIteration, stock.DataLoaderDispatcher):  # type: ignore[misc]
    """A prepared loader that Accelerate would read on rank 0."""


def _stateful(loader: Any) -> Any:
    if not hasattr(loader, "load_state_dict"):
        raise NotElastic("a prepared loader", type(loader).__name__, *HAS_NO_STATE)
    return loader


@contextmanager
def _as_active_loader(loader: ElasticIteration) -> Generator[None]:
    """Register a loader with `gradient_state` in this context; scripts ask there whether a batch is the last."""
    state = GradientState()
    state._add_dataloader(loader)
    try:
        yield
    finally:
        if state.initialized:  # a script may have reset it
            state._remove_dataloader(loader)


def keep_iteration_when_skipping() -> None:
    """Wrap Accelerate's `skip_first_batches`, which makes a loader of its own class out of any prepared one."""
    SKIPPED_BATCHES.check()
    skip = stock.skip_first_batches

    @wraps(skip)
    def skip_first_batches(dataloader: Any, num_batches: int = 0) -> Any:
        if isinstance(dataloader, ElasticIteration):
            return dataloader.rank_loaders.skipping(num_batches, skip).for_script()
        return skip(dataloader, num_batches)

    replace_everywhere({id(skip): skip_first_batches})
