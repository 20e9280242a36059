"""Puts functions in front of the kernels of single operations, by `torch.library`. Other operations pay nothing."""

import warnings
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any

import torch

from elaswave.base.patches import Patch

KERNEL_OVERRIDES = Patch(
    name="kernel-overrides",
    reads=(
        "torch._C:{_dispatch_get_all_op_names, _dispatch_has_kernel_for_dispatch_key, _dispatch_key_for_device}",
        "torch._ops:OpOverload._schema",
    ),
    reason=(
        "`torch.library` puts a function in front of some kernels: of attention, to make the deterministic one faster; "
        "and, in an unedited script, of operations without a deterministic kernel."
    ),
    tested="torch",
    switch="`training.numerics=fast`.",
)

FLASH_ATTN = "flash_attn"  # in the namespaces of that package's operations, also of its builds on the Hub
DETERMINISTIC = "deterministic"  # the argument of their backward passes

Arguments = Mapping[str, Any]  # of one call, by name, with the defaults
Kernel = Callable[[Arguments], Any]


def operations_with_kernel(device_type: str, is_wanted: Callable[[str], bool]) -> Iterator[str]:
    """Yield the names of the wanted operations that have a kernel for this type of device.

    Names are like `aten::cumsum.out`; `is_wanted` gets them without the overload.
    """
    KERNEL_OVERRIDES.check()
    key = torch._C._dispatch_key_for_device(device_type)
    for name in torch._C._dispatch_get_all_op_names():
        if is_wanted(name.partition(".")[0]) and torch._C._dispatch_has_kernel_for_dispatch_key(name, key):
            yield name


def flash_attn_backwards(device_type: str) -> Iterator[str]:
    """Yield the names of the backward operations of the package flash-attn, as far as it is imported.

    That package ignores torch's deterministic mode, and is asked by an argument.
    """
    for name in operations_with_kernel(device_type, lambda name: FLASH_ATTN in name.partition("::")[0]):
        if any(argument.name == DETERMINISTIC for argument in _operation(name)._schema.arguments):
            yield name


def _operation(name: str) -> Any:
    namespace, _, rest = name.partition("::")
    packet, _, overload = rest.partition(".")
    return getattr(getattr(getattr(torch.ops, namespace), packet), overload or "default")


def present_kernel(name: str, device_type: str) -> Kernel:
    """Return the kernel that an operation has now; it stays callable while others are put in front of it."""
    key = torch._C._dispatch_key_for_device(device_type)
    kernel = torch.library.get_kernel(_operation(name), key)
    keys = torch.DispatchKeySet(getattr(torch.DispatchKey, key))
    parameters = _operation(name)._schema.arguments
    positional = [parameter.name for parameter in parameters if not parameter.kwarg_only]
    named = [parameter.name for parameter in parameters if parameter.kwarg_only]

    def call(arguments: Arguments) -> Any:
        options = {option: arguments[option] for option in named}
        return kernel.call_boxed(keys, *(arguments[parameter] for parameter in positional), **options)

    return call


class Overrides:
    """Replaces or wraps the kernels of single operations for one type of device, until `remove`."""

    def __init__(self, device_type: str) -> None:
        self._device_type = device_type
        self._libraries: list[torch.library.Library] = []

    def replace(self, name: str, kernel: Kernel) -> None:
        """Let `kernel` compute the operation `name`; it gets all arguments by name, with their defaults."""
        parameters = _operation(name)._schema.arguments
        defaults = {parameter.name: parameter.default_value for parameter in parameters}

        def by_names(*values: Any, **options: Any) -> Any:
            return kernel(defaults | dict(zip(defaults, values, strict=False)) | options)

        key = torch._C._dispatch_key_for_device(self._device_type)
        library = torch.library.Library(name.partition("::")[0], "IMPL")
        with warnings.catch_warnings(action="ignore"):  # torch tells that a kernel is overridden
            library.impl(_operation(name), by_names, key, allow_override=True)
        self._libraries.append(library)

    def wrap(self, name: str, wrapper: Callable[[str, Kernel, Arguments], Any]) -> None:
        """Put `wrapper` in front of an operation; it gets the name, the present kernel and each call's arguments."""
        self.replace(name, partial(wrapper, name, present_kernel(name, self._device_type)))

    def remove(self) -> None:
        self._libraries.clear()  # torch unregisters a library's kernels when it is freed
