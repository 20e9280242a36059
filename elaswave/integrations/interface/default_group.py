"""Makes the group of a script's ranks torch's default process group.

A sharded model has a second group, that of the present workers. torch stores that one, and shows it only to the code
which divides a model among processes. Without such a model that code finds no group, so a script with its own DDP or
`ZeroRedundancyOptimizer` falls back.

The default process group exists from the import of the framework, or from the first `TrainingArguments`, until the
script ends. `dist.destroy_process_group()` does nothing. `dist.get_rank()` returns 0 on the main worker.
"""

import inspect
import itertools
import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from elaswave.base.foreign_code import signature_of
from elaswave.base.patches import Patch
from elaswave.base.unpickling import RestrictedUnpickler
from elaswave.communicator.process_group import ElasticProcessGroup
from elaswave.errors import NotElastic
from elaswave.integrations.interface.places import ScriptRegion
from elaswave.integrations.interface.process_group import OWN_GROUP_REFUSAL, RankGroup, asking_parallelism, present
from elaswave.integrations.interface.world import World
from elaswave.launch.worker.import_hooks import replace_everywhere
from elaswave.launch.worker.status import this_worker

DEFAULT_GROUP = Patch(
    name="default-group",
    replaces=(
        "torch.distributed.distributed_c10d:_World.default_pg",
        "torch.distributed.distributed_c10d:_unpickler",
        "torch.distributed:is_initialized",
        "torch.distributed:get_rank",
        "torch.distributed:destroy_process_group",
        "torch.distributed:all_gather_object",
        "torch.distributed:gather_object",
        "torch.distributed:broadcast_object_list",
        "torch.distributed:scatter_object_list",
    ),
    reads=(
        "sys:_getframe",
        "torch:_disable_dynamo",
        "torch._C._dynamo.eval_frame:{_FrameAction, _FrameExecStrategy, set_code_exec_strategy}",
        "torch.distributed.distributed_c10d:{_world, _register_process_group}",
    ),
    reason=(
        "The default group has the script's ranks, and outlasts a training. A group of a device mesh tells its own "
        "rank. A worker that has all batches of an evaluation sees no group. torch would unpickle objects, which come "
        "from peers and checkpoints. `torch.compile` fails in a group's methods, so it skips them."
    ),
    tested="torch",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)
PICKLING = ("all_gather_object", "gather_object", "broadcast_object_list", "scatter_object_list")
SAVES_ALONE = (
    "needs a sharded model, or else all ranks would write the same file",
    "call it on rank 0 with no_dist=True, and gather what the other ranks have first",
)


class NoStore(dist.Store):
    """The store of the ranks' group. They share none, so a backend that looked for its peers there would hang."""

    def _refuse(self, *_: Any) -> NoReturn:
        raise NotElastic("torch.distributed", "a further backend", *OWN_GROUP_REFUSAL)

    set = get = add = wait = check = compare_set = clone = _refuse  # type: ignore[assignment]


