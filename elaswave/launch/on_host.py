"""An understudy has no accelerator of its own: its tensors lie on the host, and say that they are on the device.

A process that has used an accelerator can't be forked, and the understudy doesn't know yet which device will be free.
When it gets a rank, its tensors move there.
"""

import gc
import os
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch.distributed.device_mesh import DeviceMesh
from torch.overrides import TorchFunctionMode, _get_current_function_mode_stack, _pop_mode, _push_mode
from torch.utils._pytree import tree_leaves

from elaswave.base import device as devices
from elaswave.base.device import CPU, VISIBLE
from elaswave.launch.exit_report import this_worker
from elaswave.launch.launch_settings import COUNTS_WITH_NVML

ON_DEVICE_MARK = "_elaswave_is_on_device"  # attribute of a storage


class DeviceNeeded(BaseException):
    """The script needs the real device. It must not catch this, as it would go another way than on the workers."""


class OnHost(TorchFunctionMode):
    """Computes on the host what is meant for `device`, and marks the memory of the results."""

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self.device = device
        self.visible_devices = os.environ.get(VISIBLE, "")
        self.device_count = torch.accelerator.device_count()
        self.patches = ExitStack()
        self.before_move: Callable[[], None] = lambda: devices.enter(device, exactly=False, replaces=True)
        self.wait_for_rank: Callable[[], object] = lambda: None
        answers = {"device": device, "is_cpu": False, "is_cuda": device.type == "cuda"}
        self._pretended_attributes = {getattr(torch.Tensor, name).__get__: answer for name, answer in answers.items()}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = dict(kwargs or {})
        name = getattr(func, "__name__", "")
        if func in self._pretended_attributes and _is_marked(args[0]):
            return self._pretended_attributes[func]
        if func in (torch.Tensor.backward, torch.autograd.backward):  # autograd would start threads for the device
            return None
        if func is torch.autograd.grad:
            return tuple(self.__torch_function__(torch.zeros_like, (), (leaf,)) for leaf in tree_leaves(args[1]))
        if name == "pin_memory":
            return args[0]
        if name in ("to", "type_as", "cpu", self.device.type) and isinstance(args[0], torch.Tensor):
            return self._converted(name, args[0], args[1:], kwargs)
        if func is torch.device or name in ("__get__", "__set__", "_parse_to"):
            return func(*args, **kwargs)
        inputs = [leaf for leaf in tree_leaves((args, kwargs)) if isinstance(leaf, torch.Tensor)]
        is_on_device = any(map(_is_marked, inputs))
        if kwargs.get("device") is not None and (is_on_device := self._means_device(kwargs["device"])):
            kwargs["device"] = CPU
        results = func(*args, **kwargs)
        return _mark_on_device(results, inputs) if is_on_device else results

    def _means_device(self, device: Any) -> bool:
        return isinstance(device, int) or torch.device(device).type == self.device.type

    def _converted(self, name: str, tensor: torch.Tensor, args: Any, kwargs: dict[str, Any]) -> torch.Tensor:
        """A tensor on another device or of another type; between host and device, that is a copy."""
        other = next((value for value in (*args, *kwargs.values()) if isinstance(value, torch.Tensor)), None)
        if name in ("cpu", self.device.type):
            target = CPU if name == "cpu" else self.device
            dtype = None
        elif other is not None:
            target = self.device if _is_marked(other) else other.device
            dtype = other.dtype
        else:
            target, dtype, *_ = torch._C._nn._parse_to(*args, **{key: kwargs[key] for key in kwargs if key != "copy"})
        is_on_device = _is_marked(tensor) if target is None else self._means_device(target)
        must_copy = kwargs.get("copy", False) or is_on_device != _is_marked(tensor)
        memory_format = kwargs.get("memory_format", torch.preserve_format)
        result = tensor.to(CPU if is_on_device else target, dtype, copy=must_copy, memory_format=memory_format)
        return _mark_on_device(result, [tensor]) if is_on_device else result


def _storage_of(tensor: torch.Tensor) -> torch.UntypedStorage | None:
    is_plain = type(tensor).__torch_dispatch__ is torch.Tensor.__torch_dispatch__ and tensor.layout is torch.strided
    return tensor.untyped_storage() if is_plain else None


def _is_marked(tensor: torch.Tensor) -> bool:
    return hasattr(_storage_of(tensor), ON_DEVICE_MARK)


