"""Elastic training for Lightning Fabric, through its strategy: the script's loop sees one batch at a time."""

import copy
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Self
from weakref import WeakSet

import torch
from lightning_utilities.core.rank_zero import rank_zero_only
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from elaswave.base.patches import Patch
from elaswave.integrations.interface import checkpointing, data_parallel, launched
from elaswave.integrations.interface.launched import rank_loading, role, world
from elaswave.integrations.interface.loops.batchwise import BatchwiseTraining
from elaswave.integrations.interface.loops.loop_checks import check_script_state
from elaswave.integrations.interface.loops.prepared_loader import Loader
from elaswave.integrations.interface.own_loaders import (
    LoaderHook,
    has_own_iteration,
    loader_of_job,
    sampler_of_present_rank,
)
from elaswave.integrations.lightning.package import (
    Fabric,
    MisconfigurationException,
    _set_sampler_epoch,
    _update_fabric_loader,
    of_fabric,
)
from elaswave.integrations.lightning.world import InWorld, name_backend, run_reduction, seed_of_lightning
from elaswave.job import Job
from elaswave.state.rng_resharding import GLOBAL_GENERATORS, restoring

FABRIC_SCHEDULER = Patch(
    name="fabric-scheduler",
    replaces=("lightning.fabric.utilities.rank_zero:rank_zero_only.rank",),
    reason="The worker that logs changes after a failure. The scheduler gets a subclass that steps once in a step.",
    tested="lightning",
    switch="As lightning-connectors.",
)

POSITION_KEY = "elaswave"  # position of the training in a checkpoint


class PreparedLoader:
    """A proxy of the loader that Fabric has made for a rank, whose batches come from the job. Fabric wraps it."""

    __slots__ = ("__dict__", "__loops", "__weakref__")  # Fabric's wrapper copies the `__dict__`, and may be pickled

    def __init__(self, of_rank: DataLoader, loops: Loader) -> None:
        vars(self).update(vars(of_rank))  # Fabric's wrapper copies them from there
        self.__loops = loops

    def __getattr__(self, name: str) -> Any:
        return getattr(self.__loops.loader, name)

    def __reduce__(self) -> Any:
        """Let a pickle or a copy be the rank's plain loader, without the job."""
        return copy.copy, (self.__loops.share_of(self.__loops.wait_for_data_rank()).loader,)

    def __len__(self) -> int:
        return len(self.__loops)

    def __iter__(self) -> Iterator[Any]:
        return self.__loops.iterate()


class RankShare:
    """A rank's part of an evaluation, from Fabric's own sampler."""

    def __init__(self, loader: DataLoader, rank: int, ranks: int) -> None:
        """Shard an evaluation loader for process `rank` of `ranks` with Fabric's sampler, unless it is a stream."""
        self.loader: Any = loader
        self._rank = rank
        # A stream may divide itself by rank, so its persistent loader processes can't be reused.
        if isinstance(loader.dataset, IterableDataset):
            self.loader = copy.copy(loader)
            vars(self.loader)["_iterator"] = None
        elif ranks > 1:
            self.loader = _update_fabric_loader(
                loader, Fabric._get_distributed_sampler(loader, num_replicas=ranks, rank=rank)
            )

    def __len__(self) -> int:
        return len(self.loader)

    def batches(self, epoch: int) -> Iterator[Any]:
        _set_sampler_epoch(self.loader, epoch)
        is_stream = isinstance(self.loader.dataset, IterableDataset)
        return rank_loading.load_as_rank(self.loader, self._rank) if is_stream else iter(self.loader)


class WithoutSynchronization:
    """Serves `fabric.no_backward_sync`, which has nothing to turn off in a model without DDP."""

    def no_backward_sync(self, module: Any, enabled: bool) -> AbstractContextManager[None]:
        return nullcontext()