class DefaultGroup:
    """Decides which group is the default one for the code that asks.

    `has_framework` returns whether a framework trains in the present job, and not a loop of the script's own.
    """

    def __init__(self, world: World, has_framework: Callable[[], bool]) -> None:
        """Prepare to substitute the default process group of `torch.distributed`, and keep torch's own accessor."""
        self._world = world
        self._has_framework = has_framework
        self._stored: Any = vars(c10d._World)["default_pg"]
        self._store = NoStore()
        self._numbers = itertools.count()
        self._backend = "gloo"
        self._of_ranks: RankGroup | None = None
        self._is_named = False
        self._is_hidden: Callable[[], object] = bool  # `bool()` is false

    def install(self) -> None:
        """Patch `torch.distributed`, so that `_choose` picks the default group at each use; see `DEFAULT_GROUP`."""
        DEFAULT_GROUP.check()
        frames = torch._C._dynamo.eval_frame
        # A wrapper against tracing would add frames to those that tell who asks for a rank.
        for method in filter(inspect.isfunction, vars(RankGroup).values()):
            frames.set_code_exec_strategy(method.__code__, frames._FrameExecStrategy(*[frames._FrameAction.SKIP] * 2))
        self._of_ranks = RankGroup(self._world, self._of_workers)
        is_initialized = c10d.is_initialized
        replacements = {id(getattr(dist, name)): self._without_pickle(getattr(dist, name)) for name in PICKLING}
        replacements[id(is_initialized)] = wraps(is_initialized)(lambda: self._is_initialized())
        replacements[id(c10d.get_rank)] = _asking_group(c10d.get_rank)
        replacements[id(c10d.destroy_process_group)] = self._keeping_ranks(c10d.destroy_process_group)
        replace_everywhere(replacements)
        c10d.is_initialized = is_initialized  # torch's collectives work wherever there is a group
        c10d._World.default_pg = self._stored.getter(lambda _: self._choose())
        unpickler = c10d._unpickler
        c10d._unpickler = lambda file: (RestrictedUnpickler if self._has_framework() else unpickler)(file)  # type: ignore[assignment]

    def hide_until_named(self, condition: Callable[[], object]) -> None:
        """Let `is_initialized` return false while `condition` holds, until a framework calls `name_backend`."""
        self._is_hidden = lambda: not self._is_named and condition()

    def name_backend(self, device: torch.device, asked: str | None = None) -> str:
        """Set the backend name that the group reports to the one that the framework would choose, and return it."""
        self._is_named = True
        self._backend = asked or dist.Backend.default_device_backend_map.get(device.type, "gloo")
        if self._of_ranks is not None:
            self._describe(self._of_ranks)
        return self._backend

    def _of_workers(self) -> dist.ProcessGroup | None:
        """Return the default group that torch itself has stored, such as that of a sharded model's workers."""
        return self._stored.fget(c10d._world)

    def _choose(self) -> Any:
        """Return the default group for the code that is using `torch.distributed` now."""
        stored = self._of_workers()
        if asking_parallelism() or self._world.is_in_child:
            return stored
        is_of_framework = isinstance(stored, ElasticProcessGroup) and self._has_framework()
        if stored is not None and (not is_of_framework or self._world.place is ScriptRegion.ALONE):
            return stored
        group = self._of_ranks
        assert group is not None
        if group not in c10d._world.pg_names:  # torch forgets all groups whenever a sharded model gets other workers
            for forgotten in (group, *group.subgroups):
                self._register(forgotten)
        return group

    def _register(self, group: RankGroup) -> None:
        """Enter a group into torch's tables, as `init_process_group` would."""
        name: Any = f"ranks-{next(self._numbers)}"
        self._describe(group)
        c10d._world.pg_names[group] = name
        c10d._world.pg_to_tag[group] = f"ptd:{name}"
        c10d._world.tags_to_pg[f"ptd:{name}"] = [group]
        c10d._register_process_group(name, group)

    def _describe(self, group: RankGroup) -> None:
        """Enter a group's backend and member ranks into torch's tables."""
        backend = dist.Backend(self._backend)
        c10d._world.pg_map[group] = backend, self._store
        c10d._world.pg_backend_config[group] = str(c10d.BackendConfig(backend))
        c10d._world.pg_group_ranks[group] = {rank: index for index, rank in enumerate(group.members)}

    def _is_initialized(self) -> bool:
        """Return whether there is a default group. A worker that has the data of all ranks needs none.

        Raises NotElastic if `torch.distributed.checkpoint` would find none, and so save as the only process.
        """
        group = self._choose()
        if (
            group is None
            and asking_parallelism() == "torch.distributed.checkpoint.state_dict_saver"
            and not sys._getframe(2).f_locals.get("no_dist")  # `async_save` asks in any case
            and (this_worker.is_unedited or self._has_framework())
            and _has_other_ranks(self._world)
        ):
            raise NotElastic("torch.distributed.checkpoint", "save", *SAVES_ALONE)
        if group is not self._of_ranks:
            return group is not None
        return (_has_other_ranks(self._world) and not self._is_hidden()) or present.call is not None

    def _keeping_ranks(self, destroy: Callable[[Any], None]) -> Callable[..., None]:
        """Return a `destroy_process_group` that spares the group of all ranks, which a later training needs."""

        @wraps(destroy)
        def destroy_process_group(group: Any = None) -> None:
            assert self._of_ranks is not None
            if (group or self._choose()) is self._of_ranks:
                return
            destroy(group)
            if group in self._of_ranks.subgroups:
                self._of_ranks.subgroups.remove(group)

        return destroy_process_group

    def _without_pickle(self, plain: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap an object collective, so that it calls the `RankGroup` method of that name, which doesn't pickle."""
        group_index = [*signature_of(plain).parameters].index("group")

        @torch._disable_dynamo
        @wraps(plain)
        def collective(*arguments: Any, **options: Any) -> Any:
            group = (arguments[group_index] if len(arguments) > group_index else options.get("group")) or self._choose()
            return (getattr(group, plain.__name__) if isinstance(group, RankGroup) else plain)(*arguments, **options)

        return collective


def _has_other_ranks(world: World) -> bool:
    """Return whether other ranks have values that this worker lacks."""
    place = world.place
    return place is ScriptRegion.BATCH or (place is ScriptRegion.OUTSIDE and not world.collectives.has_all_batches)


def _asking_group(plain: Callable[[Any], int]) -> Callable[..., int]:
    """Return a `get_rank` that asks a given group. torch would look up the default group's rank among its members."""

    @wraps(plain, assigned=("__name__", "__qualname__", "__doc__"))
    def claim_rank(group: Any = None) -> int:  # `PASSING_ON` recognizes this frame by its name
        return group.rank() if isinstance(group, RankGroup | ElasticProcessGroup) else plain(group)

    return claim_rank