def _mark_on_device(results: Any, inputs: list[torch.Tensor]) -> Any:
    """New memory is on the device; that of an input, as in `on_cpu.copy_(on_device)`, stays where it is."""
    input_storages = [_storage_of(tensor) for tensor in inputs]
    for tensor in tree_leaves(results):
        storage = _storage_of(tensor) if isinstance(tensor, torch.Tensor) else None
        if storage is not None and not any(storage is other for other in input_storages):
            setattr(storage, ON_DEVICE_MARK, True)
    return results


_mode: OnHost | None = None


def begin() -> None:
    """Call this in an understudy as soon as torch is imported; without an accelerator it does nothing."""
    global _mode
    os.environ.setdefault(COUNTS_WITH_NVML, "1")  # else `is_available` starts CUDA
    accelerator = torch.accelerator.current_accelerator(check_available=True)
    if accelerator is None or (accelerator.type != "cuda" and torch.accelerator.device_count() > 1):
        return  # only with CUDA can any device get the number 0, which the script has seen
    _mode = OnHost(torch.device(accelerator.type, 0))
    for owner, name, stand_in in [
        (torch.cuda, "_lazy_init", _refuse_device),
        (torch.optim.Optimizer, "_accelerator_graph_capture_health_check", lambda _: None),  # asks for a stream
        (DeviceMesh, "__init__", _waiting_for_rank(_mode, DeviceMesh.__init__)),
    ]:
        _mode.patches.callback(setattr, owner, name, getattr(owner, name, None))
        setattr(owner, name, stand_in)
    _push_mode(_mode)
    this_worker.is_on_host = True


def _refuse_device() -> None:
    raise DeviceNeeded("the script needs CUDA itself, which the understudy must not start")


def _waiting_for_rank(mode: OnHost, create_mesh: Callable[..., None]) -> Callable[..., None]:
    """A device mesh is the beginning of every sharded model, whose tensors can't be moved later."""

    def wait_and_create(*arguments: Any, **options: Any) -> None:
        mode.wait_for_rank()
        create_mesh(*arguments, **options)

    return wait_and_create


def before_sharding(wait_for_rank: Callable[[], object]) -> None:
    """Have `wait_for_rank` called before the script shards a model; it returns when the tensors have moved."""
    assert _mode is not None
    _mode.wait_for_rank = wait_for_rank


def before_move(enter_device: Callable[[], None]) -> None:
    """Have `enter_device` called before the tensors move, in place of the default way to choose the device."""
    assert _mode is not None
    _mode.before_move = enter_device


def end(local_rank: int) -> None:
    """The understudy has got a rank, and has left its copy: put all tensors where they say that they are."""
    global _mode
    mode = _mode
    _mode = None
    if mode is None:
        return
    for other in reversed([_pop_mode() for _ in _get_current_function_mode_stack()]):
        if other is not mode:
            _push_mode(other)
    mode.patches.close()
    if mode.device_count > 1:
        os.environ[VISIBLE] = devices.visible_device_name(mode.visible_devices, mode.device_count, local_rank)
    mode.before_move()
    tensors = [
        candidate
        for candidate in gc.get_objects()
        if issubclass(type(candidate), torch.Tensor) and _is_marked(candidate)
    ]
    gradients = [(tensor, tensor.grad) for tensor in tensors if tensor.is_leaf and tensor.grad is not None]
    moved = dict[int, Any]()  # by the id of a storage: itself, so that the id stays its own, and its copy
    tensors += [gradient for _, gradient in gradients]
    for tensor in {id(tensor): tensor for tensor in tensors}.values():  # each one once
        _move(tensor, mode.device, moved)
    for tensor, gradient in gradients:
        tensor.grad = gradient
    this_worker.is_on_host = False  # last, so that the agent learns of a failure in the move


def _move(tensor: torch.Tensor, device: torch.device, moved: dict[int, Any]) -> None:
    """In place, as the script, its optimizers and its hooks hold the tensor; views of one memory stay that."""
    storage = tensor.untyped_storage()
    if id(storage) not in moved:
        moved[id(storage)] = storage, torch.empty(0, dtype=torch.uint8).set_(storage).to(device).untyped_storage()
    on_device = torch.empty(0, dtype=tensor.dtype, device=device)
    on_device.set_(moved[id(storage)][1], tensor.storage_offset(), tensor.shape, tensor.stride())
    backward_hooks = tensor._backward_hooks
    accumulate_hooks = tensor._post_accumulate_grad_hooks
    torch._C._swap_tensor_impl(tensor, on_device.requires_grad_(tensor.requires_grad))
    if backward_hooks is not None:
        tensor._backward_hooks = backward_hooks
    if accumulate_hooks is not None:
        tensor._post_accumulate_grad_hooks = accumulate_hooks
