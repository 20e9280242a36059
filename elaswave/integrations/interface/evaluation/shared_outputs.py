"""Forward passes in the evaluation loop of a framework or script, shared by the workers."""

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial, reduce
from itertools import islice
from operator import getitem
from typing import Any

import torch
from torch.utils._pytree import TreeSpec, tree_flatten, tree_unflatten

from elaswave.base.device import accelerator_generators
from elaswave.job import Job, loop_of
from elaswave.script.assigned import assigned
from elaswave.script.data.streams import NO_BATCH
from elaswave.script.loop.steps.evaluation import share_list
from elaswave.state import rng_resharding

BYTES_PER_S = 3e8  # estimated speed of exchanging outputs
FIXED_S = 2e-3  # and its fixed cost
PLAIN = bool | int | float | str | None
"""The types of arguments that count as constants of a call: with another value, it is another call."""


def _parts(value: Any, path: tuple[Any, ...] = ()) -> Iterator[tuple[tuple[Any, ...], Any]]:
    """Yield every part of a batch with its path, from the whole batch down to its tensors."""
    yield path, value
    if isinstance(value, Mapping | list | tuple):
        for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
            yield from _parts(part, (*path, key))


def _call_of(arguments: Any, batch: Any) -> tuple[list[Any], TreeSpec]:
    """Return a template of a call's arguments that fits other batches, with paths in place of this batch's parts.

    Raises LookupError if an argument is neither a plain value nor a part of the batch.
    """
    paths = {id(part): path for path, part in _parts(batch) if not isinstance(part, PLAIN)}
    leaves, spec = tree_flatten(arguments)
    return [leaf if isinstance(leaf, PLAIN) else paths[id(leaf)] for leaf in leaves], spec


def _arguments_for(batch: Any, call: tuple[list[Any], TreeSpec]) -> Any:
    """Return the arguments of a call for a batch. Raises LookupError if the batch has another structure."""
    leaves, spec = call
    return tree_unflatten([reduce(getitem, leaf, batch) if isinstance(leaf, tuple) else leaf for leaf in leaves], spec)


def callable_modules(module: torch.nn.Module) -> list[torch.nn.Module]:
    """Return the modules whose forward passes the workers may share: this one, and its children with parameters.

    A Lightning module's steps may call any of them. Metrics are left out, as they count their calls.
    """
    children = [child for child in module.children() if not hasattr(child, "compute")]
    return [module, *(child for child in children if list(child.parameters()))]


def sending_pays(took_s: float, size: int) -> bool:
    """Return whether sending an output of `size` bytes is estimated to be faster than computing it in `took_s`."""
    return took_s > FIXED_S + size / BYTES_PER_S


@dataclass(slots=True)
class OutputForm:
    """The structure of a call's first output, and whether the workers share such outputs.

    Attributes:
        is_cheap_to_send: whether sending the output takes less time than computing it.
        is_shared: whether the workers share such outputs; None until they have decided.
    """

    spec: TreeSpec
    devices: Sequence[torch.device | None]
    is_cheap_to_send: bool
    is_shared: bool | None = None


