"""Decides how a job reads a training loader that its framework doesn't divide, so that each rank has its own.

Each rank has its own loader:

- with the Trainer, if `get_train_dataloader` returns one that it has not prepared, has changed since, or has given a
  `DistributedSampler`;
- with Lightning and Fabric, if the loader has the script's own class or `__iter__`, or a `DistributedSampler`; or with
  `use_distributed_sampler=False`;
- with all three, for a stream; with a prepared one, only if it gives ranks 0 and 1 different first batches, and
  Accelerate doesn't dispatch it.
"""

import copy
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from elaswave.integrations.interface import catching_up, checkpointing, data_parallel
from elaswave.integrations.interface.launched import loading_as_rank, role, world
from elaswave.integrations.ranks.rank_data import RankData, rank_data_of
from elaswave.integrations.ranks.rank_loaders import compared
from elaswave.launch.worker import arrival
from elaswave.script.data.order import length_of
from elaswave.script.data.own_iteration import has_own_iteration, without_own_iteration
from elaswave.script.data.seeds import generators_of
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, SavedStates, restoring

__all__ = [
    "LoaderHook",
    "divides_itself",
    "has_own_iteration",
    "has_stream",
    "loader_of_job",
    "mark_generators",
    "sampler_of_present_rank",
    "unread_copy",
    "without_own_iteration",
]


class LoaderHook:
    """A script's function that makes its training loader, and that can be called again for other ranks.

    Args:
        mark: returns a function that undoes what a later call stores, so that the script keeps its own loader.
    """

    def __init__(self, make: Callable[[], Any], mark: Callable[[], Callable[[], None]] = lambda: lambda: None) -> None:
        self._make = make
        self._mark = mark
        self._random_states = SavedStates(GLOBAL_GENERATORS)

    def call_of_framework(self, call: Callable[[], Any]) -> Any:
        """Run the framework's own `call` of the function, and let later calls draw the same random numbers."""
        self._random_states = SavedStates(GLOBAL_GENERATORS)
        return call()

    @contextmanager
    def drawing_again(self) -> Generator[None]:
        """Give the global random generators the states of the framework's call in this context."""
        with restoring(GLOBAL_GENERATORS):
            self._random_states.restore()
            yield

    def for_script(self) -> Any:
        """Call the script's function again, with the random states of the framework's call, and return its loader."""
        with self.drawing_again():
            return self._make()

    def for_job(self) -> Any:
        """Make a further loader for the job, and undo what that call stores in the script's objects."""
        undo = self._mark()
        try:
            return unread_copy(self.for_script())
        finally:
            undo()


def has_stream(loader: Any) -> bool:
    return isinstance(loader, DataLoader) and isinstance(loader.dataset, IterableDataset)


def mark_generators(holders: Sequence[Any]) -> Callable[[], None]:
    """Snapshot the random generators that loaders or samplers hold, and return a function that restores them."""
    return SavedStates(generators_of(holders)).restore


def unread_copy(loader: Any) -> Any:
    """Return a shallow copy of a loader and of its stream, so that an iteration counts no epoch in the given ones."""
    copied = _shallow_copy(loader)
    if isinstance(copied, DataLoader):
        vars(copied)["_iterator"] = None  # persistent loader processes would keep their old rank
    if has_stream(copied):
        vars(copied)["dataset"] = _shallow_copy(loader.dataset)
    return copied


def _shallow_copy(thing: Any) -> Any:
    try:
        return copy.copy(thing)
    except TypeError, RecursionError:  # a generator, or a wrapper that passes all attributes on
        return thing


def loader_of_job(
    own: Any, hook: LoaderHook, set_epoch: Callable[[Any, int], None], *, group_size: int = 1, by_steps: bool = False
) -> Any:
    """Return a loader that reads every rank's own loader, given the one that the script has made for its `own` rank.

    That is a loader over `RankData`, unless a single rank can read `own` itself. `group_size` ranks get the same batch.
    `by_steps`: no number of epochs ends a training over data without a length.
    """
    ranks = world.job_size // group_size
    if ranks == 1 and (has_stream(own) or not has_own_iteration(own)):
        return own
    as_rank = partial(_alone_as_rank, group_size=group_size)
    rank = world.rank // group_size % ranks
    if _is_new_worker():  # its rank may have changed since the script asked
        with as_rank(rank):
            own = hook.for_script()
    with as_rank(rank):
        length = length_of(own)
    data = RankData(
        ranks=ranks,
        own_loader=own,
        own_rank=rank,
        reads_own=not _may_be_overwritten(),
        is_new_worker=_is_new_worker(),
        make=hook.for_job,
        as_rank=as_rank,
        set_epoch=set_epoch,
        length=length,
        may_start_over=by_steps and length is None,
    )
    return DataLoader(compared(data), batch_size=None)


def divides_itself(loader: DataLoader, group_size: int = 1) -> bool:
    """Return whether a stream gives other batches when it sees another rank."""
    hook = LoaderHook(lambda: loader)
    data = rank_data_of(loader_of_job(loader, hook, lambda *_: None, group_size=group_size))
    return data is not None and not data.are_alike


def sampler_of_present_rank(loader: Any) -> DistributedSampler | None:
    """Return the script's own `DistributedSampler` of a loader, set to the rank that the script sees; or None."""
    sampler: Any = loader.sampler if isinstance(loader, DataLoader) else None
    if type(sampler) is not DistributedSampler or sampler.num_replicas != world.size:
        return None
    return data_parallel.sampler_of_rank(sampler, world.rank, world.size)


def _is_new_worker() -> bool:
    """Return whether this process runs code that the other workers have already finished."""
    if (job := world.job_in_training) is not None:
        return catching_up.is_catching_up(job)
    return arrival.is_late() if (membership := world.interim_membership) is None else not membership.has_state


def _may_be_overwritten() -> bool:
    """Return whether a state transfer or a resume may overwrite a new loader's attributes with another rank's.

    A new worker and a resumed run get all values that the script has made since its first loop began.
    """
    job = role.job
    if job is None or not (job._has_begun or world.interim_membership is not None):
        return False
    return _is_new_worker() or checkpointing.may_resume(job)


@contextmanager
def _alone_as_rank(rank: int, group_size: int) -> Generator[None]:
    with role.working_alone(), loading_as_rank(rank, group_size):
        yield
