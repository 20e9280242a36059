"""What can be read from a script's optimizer, and from an object that it saves; nothing is changed."""

import hashlib
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

import torch
from torch.optim import Optimizer

from elaswave.launch.restarts.resumes import Fingerprint

SAMPLES = 64  # values of each parameter
UNREADABLE = (AttributeError, LookupError, RuntimeError, TypeError, ValueError)
"""The errors that unusual optimizers and tensors raise when they are read; reading them must not end a script."""
VALUES_MAX = 200_000  # of a saved object, which may be a whole data set


def parameters_of(optimizer: Optimizer) -> Iterator[torch.Tensor]:
    return (parameter for group in getattr(optimizer, "param_groups", ()) for parameter in group["params"])


def local_shard(tensor: torch.Tensor) -> torch.Tensor:
    """Return this rank's local shard of a tensor: any other operation on a DTensor might wait for the other ranks."""
    with torch.no_grad():
        return getattr(tensor, "to_local", tensor.detach)().detach()


def fingerprint_of(optimizer: Optimizer, parameters: Sequence[torch.Tensor]) -> Fingerprint:
    """Return a digest of samples of these parameters, with whether the optimizer has state, and its step count.

    It tells which checkpoint a restarted script has loaded.
    """
    samples = defaultdict[object, list[torch.Tensor]](list)  # joined, so that a device is not waited for each time
    for tensor in map(local_shard, parameters):
        stride = tensor.numel() // SAMPLES | 1  # odd, so that it passes through the columns of a matrix
        samples[tensor.device, tensor.dtype].append(tensor.reshape(-1)[::stride].clone())
    digest = hashlib.sha256()
    for parts in samples.values():
        digest.update(torch.cat(parts).cpu().view(torch.uint8).numpy().tobytes())
    state = next(filter(None, map(optimizer.state.get, parameters)), {})
    counter = state.get("step", 0) if isinstance(state, dict) else 0
    counter = int(local_shard(counter) if isinstance(counter, torch.Tensor) else counter)
    return Fingerprint(weights=digest.hexdigest()[:16], has_state=bool(state), counter=counter)


def is_empty_step(optimizer: Optimizer) -> bool:
    """Return whether an optimizer's learning rates and gradients are all zero.

    Distributed checkpoints create an optimizer's state by such a step.
    """
    if any(group.get("lr", 1) for group in optimizer.param_groups):
        return False
    gradients = (parameter.grad for parameter in parameters_of(optimizer))
    return not any(gradient is not None and local_shard(gradient).any() for gradient in gradients)


def tensors_in(content: object) -> Iterator[torch.Tensor]:
    """Yield the tensors within nested dicts, lists, tuples and modules, looking at up to `VALUES_MAX` values."""
    waiting = deque([content])
    room = VALUES_MAX
    while waiting:
        value = waiting.popleft()
        children: Iterable[object] = ()
        if isinstance(value, torch.Tensor):
            yield value
        elif isinstance(value, torch.nn.Module):
            children = value.parameters()
        elif isinstance(value, dict | list | tuple):
            children = value.values() if isinstance(value, dict) else value
        taken = list(islice(children, room // 2))  # one long list leaves room for its neighbours
        room -= len(taken)
        waiting.extend(taken)


def addresses_of(tensors: Iterable[torch.Tensor]) -> set[int]:
    """Return the memory addresses of tensors.

    A `state_dict` has other objects than its model, at the same addresses.
    """
    addresses = set[int]()
    for tensor in tensors:
        with suppress(*UNREADABLE):  # it has no storage of its own
            addresses.add(local_shard(tensor).data_ptr())
    return addresses - {0}
