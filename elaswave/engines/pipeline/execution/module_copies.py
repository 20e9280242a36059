"""Copies of the script's modules for computation: they have their own modes, buffers and attributes, but its hooks."""

import copy
import hashlib
import inspect
from collections.abc import Callable, Container, Generator, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import accumulate
from types import TracebackType
from typing import Any, NamedTuple, Self

import torch
from torch import nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy
from torch.nn.utils.parametrizations import _SpectralNorm
from torch.nn.utils.spectral_norm import SpectralNorm
from torch.overrides import TorchFunctionMode

from elaswave.base.tensor_blocks import ALIGNMENT
from elaswave.engines.pipeline.models.cutting import ModuleLayer
from elaswave.engines.pipeline.models.transformer import FROZEN, NEEDS_VALUES, marked
from elaswave.errors import ConfigError
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.numerics.digests import digest_of_all

HOOKS = (
    "_forward_pre_hooks", "_forward_pre_hooks_with_kwargs",
    "_forward_hooks", "_forward_hooks_with_kwargs", "_forward_hooks_always_called",
    "_backward_pre_hooks", "_backward_hooks",
)  # fmt: skip


ABSENT = "_elaswave_absent"
"""Name of the attribute that marks a script's module of which this worker lacks some weights; a copy for computation
doesn't have it."""


class ScriptLayer(NamedTuple):
    """A layer that was cut from a model of the script. It shares parameters, buffers and hooks with its `originals`.

    If `module` is a copy, `copy_modes` gives it the modes that the script has set by now.
    """

    module: nn.Module
    name: str
    originals: Sequence[nn.Module]
    copy_modes: Callable[[], None] = lambda: None


def copy_of(
    module: nn.Module,
    replace: Callable[[nn.Parameter], nn.Parameter],
    *,
    originals: Sequence[nn.Module] = (),
    shares_buffers: bool = False,
) -> nn.Module:
    """Return a copy of a module that shares its hooks, including later ones; `replace` gives the copy's parameters."""
    inside = {id(submodule) for submodule in module.modules()}
    memo: dict[int, Any] = {id(original): replace(original) for original in module.parameters()}
    if shares_buffers:
        memo |= {id(buffer): buffer for buffer in module.buffers()}
    for submodule in (*module.modules(), *originals):
        for name in HOOKS:
            hooks = vars(submodule).get(name)
            if hooks is None:
                continue
            # Hooks that are bound to a part of the module are copied with it; all others are shared.
            outside = {id(hook): hook for hook in hooks.values() if not inside & _bound_to(hook)}
            memo |= outside
            if len(outside) == len(hooks):
                memo[id(hooks)] = hooks
        memo |= {id(value): value.detach() for _, value in derived_tensors(submodule)}
    copied = copy.deepcopy(module, memo)
    vars(copied).pop(ABSENT, None)
    for submodule in (*module.modules(), *(module.around if isinstance(module, ModuleLayer) else ())):
        _compile_alike(submodule, memo.get(id(submodule), submodule))
    for submodule in copied.modules():
        if submodule._is_full_backward_hook is None:  # so that a full backward hook works if one is registered later
            submodule._is_full_backward_hook = True
    return copied


def _compile_alike(module: nn.Module, copied: nn.Module) -> None:
    """Compile the copy of a module on which `compile()` was called, with the same options; `deepcopy` drops that."""
    compiled = module._compiled_call_impl
    if not inspect.isfunction(compiled) or copied._compiled_call_impl is not None:
        return
    # torch keeps the options only in the decorator that has wrapped the module's call.
    decorator = inspect.getclosurevars(compiled).nonlocals.get("self")
    if not callable(decorator):
        why = (
            "its compile() can't be repeated for a copy with this release of torch; list torch.compile(module) instead"
        )
        raise ConfigError("model", type(module).__name__, why)
    copied._compiled_call_impl = decorator(copied._call_impl)  # type: ignore[bad-assignment]


def with_same_hooks(parameter: nn.Parameter, values: torch.Tensor) -> nn.Parameter:
    """Return a new parameter with these values, and with the hooks and `requires_grad` of `parameter`."""
    other = nn.Parameter(values, parameter.requires_grad)
    share_hooks(parameter, other)
    return other


def share_hooks(parameter: nn.Parameter, other: nn.Parameter) -> None:
    """Let `other` use the gradient hooks of `parameter`, if that has any."""
    if parameter._backward_hooks and other._backward_hooks is not parameter._backward_hooks:
        other._backward_hooks = parameter._backward_hooks