class FabricStrategy(InWorld, of_fabric.DDPStrategy):
    """A strategy that makes Fabric elastic: clipping, optimizers and schedulers wait until a step is complete.

    Args:
        accumulate: batches per step for each worker that the job starts with.
        job: the job to train in; by default a new one, which ends with the script.
    """

    broadcast_name = "fabric.broadcast"

    def __init__(self, accumulate: int = 1, job: Job | None = None, **more: Any) -> None:
        FABRIC_SCHEDULER.check()
        launched.check_launcher()
        check_script_state(job, is_sharded=False)
        super().__init__(**more)
        self._backward_sync_control: Any = WithoutSynchronization()
        self.job = launched.hold_job(job, seed_of_lightning())
        self.__training = BatchwiseTraining(
            self.job, accumulate, "fabric.backward", epoch_limit=data_parallel.limit_by_samples, divides_loss=False
        )
        self.__was_optimizer_called = False
        self.__training.was_step_skipped = lambda: self.__was_optimizer_called
        self.__training.sets_epoch = lambda loader, workers: False
        self.__training.dealt_out = data_parallel.dealt_by_samples
        self.__asks_for_sampler = False
        self.__divided = WeakSet[DataLoader]()  # the loaders that Fabric's sampler would divide
        self.__training.reading.loader_of_job = self.__loader_of_job
        self.__samplers = WeakSet[Any]()  # the samplers that Fabric has made for this rank
        role.follow_job(self.job, self.__update_role)
        self.__update_role()

    def __reduce__(self) -> Any:
        """Let a pickle be Fabric's own strategy, without the job. Every module that is set up holds its strategy."""
        return copy.copy, (of_fabric.DDPStrategy(self.accelerator, self.parallel_devices, precision=self.precision),)

    def __deepcopy__(self, _: Any) -> Self:
        """Return this strategy, as a copy of a module belongs to the same job."""
        return self

    def __update_role(self) -> None:
        """Give `rank_zero_only` and the samplers this worker's present rank. Only the main worker logs as rank 0."""
        rank_zero_only.rank = 0 if role.is_main() else world.rank or 1
        for sampler in self.__samplers:
            sampler.rank = world.rank % sampler.num_replicas

    def _set_world_ranks(self) -> None:
        """Name the backend, now that the device is known. The ranks are those of `world`."""
        name_backend(self)

    def _setup_distributed(self) -> None:
        """Do nothing, as the process group is there."""

    def teardown(self) -> None:
        of_fabric.Strategy.teardown(self)

    @property
    def is_global_zero(self) -> bool:
        """Whether this worker logs and writes; if it is lost, another one does."""
        return role.claim_main_task()

    def all_reduce(self, tensor: Any, group: Any = None, reduce_op: Any = "mean") -> Any:
        return run_reduction(super().all_reduce, tensor, group, reduce_op)

    def reduce_boolean_decision(self, decision: bool, all: bool = True) -> bool:
        """Return whether all ranks, or any, have passed true. This also works where one worker has all the data."""
        return bool(
            self.all_reduce(torch.tensor(int(decision), device=self.root_device), None, "min" if all else "max")
        )

    @property
    def is_whole(self) -> bool:
        """Whether the last `backward` has completed a step; otherwise clipping and optimizers do nothing."""
        return self.__training.is_step_complete

    def setup_module(self, module: Any) -> Any:
        self.__training.keep(module, has_wrapper=True)
        return module

    def setup_optimizer(self, optimizer: Any) -> Any:
        self.__training.keep(optimizer)
        return optimizer

    def setup_module_and_optimizers(self, module: Any, optimizers: Any, scheduler: Any = None) -> Any:
        """Let the job keep module, optimizers and scheduler, and make the scheduler step only after a complete step."""
        module, optimizers, _ = super().setup_module_and_optimizers(module, optimizers)
        if scheduler is not None:
            self.__training.keep(scheduler)
            kind = type(scheduler)
            training = self.__training

            def step(instance: Any, *args: Any, **more: Any) -> None:
                """Step once per step, however many batches this worker computes."""
                if training.is_step_complete:
                    kind.step(instance, *args, **more)

            # A pickle or a copy is a plain scheduler.
            methods = {"step": step, "__reduce__": lambda instance: (object.__new__, (kind,), vars(instance))}
            scheduler.__class__ = type(kind.__name__, (kind,), {"__module__": kind.__module__, **methods})
        return module, optimizers, scheduler

    @property
    def distributed_sampler_kwargs(self) -> Any:
        """Return None, so that `process_dataloader` gets the script's own loader, and mark that one to be divided.

        Fabric reads this unless the script has said that a loader is not to be divided.
        """
        self.__asks_for_sampler = True

    def process_dataloader(self, dataloader: DataLoader) -> Any:
        """Return the loader with Fabric's sampler for this rank, whose loops get their batches from the job."""
        is_divided = self.__asks_for_sampler and not isinstance(dataloader.sampler, DistributedSampler)
        self.__asks_for_sampler = False
        ranks = self.__training.data_ranks if is_divided else 1
        loops = Loader(
            self.__training, dataloader, self.__on_batch, lambda whole, rank, _: RankShare(whole, rank, ranks)
        )
        of_rank = dataloader
        if ranks > 1 and not loops.is_stream:
            self.__divided.add(dataloader)
            # The job also trains with loaders that Fabric can't divide, such as those of an endless sampler.
            with suppress(TypeError, MisconfigurationException), restoring(GLOBAL_GENERATORS):
                sampler = Fabric._get_distributed_sampler(dataloader, num_replicas=ranks, rank=loops.data_rank)
                of_rank = _update_fabric_loader(dataloader, sampler)
                self.__samplers.add(sampler)
        return PreparedLoader(of_rank, loops)

    def __loader_of_job(self, given: DataLoader) -> DataLoader:
        """Return the loader whose batches the job shares out: the script's, unless each rank needs its own."""
        is_divided = given in self.__divided
        if is_divided and not has_own_iteration(given):
            return given

        def of_present_rank() -> DataLoader:
            """Return the script's loader with the distributed sampler of the rank that is being loaded for."""
            if is_divided:
                return RankShare(given, world.rank % world.size, world.size).loader
            sampler = sampler_of_present_rank(given)
            return given if sampler is None else _update_fabric_loader(given, sampler)

        return loader_of_job(of_present_rank(), LoaderHook(of_present_rank), _set_sampler_epoch)

    def __on_batch(self, batch: Any) -> Any:
        self.__update_role()
        return batch

    def backward(self, tensor: torch.Tensor, module: Any, *args: Any, **more: Any) -> None:
        plain_backward = super().backward
        self.__training.backward(tensor, lambda loss: plain_backward(loss, module, *args, **more))
        self.__was_optimizer_called = False
        self.__update_role()

    def clip_gradients_norm(self, *args: Any, **more: Any) -> Any:
        if not self.__training.is_step_complete:
            return None
        return self.__training.norm_before_clipping(super().clip_gradients_norm(*args, **more))

    def clip_gradients_value(self, *args: Any, **more: Any) -> Any:
        return super().clip_gradients_value(*args, **more) if self.__training.is_step_complete else None

    def optimizer_step(self, optimizer: Any, **more: Any) -> Any:
        self.__was_optimizer_called = self.__training.is_step_complete
        return super().optimizer_step(optimizer, **more) if self.__training.is_step_complete else None

    def save_checkpoint(self, path: Any, state: dict[str, Any], *args: Any, **more: Any) -> None:
        self.write_state(path, {**state, POSITION_KEY: self.__training.position.state()}, *args, **more)

    def write_state(self, *args: Any, **more: Any) -> None:
        """Write a checkpoint that has the job's position added already. The sharded strategy overrides this."""
        super().save_checkpoint(*args, **more)

    def read_state(self, *args: Any, **more: Any) -> dict[str, Any]:
        return super().load_checkpoint(*args, **more)

    def load_checkpoint(self, *args: Any, **more: Any) -> dict[str, Any]:
        """Load a checkpoint, and before the first training loop also resume from the position that is stored in it."""
        self.__training.check_can_resume()
        checkpoint = self.read_state(*args, **more)
        if (position := checkpoint.pop(POSITION_KEY, None)) is not None and not checkpointing.has_entered(self.job):
            self.__training.position.resume(position)
        return checkpoint