class SharedOutputs:
    """The forward passes of an evaluation loop of a framework or script, shared by the workers.

    Every worker goes through all batches, so the loop has the same results everywhere, also when workers are lost. But
    most time goes into the forward pass, which each does for some batches only: the first one shows how the loop calls
    the model, then all get each other's outputs. If a call can't be derived from the batch, or outputs take longer to
    send than to compute, every worker computes them itself.

    `all_take_part` says whether every worker runs the loop, which is certain once the loop has gathered something.
    """

    def __init__(
        self, job: Job, modules: Sequence[torch.nn.Module], to_device: Callable[[Any], Any], *, all_take_part: bool
    ) -> None:
        """Prepare to divide the forward passes of `modules` in an evaluation among workers, who share the outputs."""
        self._job = job
        self._modules = modules
        self._to_device = to_device
        self.all_take_part = all_take_part
        self._source: Iterator[Any] = iter(())
        self._prefetched = deque[Any]()
        self._batch_number = -1
        self._batch = NO_BATCH
        self._is_in_forward = False
        self._forms: dict[str, OutputForm | None] = {}  # by call; None if its outputs can't be shared
        self._received: dict[tuple[int, str], deque[Any]] = {}  # outputs, by batch number and call

    def iterate(self, batches: Iterable[Any]) -> Iterator[Any]:
        """Yield an evaluation's batches through a buffer, so that the workers can compute later batches in advance."""
        self._source = iter(batches)
        while self._peek(1):
            self._batch_number += 1
            yield self._prefetched.popleft()

    @property
    def is_last_batch(self) -> bool:
        return not self._peek(1)

    def _peek(self, count: int) -> list[Any]:
        """Return up to `count` next batches, which stay buffered until `iterate` yields them."""
        self._prefetched.extend(islice(self._source, max(0, count - len(self._prefetched))))
        return list(islice(self._prefetched, count))

    @contextmanager
    def for_batch(self, batch: Any) -> Generator[None]:
        """Patch the modules' `forward` in this context, so that it may return an output computed by another worker.

        The evaluation loop processes its latest batch in the context. `batch` is that batch on the device.
        """
        self._batch = batch
        self._received = {key: outputs for key, outputs in self._received.items() if key[0] >= self._batch_number}
        # Hooks of a sharded module gather its weights, so they must run with the forward pass that is shared.
        method = "forward" if loop_of(self._job).engine.computes_alone else "_call_impl"
        with ExitStack() as undo:
            for index, module in enumerate(self._modules):
                if method in vars(module):
                    undo.callback(setattr, module, method, vars(module)[method])
                else:
                    undo.callback(vars(module).pop, method, None)
                setattr(module, method, partial(self._forward, index, getattr(module, method)))
            yield

    def _forward(self, index: int, compute: Callable[..., Any], *args: Any, **more: Any) -> Any:
        """Return the output of a forward pass, from another worker where possible.

        This replaces `forward` of the module with this index; `compute` is the original method.
        """
        is_inference = not (self._is_in_forward or torch.is_grad_enabled() or self._modules[index].training)
        loop = loop_of(self._job)
        if not is_inference or loop.is_catching_up or not loop.is_between_batches:
            return compute(*args, **more)
        try:
            call = _call_of([args, more], self._batch)
        except LookupError:
            return compute(*args, **more)
        call_key = f"{index} {call}"
        compute_here = partial(loop.engine.compute_together, partial(compute, *args, **more))
        with assigned(self, _is_in_forward=True):
            with loop.replay.unrecorded():  # a new worker computes all outputs itself
                if call_key not in self._forms:
                    return self._compute_first_output(call_key, compute_here)
                form = self._forms[call_key]
                leaves = (
                    self._shared_output(call_key, form, compute, call)
                    if form is not None and self.all_take_part
                    else None
                )
            if form is None or leaves is None:
                return compute_here()
            pairs = zip(leaves, form.devices, strict=True)
            return tree_unflatten([leaf if device is None else leaf.to(device) for leaf, device in pairs], form.spec)

    def _compute_first_output(self, call_key: str, compute: Callable[[], Any]) -> Any:
        """Compute and time the first output of a call on this worker, and note whether such outputs can be shared.

        They can if they have only tensors and plain values, and the call draws no random numbers and changes no buffer.
        """
        random_states = rng_resharding.SavedStates([*rng_resharding.GLOBAL_GENERATORS, *accelerator_generators()])
        clock = self._job.member.recorder.clock
        buffers = [(buffer, buffer._version) for module in self._modules for buffer in module.buffers()]
        self._job.member.await_device()
        began_s = clock.monotonic()
        output = compute()
        self._job.member.await_device()
        took_s = clock.monotonic() - began_s
        leaves, spec = tree_flatten(output)
        is_plain = all(isinstance(leaf, torch.Tensor | PLAIN) for leaf in leaves)
        draws_random_numbers = bool(random_states.changed())
        self._forms[call_key] = None
        if is_plain and not draws_random_numbers and all(buffer._version == version for buffer, version in buffers):
            devices = [leaf.device if isinstance(leaf, torch.Tensor) else None for leaf in leaves]
            size = sum(leaf.nbytes for leaf in leaves if isinstance(leaf, torch.Tensor))
            self._forms[call_key] = OutputForm(spec, devices, sending_pays(took_s, size))
        return output

    def _shared_output(
        self, call_key: str, form: OutputForm, compute: Callable[..., Any], call: Any
    ) -> list[Any] | None:
        """Return the flattened output for the current batch; None if this worker has to compute it itself.

        If that output hasn't arrived yet, the workers compute one batch each, and exchange the outputs. `call` is the
        template of the arguments from `_call_of`, `call_key` its name, and `compute` the original forward method.
        """
        key = self._batch_number, call_key
        if not self._received.get(key):
            if form.is_shared is None:
                form.is_shared = self._job.on_main(lambda: form.is_cheap_to_send)
            if not form.is_shared:
                return None
            with rng_resharding.restoring(rng_resharding.GLOBAL_GENERATORS):
                self._exchange_outputs(call_key, form, compute, call)
        return self._received[key].popleft() if self._received.get(key) else None  # none in a step that is repeated

    def _exchange_outputs(self, call_key: str, form: OutputForm, compute: Callable[..., Any], call: Any) -> None:
        """Let each worker compute the call for one of the next batches, and receive the outputs of all."""
        loop = loop_of(self._job)
        first = self._batch_number
        batches = [self._batch, *self._peek(len(loop.workers.ids) - 1)]
        shared = share_list(loop, list(enumerate(batches, start=first)))
        for number, batch in shared:
            try:
                args, more = _arguments_for(batch if number == first else self._to_device(batch), call)
            except LookupError:
                shared.collect(None)
                continue
            leaves, spec = tree_flatten(compute(*args, **more))
            shared.collect(leaves if spec == form.spec else None)
        for number, leaves in enumerate(shared.collected[:: loop.assignment.pieces], start=first):
            self._received.setdefault((number, call_key), deque()).append(leaves)
