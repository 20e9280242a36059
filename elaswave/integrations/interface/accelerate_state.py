"""Accelerate's `PartialState` on the process group of a job's ranks. The Trainer reads it, too.

Its size and ranks are no constants here: a standby, a new main worker and a survivor with further batches change them.

`distributed_type` is `MULTI_GPU` or `MULTI_CPU`, `FSDP` with FSDP2, and for the script's own code `DEEPSPEED` with
ZeRO. A Trainer's `args.parallel_mode` is `DISTRIBUTED`. Each node has one local main process. A further `Accelerator`
shares the job if that has not trained yet. Otherwise it ends that training, and begins the next.
"""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from functools import partial, wraps
from types import SimpleNamespace
from typing import Any

from accelerate import Accelerator
from accelerate.state import AcceleratorState, DistributedType, PartialState
from accelerate.utils import operations

from elaswave.base.device import CPU
from elaswave.base.patches import Patch
from elaswave.integrations.interface.default_group import DefaultGroup
from elaswave.integrations.interface.divided_work import rank_for_part
from elaswave.integrations.interface.local_ranks import LocalRanks
from elaswave.integrations.interface.process_group import FrameworkCall, run_collective
from elaswave.integrations.interface.script_evaluations import ScriptEvaluations
from elaswave.integrations.interface.world import World
from elaswave.launch.worker.import_hooks import replace_everywhere

ACCELERATE_WORLD = Patch(
    name="accelerate-world",
    replaces=(
        "accelerate.state:PartialState._prepare_backend",
        "accelerate.state:PartialState.split_between_processes",
        "accelerate.state:AcceleratorState.__init__",
        "accelerate.accelerator:Accelerator.prepare_model",
        "accelerate.utils.operations:gather",
        "accelerate.utils.operations:gather_object",
        "accelerate.utils.operations:reduce",
    ),
    reads=("accelerate.state:AcceleratorState._shared_state",),
    reason=(
        "Accelerate would make a process group of fixed size, and wrap models in DDP. The state's `num_processes`, "
        "`process_index`, `local_process_index`, `distributed_type` and `backend` become properties. A worker that has "
        "all batches of an evaluation gathers as a single process. A Trainer's prepared loaders get a subclass, in "
        "whose loops it is one."
    ),
    tested="accelerate",
    switch=(
        "Don't import `elaswave.integrations` or `elaswave.auto`; for an unedited script, `ELASWAVE_OWN_PROCESSES=1`."
    ),
)
FSDP_PLUGIN = "fsdp_plugin"  # in the shared values of `AcceleratorState`
SET_LAST = "fork_launched"  # the last attribute that the constructor of `PartialState` sets


def install(world: World, group: DefaultGroup, local_ranks: LocalRanks, evaluations: ScriptEvaluations) -> None:
    """Patch Accelerate's states, so that they describe `world`, and use its process group."""
    ACCELERATE_WORLD.check()
    state: Any = PartialState
    prepare_backend = state._prepare_backend
    split = state.split_between_processes
    backend_name = "gloo"

    def prepare_no_backend(self: Any, cpu: bool = False, sagemaker_dp: bool = False, backend: Any = None) -> Any:
        """Let the constructor set up a single process on this worker's device, as the group is there already."""
        nonlocal backend_name
        backend_name = group.name_backend(self.device or (CPU if cpu else self.default_device), backend)
        chosen = prepare_backend(self, cpu, sagemaker_dp, backend)
        return (backend, DistributedType.NO) if chosen[1] is DistributedType.MULTI_CPU else chosen

    @contextmanager
    def split_between_processes(self: Any, inputs: Any, apply_padding: bool = False) -> Generator[Any]:
        """Yield this rank's part of the inputs; all of them while a rank has no worker."""
        if (rank := rank_for_part(world, evaluations, "split_between_processes")) is not None:
            self = SimpleNamespace(num_processes=world.size, process_index=rank, device=self.device)
            with split(self, inputs, apply_padding) as part:
                yield part
        else:
            with evaluations.evaluating():
                yield inputs

    state._prepare_backend = prepare_no_backend
    state.split_between_processes = split_between_processes
    # With several ranks, it would choose FSDP and store that distributed type.
    AcceleratorState.__init__ = world.alone()(AcceleratorState.__init__)
    Accelerator.prepare_model = world.alone()(Accelerator.prepare_model)
    kinds: tuple[Any, ...] = state, AcceleratorState
    for kind in kinds:
        kind.num_processes = answered_by(lambda: world.size)
        kind.process_index = answered_by(world.claim_rank)
        kind.local_process_index = answered_by(local_ranks.claim_local_rank)
        kind.distributed_type = _with_several_ranks(world, "distributed_type", _distributed_type)
        kind.backend = _with_several_ranks(world, "backend", lambda _: backend_name)
    _wrap_operations(world)


def answered_by(answer: Callable[[], Any]) -> property:
    """Return a property that calls `answer`, and ignores assignments.

    It replaces an attribute that a framework's constructor sets once.
    """
    return property(lambda _: answer(), lambda *_: None)


def _with_several_ranks(world: World, name: str, answer: Callable[[Any], Any]) -> property:
    """Return a property of a state that is `answer(state)` where there are several ranks, and else its stored value."""

    def read(state: Any) -> Any:
        stored = vars(state)
        if name not in stored:  # the state has been reset
            raise AttributeError(name)
        return answer(state) if SET_LAST in stored and world.size > 1 else stored[name]

    return property(read, lambda state, value: vars(state).update({name: value}))


def _distributed_type(state: Any) -> DistributedType:
    """Return the type that Accelerate would report with several processes: FSDP, or the one for the device."""
    if FSDP_PLUGIN in AcceleratorState._shared_state:
        return DistributedType.FSDP
    return DistributedType.__members__.get(f"MULTI_{state.device.type.upper()}", DistributedType.MULTI_GPU)


def _wrap_operations(world: World) -> None:
    """Wrap Accelerate's `gather`, `gather_object` and `reduce` in `run_collective`, which allows uneven parts."""
    plain_gather, plain_gather_object, plain_reduce = operations.gather, operations.gather_object, operations.reduce

    def gather(tensor: Any) -> Any:
        call = FrameworkCall("accelerator.gather", takes_uneven_parts=True)
        gather_tensor = partial(run_collective, world, call, plain_gather)
        return operations.recursively_apply(gather_tensor, tensor, error_on_other_type=world.size > 1)

    def gather_object(object: Any) -> Any:
        return run_collective(world, FrameworkCall("gather_object"), plain_gather_object, object)

    def reduce(tensor: Any, reduction: str = "mean", scale: float = 1.0) -> Any:
        """Run Accelerate's `reduce` on each tensor through the job's collectives; like it, never return the input."""

        def reduce_one(part: Any) -> Any:
            collective = partial(plain_reduce, reduction=reduction, scale=scale)
            result = run_collective(world, FrameworkCall("accelerator.reduce"), collective, part)
            return part.clone() if result is part else result

        return operations.recursively_apply(reduce_one, tensor, error_on_other_type=True)

    pairs: Any = (plain_gather, gather), (plain_gather_object, gather_object), (plain_reduce, reduce)
    replace_everywhere({id(plain): wraps(plain)(wrapper) for plain, wrapper in pairs})
