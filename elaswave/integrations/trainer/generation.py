"""Generation with a sharded model.

A sharded forward pass needs all workers, but each generates another number of tokens, or none if its result is kept.
So all gather the unsharded weights first, as TRL does with ZeRO-3, and then each generates by itself.
"""

import functools
from collections.abc import Generator, Iterable
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import WeakKeyDictionary

from torch import nn
lazy from torch.distributed.fsdp import FSDPModule

from elaswave.errors import NotElastic
from elaswave.integrations.trainer.progress import other_modules
from elaswave.integrations.trainer.steps import StepAbandoned
from elaswave.job import Job, loop_of
from elaswave.state.placeholders import is_sharded
lazy from elaswave.engines.sharded.gathered_parameters import is_gathered


@dataclass(slots=True)
class UnshardState:
    """Whether a sharded model's weights are gathered at present, and what its blocks do otherwise.

    Attributes:
        reshards: whether the blocks free their weights after each forward pass, while the model is not gathered.
        is_whole: whether the model has its unsharded weights.
    """

    reshards: bool
    is_whole: bool = False


_sharded = WeakKeyDictionary[nn.Module, UnshardState]()
_is_refused = ContextVar("is_refused", default=False)


@contextmanager
def without_generation() -> Generator[None]:
    """Refuse a sharded model's `generate` in this context, where each rank may decide for itself whether to call it."""
    token = _is_refused.set(True)
    try:
        yield
    finally:
        _is_refused.reset(token)


def prepare_generation(model: Any, job: Job, *, reshards: bool) -> None:
    """Make a sharded model's `generate` gather the unsharded weights first, so all workers must call it together."""
    if model in _sharded:
        return
    gathering = _sharded[model] = UnshardState(reshards)
    if not hasattr(model, "generate"):
        return
    plain_generate = model.generate

    @functools.wraps(plain_generate)
    def generate(*args: Any, **options: Any) -> Any:
        """Gather the weights and generate; raise NotElastic where not all workers would call this together."""
        if _is_gathered_by_script(model):
            return plain_generate(*args, **options | {"synced_gpus": False})
        if (
            (loop_of(job).status.is_computing or _is_refused.get())
            and not gathering.is_whole
            and not loop_of(job).replay.is_on
        ):
            reason = "generates in training_step, which if sharded is elastic only in GRPO, RLOO and distillation"
            remedy = "generate in a callback, or leave the model unsharded"
            raise NotElastic("trainer", type(model).__name__, reason, remedy)
        with _gathered(job, [model]):
            return plain_generate(*args, **options | {"synced_gpus": False})

    model.generate = generate


def _is_gathered_by_script(model: nn.Module) -> bool:
    """Return whether the script has gathered all of a model's sharded parameters, as by `GatheredParameters`."""
    return any(map(is_gathered, model.parameters())) and not any(map(is_sharded, model.parameters()))


def unsharded_weights(trainer: Any, job: Job) -> AbstractContextManager[None]:
    """Gather the unsharded weights of a trainer's models, so that forward passes here need no other worker.

    All workers must enter this context together.

    Raises StepAbandoned if a worker has failed: nothing must be generated or kept with what was gathered.
    """
    return _gathered(job, [trainer.model, *other_modules(trainer).values()] if trainer.model in _sharded else ())


@contextmanager
def _gathered(job: Job, models: Iterable[nn.Module]) -> Generator[None]:
    """Give these sharded models their unsharded weights in this context. All workers must enter it together.

    Raises StepAbandoned if a worker has failed, as the gathered weights are then invalid.
    """
    models = [model for model in models if model in _sharded and not _sharded[model].is_whole]
    with ExitStack() as stack:
        for model in models:
            stack.callback(_set_whole, model, is_whole=False)
            _set_whole(model, is_whole=True)
        if models:
            engine: Any = loop_of(job).engine
            engine.collectives.communicate(engine.confirm_results)  # a device has only queued the gathers
            if engine.has_lost_member or engine.loop.status.step_is_abandoned:
                raise StepAbandoned
        yield


def _set_whole(model: nn.Module, *, is_whole: bool) -> None:
    """Gather a model's unsharded weights and keep them across forward passes, or with `is_whole=False` free them."""
    gathering = _sharded[model]
    gathering.is_whole = is_whole
    for module in model.modules():
        if not isinstance(module, FSDPModule):
            continue
        if module is not model:  # the root keeps its weights after a forward pass in any case
            module.set_reshard_after_forward(gathering.reshards and not is_whole, recurse=False)
        if is_whole:
            module.unshard()
        else:
            module.reshard()