def derived_tensors(module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield a module's attributes that were computed from parameters, such as the weight of `weight_norm`."""
    for name, value in vars(module).items():
        if isinstance(value, torch.Tensor) and value.grad_fn is not None:
            yield name, value


def _bound_to(hook: object) -> set[int]:
    """Return the ids of the objects that a hook refers to: a method's object, or a partial function's arguments."""
    if isinstance(hook, partial):
        return {id(value) for value in (*hook.args, *hook.keywords.values())} | _bound_to(hook.func)
    return {id(getattr(hook, "__self__", None))}


_METHODS = "dim is_complex is_contiguous is_floating_point numel size"
_PROPERTIES = "device dtype grad_fn is_cuda is_leaf is_meta ndim requires_grad shape"
_METADATA_OPERATIONS = frozenset(
    {
        *(getattr(torch.Tensor, name) for name in _METHODS.split()),
        *(getattr(torch.Tensor, name).__get__ for name in _PROPERTIES.split()),
        torch.Tensor.requires_grad_,
    }
)
"""Operations on a parameter that don't depend on its values."""


class SkipInit(TorchFunctionMode):
    """A context that skips the initialisation of parameters, as fetching weights from other workers is faster.

    Attributes:
        is_safe: no operation has read a parameter, and random numbers were only drawn for parameters. Then everything
            else has the bits that it would have had without this context.
    """

    def __init__(self) -> None:
        """Set up a function mode that skips the initialisation of parameters whose values will be loaded anyway."""
        super().__init__()
        self.is_safe = True
        self._rng_state = torch.empty(0)
        self._skipped_memory: set[int] = set()  # memory of parameters whose initialisation was skipped

    def __enter__(self) -> Self:
        self._rng_state = torch.get_rng_state()
        self._token = NEEDS_VALUES.set(False)
        return super().__enter__()

    def __exit__(
        self, exc_type: type[BaseException] | None, exc_val: BaseException | None, exc_tb: TracebackType | None
    ) -> None:
        """Leave the mode. Skipping the initialisation is unsafe if anything has drawn from the CPU's generator."""
        super().__exit__(exc_type, exc_val, exc_tb)
        NEEDS_VALUES.reset(self._token)
        self.is_safe = self.is_safe and torch.equal(self._rng_state, torch.get_rng_state())

    def __torch_function__(
        self, func: Any, types: Any, args: tuple[Any, ...] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        """Skip in-place operations on parameters, and clear `is_safe` if any other operation reads their values."""
        named = kwargs or {}
        first = args[0] if args else named.get("tensor")  # `nn.init` names what it fills
        if self.is_safe and isinstance(first, nn.Parameter) and _is_in_place(func):
            self._skipped_memory.add(first.untyped_storage().data_ptr())
            return first
        if func not in _METADATA_OPERATIONS and self._reads_parameter((args, named)):
            self.is_safe = False
        return func(*args, **named)

    def _reads_parameter(self, value: Any) -> bool:
        """Return whether nested arguments contain a parameter, or a view of memory that was left uninitialised."""
        if isinstance(value, dict):
            return any(map(self._reads_parameter, value.values()))
        if isinstance(value, list | tuple):
            return any(map(self._reads_parameter, value))
        if isinstance(value, nn.Parameter):
            return True
        return isinstance(value, torch.Tensor) and value.untyped_storage().data_ptr() in self._skipped_memory


def _is_in_place(func: Any) -> bool:
    """Return whether a torch function writes a tensor's values, judging by its trailing underscore."""
    name = func.__name__
    return name.endswith("_") and not name.endswith("__") and func not in _METADATA_OPERATIONS


class ScriptModules:
    """The layers that the script has listed as modules, not as LayerSpecs, by number.

    The script's initial values, which may differ between workers at first, are kept until the job has committed a step,
    as a fault may require them again.

    Attributes:
        originals: by layer, the modules that the script itself calls and saves.
        loaded_weights: the weights that `load_state_dict` gave for layers without a module, by index of the parameter.
    """

    def __init__(self, layers: Mapping[int, ScriptLayer], names: Sequence[str]) -> None:
        """Keep the layers that the script has passed as modules, by their number in the model."""
        self.modules = {number: layer.module for number, layer in layers.items()}
        self.originals = {number: layer.originals for number, layer in layers.items()}
        self._names = names
        self._frozen_digests: dict[int, str] | None = None
        self.loaded_weights: dict[int, torch.Tensor] = {}
        self._initial: dict[int, torch.Tensor] = {}
        self._has_committed_step = False

    def parameters(self) -> list[nn.Parameter]:
        by_id = {id(parameter): parameter for module in self.modules.values() for parameter in module.parameters()}
        return list(by_id.values())

    def keep_initial(self) -> None:
        """Hold on to the script's initial weights before training replaces them, as an early failure needs them."""
        if not self._initial and not self._has_committed_step:
            self._initial = {id(parameter): parameter.data for parameter in self.parameters()}

    def forget_initial(self) -> None:
        """Free the initial weights once a step is committed, as no recovery goes back to them any more."""
        self._initial = {}
        self.loaded_weights = {}
        self._has_committed_step = True

    def initial_values(self, parameter: nn.Parameter) -> torch.Tensor:
        """Return the script's initial values of a parameter; writing into them changes what the job starts with."""
        return self._initial.get(id(parameter), parameter.data)

    def buffers(self) -> dict[str, torch.Tensor]:
        return {
            f"{self._names[number]}.{name}": buffer
            for number, module in self.modules.items()
            for name, buffer in module.named_buffers()
            if buffer.numel()
        }

    def persistent_buffers(self) -> dict[str, torch.Tensor]:
        """Return the buffers that belong in a state dict, by their names in checkpoints."""
        kept = {
            f"{self._names[number]}.{path + '.' if path else ''}{name}"
            for number, module in self.modules.items()
            for path, owner in module.named_modules()
            for name in owner._buffers.keys() - owner._non_persistent_buffers_set
        }
        return {name: buffer for name, buffer in self.buffers().items() if name in kept}

    def buffer_shapes_digest(self) -> str:
        """Return a digest of the buffers' names, dtypes and shapes, which must be equal on all members.

        It is empty without buffers.
        """
        shapes = [(name, str(buffer.dtype), tuple(buffer.shape)) for name, buffer in self.buffers().items()]
        return digest_of_text(repr(shapes)) if shapes else ""

    @property
    def are_buffers_frozen(self) -> bool:
        return self._frozen_digests is not None

    def freeze_buffers(self) -> None:
        """Record the buffers' digests once all members have the same buffers; they must not change afterwards."""
        self._frozen_digests = self._digests_by_layer()

    def buffers_digest(self) -> str:
        """Return a digest of the values of all buffers; empty without buffers."""
        digests = self._frozen_digests or self._digests_by_layer()
        return digest_of_text(repr(digests)) if digests else ""

    def has_changed_buffers(self, number: int) -> bool:
        """Return whether the script has changed buffers of a layer since `freeze_buffers`."""
        if self._frozen_digests is None:
            return False
        return self._frozen_digests.get(number) != self._digests_by_layer(number).get(number)

    def _digests_by_layer(self, *numbers: int) -> dict[int, str]:
        """Return a digest of the buffers of each of these layers, by default of all; none for layers without any."""
        by_layer = {number: list(self.modules[number].buffers()) for number in numbers or self.modules}
        return {
            n: digest_of_text("".join(map(digest_of_tensor, buffers))) for n, buffers in by_layer.items() if buffers
        }


def digest_of_text(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def digest_of_tensor(tensor: torch.Tensor) -> str:
    """Return a digest of a tensor's bytes, in hex. It must be fast, as a large model's frozen weights are buffers."""
    return f"{digest_of_all({'bytes': bytes_of(tensor)}):016x}"


# A layer must keep nothing from one micro-batch for the next, so that any worker computes the same bits. Some kernels
# change a tensor without raising its version, such as `functional.batch_norm`, so bytes are compared, too: those of
# large buffers less and less often.

SMALL_BYTES = 1 << 12  # comparing this many bytes takes no longer than the call itself


class _WatchedBuffer(NamedTuple):
    owner_buffers: Mapping[str, torch.Tensor | None]  # in which a forward may put another tensor under `key`
    key: str
    tensor: torch.Tensor
    path: str


class ChangeWatch:
    """Watches the buffers and parameters of one layer, which must share its buffers with no other module."""

    def __init__(self, name: str, module: nn.Module) -> None:
        """Remember the layer's buffers as they are, packing the small ones together for a cheap comparison."""
        self._name = name
        self._num_passes = 0
        self._parameters = list(module.named_parameters())
        self._buffers = [
            _WatchedBuffer(owner._buffers, key, buffer, f"{path}.{key}" if path else key)
            for path, owner in module.named_modules()
            for key, buffer in owner._buffers.items()
            if buffer is not None
        ]
        by_id = {id(buffer.tensor): buffer.tensor for buffer in self._buffers}
        small = [buffer for buffer in by_id.values() if buffer.nbytes <= SMALL_BYTES]
        self._small = _pack_together(small)
        self._small_at_start = self._small.clone()
        self._large = [(buffer.tensor, buffer.path) for buffer in self._buffers if buffer.tensor.nbytes > SMALL_BYTES]
        # Only the bytes of a frozen weight count: PEFT parametrizes it in each forward, which raises its version.
        frozen = marked(module, FROZEN)
        self._buffer_versions = [None if buffer.path in frozen else buffer.tensor._version for buffer in self._buffers]
        self._large_before: list[torch.Tensor] = []
        self._parameter_versions: list[int] = []

    def begin(self) -> None:
        """Count a forward pass; in some passes, save buffers and parameter versions, which `end` compares."""
        self._num_passes += 1
        if self._checks_fully():
            self._large_before = [bytes_of(buffer).clone() for buffer, _ in self._large]
            self._parameter_versions = [parameter._version for _, parameter in self._parameters]

    def end(self) -> None:
        """Raise ConfigError if the forward pass since `begin` is found to have changed a buffer or a parameter."""
        for buffer, version in zip(self._buffers, self._buffer_versions, strict=True):
            if buffer.owner_buffers.get(buffer.key) is not buffer.tensor or version not in (
                None,
                buffer.tensor._version,
            ):
                raise self._change_error(f"buffer {buffer.path}")
        compares_small = self._checks_fully() or self._small.is_cpu  # on a device, a comparison would block the host
        if self._buffers and compares_small and not torch.equal(self._small, self._small_at_start):
            raise self._change_error("buffers")
        if not self._checks_fully():
            return
        for (buffer, path), before in zip(self._large, self._large_before, strict=True):
            if not torch.equal(bytes_of(buffer), before):
                raise self._change_error(f"buffer {path}")
        for (path, parameter), version in zip(self._parameters, self._parameter_versions, strict=True):
            if parameter._version != version:
                raise self._change_error(f"parameter {path}", "; to shorten its rows, use nn.Embedding(max_norm=...)")
        self._large_before = []

    def _checks_fully(self) -> bool:
        """Return whether this pass also checks large buffers and parameters, as passes 1, 2, 4, 8 and so on do."""
        return self._num_passes & (self._num_passes - 1) == 0

    def _change_error(self, subject: str, more: str = "") -> ConfigError:
        why = f"changes its {subject} in forward; keep nothing from one micro-batch to the next{more}"
        return ConfigError("model", f"layer {self._name}", why)


def _pack_together(buffers: Sequence[torch.Tensor]) -> torch.Tensor:
    """Move buffers into one memory block, (bytes,) uint8, so that a single comparison covers them all."""
    starts = list(accumulate((-(-buffer.nbytes // ALIGNMENT) * ALIGNMENT for buffer in buffers), initial=0))
    memory = torch.zeros(starts[-1], dtype=torch.uint8, device=buffers[0].device if buffers else None)
    for buffer, start in zip(buffers, starts, strict=False):
        part = memory[start : start + buffer.nbytes]
        part.copy_(bytes_of(buffer))
        buffer.data = part.view(buffer.dtype).view(buffer.shape)
    return memory


@contextmanager
def refusing_changes(watches: Sequence[ChangeWatch]) -> Generator[None]:
    """Raise ConfigError if a forward pass in this context changes buffers or parameters of the watched layers."""
    for watch in watches:
        watch.begin()
    yield
    for watch in watches:
        watch.end()


def model_error(model: object, why: str) -> ConfigError:
    return ConfigError("model", type(model).__name__, why)


def check_layer(model: object, name: str, layer: nn.Module, in_eval: Container[str] = ()) -> None:
    """Raise ConfigError with advice if a layer can't be trained in a pipeline, for instance with BatchNorm.

    `in_eval` has the names of its modules that stay in `eval()`.
    """
    for problem in (*_parameter_problems(layer), *_module_problems(layer, in_eval)):
        raise model_error(model, f"{name}{problem}")


def _parameter_problems(layer: nn.Module) -> Iterator[str]:
    """Yield why parameters of a layer can't be trained in a pipeline; each text continues the layer's name."""
    for name, parameter in layer.named_parameters():
        if is_lazy(parameter):
            yield f".{name} has no shape yet; give its sizes"
        elif parameter.dtype != torch.float32:
            yield f".{name} is {parameter.dtype}; use torch.float32, and autocast to compute in less"
        elif parameter._post_accumulate_grad_hooks:
            why = "has a hook for its accumulated gradient, which is not complete on any worker"
            yield f".{name} {why}; use register_hook, which sees the gradient of each micro-batch"


def _module_problems(layer: nn.Module, in_eval: Container[str]) -> Iterator[str]:
    """Yield why submodules of a layer can't be trained in a pipeline; each text continues the layer's name."""
    for name, module in layer.named_modules():
        path = f".{name}" if name else ""
        if isinstance(module, _BatchNorm) and not (name in in_eval and module.track_running_stats):
            remedy = "use LayerNorm, freeze it with eval() before job.pipeline, or use a loop of your own (job.keep)"
            yield f"{path} ({type(module).__name__}) mixes samples and keeps statistics: {remedy}"
        hooks = module._forward_pre_hooks.values()
        if isinstance(module, _SpectralNorm) or any(isinstance(hook, SpectralNorm) for hook in hooks):
            yield f"{path} improves an estimate in each forward (spectral_norm); use parametrizations.weight_norm"
        for attribute, _ in derived_tensors(module):
            if not module._forward_pre_hooks:
                yield f"{path}.{attribute} was computed from parameters when the layer was made; compute it in forward"
