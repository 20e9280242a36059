"""The modules that a script has listed as layers, and what the copies that compute in their place must fulfil."""

import hashlib
from collections.abc import Iterator, Mapping, Sequence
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
from elaswave.engines.pipeline.layers.spec import FROZEN, NEEDS_VALUES, ScriptLayer, marked, model_error
from elaswave.errors import ConfigError
from elaswave.state.mapped_tensors import bytes_of
from elaswave.state.numerics.digests import digest_of_all

ABSENT = "_elaswave_absent"
"""Name of the attribute that marks a script's module of which this worker lacks some weights; a copy for computation
doesn't have it."""
SAMPLED_VALUES = 16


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
        listed: by layer, the script's parameters in the order of the table; pruning changes their order in a module.
        loaded_weights: the weights that `load_state_dict` gave for layers without a module, by index of the parameter.
    """

    def __init__(self, layers: Mapping[int, ScriptLayer], names: Sequence[str]) -> None:
        self.modules = {number: layer.module for number, layer in layers.items()}
        self.originals = {number: layer.originals for number, layer in layers.items()}
        self.listed = {number: [*module.parameters()] for number, module in self.modules.items()}
        self._names = names
        self._aligned_digest: str | None = None
        self._buffers_at_start: dict[str, tuple[nn.Module, str, torch.Tensor]] | None = None
        self.loaded_weights: dict[int, torch.Tensor] = {}
        self._initial: dict[int, torch.Tensor] = {}
        self._has_committed_step = False

    def parameters(self) -> list[nn.Parameter]:
        by_id = {id(parameter): parameter for listed in self.listed.values() for parameter in listed}
        return list(by_id.values())

    def sample_digest(self) -> str | None:
        """Digest a few values of each weight and buffer, which tells first weights apart; None without any."""
        tensors = (tensor.data for tensor in (*self.parameters(), *self.buffers().values()))
        plain = [x for x in tensors if type(x) is torch.Tensor and x.layout is torch.strided and not x.is_meta]
        samples = (x.reshape(-1)[:: max(1, x.numel() // SAMPLED_VALUES)].tolist() for x in plain)
        return hashlib.sha256(repr([*samples]).encode()).hexdigest()[:16] if plain else None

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

    def _present_buffers(self) -> dict[str, tuple[nn.Module, str, torch.Tensor]]:
        """Return each buffer with its module and its key there, by its name in checkpoints."""
        return {
            f"{self._names[number]}.{name}": (module.get_submodule(path), key, buffer)
            for number, module in self.modules.items()
            for name, buffer in module.named_buffers()
            for path, _, key in [name.rpartition(".")]
            if isinstance(buffer, torch.Tensor) and buffer.numel()
        }

    def buffers(self, *, copies: bool = False) -> dict[str, torch.Tensor]:
        """Return, by name, the buffers that workers synchronize and checkpoints hold: those from the training's start.

        A new worker has just these; buffers added or reshaped later reach it with the script's variables. With
        `copies`, the tensors are cloned, except frozen weights.
        """
        buffers = {}
        for name, (owner, key, first) in (self._buffers_at_start or self._present_buffers()).items():
            now = owner._buffers.get(key)
            fits = isinstance(now, torch.Tensor) and (now.shape, now.dtype) == (first.shape, first.dtype)
            buffers[name] = now if fits else first  # for a removed or reshaped buffer, the one from the start
            if copies and key not in vars(owner).get(FROZEN, ()):
                buffers[name] = buffers[name].clone()
        return {} if self._buffers_at_start == {} else buffers  # the training has started without any

    def persistent_buffers(self) -> dict[str, torch.Tensor]:
        """Return the buffers that belong in a state dict, by their names in checkpoints."""
        present = self._present_buffers().items()
        return {name: buffer for name, (owner, key, buffer) in present if key not in owner._non_persistent_buffers_set}

    def persistent_shapes(self) -> dict[str, tuple[int, ...]]:
        """Return the shapes of those `buffers` that belong in a state dict."""
        persistent = self.persistent_buffers()
        return {name: tuple(buffer.shape) for name, buffer in self.buffers().items() if name in persistent}

    def buffer_shapes_digest(self) -> str:
        """Return a digest of the buffers' names, dtypes and shapes, for members to compare; empty without buffers."""
        shapes = [(name, str(buffer.dtype), tuple(buffer.shape)) for name, buffer in self.buffers().items()]
        return digest_of_text(repr(shapes)) if shapes else ""

    @property
    def are_buffers_frozen(self) -> bool:
        return self._aligned_digest is not None

    def freeze_buffers(self) -> None:
        """Record the buffers and their digest once they are synchronized; from now on, only the script changes them."""
        self._buffers_at_start = self._present_buffers()
        self._aligned_digest = self.buffers_digest()

    def buffers_digest(self) -> str:
        """Return a digest of the buffers' values at `freeze_buffers`, or until then of the present ones; or ""."""
        if self._aligned_digest is not None:
            return self._aligned_digest
        buffers = self.buffers().values()
        return digest_of_text("".join(map(digest_of_tensor, buffers))) if buffers else ""


def digest_of_text(text: str) -> str:
    return hashlib.blake2b(text.encode(), digest_size=8).hexdigest()


def digest_of_tensor(tensor: torch.Tensor) -> str:
    """Return a digest of a tensor's bytes, in hex. It must be fast, as a large model's frozen weights are buffers."""
    return f"{digest_of_all({'bytes': bytes_of(tensor)}):016x}"


# No output may depend on what a layer keeps from an earlier micro-batch, so that any worker computes the same bits.
# Some kernels change a tensor without raising its version, such as `functional.batch_norm`, so bytes are compared, too:
# those of large buffers less and less often.

KEEP_NOTHING = "keep nothing from one micro-batch to the next that an output depends on"
SMALL_BYTES = 1 << 12  # comparing this many bytes takes no longer than the call itself


class WatchedBuffer(NamedTuple):
    owner_buffers: dict[str, torch.Tensor | None]  # in which a forward may put another tensor under `key`
    key: str
    tensor: torch.Tensor
    path: str


class ChangeWatch:
    """Detects a forward pass that changes a layer's buffers or parameters. No other module may share the buffers."""

    def __init__(self, name: str, module: nn.Module) -> None:
        """Remember the layer's buffers as they are, packing the small ones together for a cheap comparison."""
        self._name = name
        self._num_passes = 0
        self._parameters = list(module.named_parameters())
        self._buffers = [
            WatchedBuffer(owner._buffers, key, buffer, f"{path}.{key}" if path else key)
            for path, owner in module.named_modules()
            for key, buffer in owner._buffers.items()
            if buffer is not None
        ]
        by_id = {id(buffer.tensor): buffer.tensor for buffer in self._buffers}
        small = [buffer for buffer in by_id.values() if buffer.nbytes <= SMALL_BYTES]
        self._small = _pack_together(small)  # the bytes of all small buffers
        self._large_buffers = [buffer for buffer in self._buffers if buffer.tensor.nbytes > SMALL_BYTES]
        self._frozen_paths = {*marked(module, FROZEN)}
        self._large_before: list[torch.Tensor] = []
        self._parameter_versions: list[int] = []
        self.renew()

    def renew(self, ignored: Sequence[WatchedBuffer] = ()) -> None:
        """Take the buffers' present values as the baseline, and stop checking the `ignored` buffers."""
        paths = {buffer.path for buffer in ignored}
        self._buffers = [buffer for buffer in self._buffers if buffer.path not in paths]
        self._large_buffers = [buffer for buffer in self._large_buffers if buffer.path not in paths]
        self._small_at_start = self._small.clone()
        # Only the bytes of a frozen weight count: PEFT parametrizes it in each forward, which raises its version.
        self._buffer_versions = [None if x.path in self._frozen_paths else x.tensor._version for x in self._buffers]

    def begin(self) -> None:
        """Count a forward pass; in some passes, save buffers and parameter versions, which `end` compares."""
        self._num_passes += 1
        if self._checks_fully():
            self._large_before = [bytes_of(buffer.tensor).clone() for buffer in self._large_buffers]
            self._parameter_versions = [parameter._version for _, parameter in self._parameters]

    def end(self) -> list[WatchedBuffer]:
        """Return the buffers that the pass since `begin` is found to have changed; raise ConfigError for a weight."""
        changed = [
            buffer
            for buffer, version in zip(self._buffers, self._buffer_versions, strict=True)
            if buffer.owner_buffers.get(buffer.key) is not buffer.tensor
            or version not in (None, buffer.tensor._version)  # None marks a frozen weight, whose version doesn't count
        ]
        compares_small = self._checks_fully() or self._small.is_cpu  # on a device, a comparison would block the host
        if self._buffers and compares_small and not torch.equal(self._small, self._small_at_start):
            changed += filter(self._differs_from_start, self._buffers)
        if self._checks_fully():
            for (path, parameter), version in zip(self._parameters, self._parameter_versions, strict=True):
                if parameter._version != version:
                    remedy = "to shorten its rows, use nn.Embedding(max_norm=...)"
                    why = f"changes its parameter {path} in forward; {KEEP_NOTHING}; {remedy}"
                    raise ConfigError("model", f"layer {self._name}", why)
            pairs = zip(self._large_buffers, self._large_before, strict=True)
            changed += [buffer for buffer, before in pairs if not torch.equal(bytes_of(buffer.tensor), before)]
            self._large_before = []
        return changed

    def _differs_from_start(self, buffer: WatchedBuffer) -> bool:
        """Return whether a buffer is one of the small, packed ones, and its bytes differ from the baseline."""
        start = buffer.tensor.data_ptr() - self._small.data_ptr()
        span = slice(start, start + buffer.tensor.nbytes)
        return 0 <= start < len(self._small) and not torch.equal(self._small[span], self._small_at_start[span])

    def _checks_fully(self) -> bool:
        """Return whether this pass also checks large buffers and parameters, as passes 1, 2, 4, 8 and so on do."""
        return self._num_passes & (self._num_passes - 1) == 0


def _pack_together(buffers: Sequence[torch.Tensor]) -> torch.Tensor:
    """Move buffers into one memory block, (bytes,) uint8, so that a single comparison covers them all."""
    starts = list(accumulate((-(-buffer.nbytes // ALIGNMENT) * ALIGNMENT for buffer in buffers), initial=0))
    memory = torch.zeros(starts[-1], dtype=torch.uint8, device=buffers[0].device if buffers else None)
    for buffer, start in zip(buffers, starts, strict=False):
        part = memory[start : start + buffer.nbytes]
        part.copy_(bytes_of(buffer))
        buffer.data = part.view(buffer.dtype).view(buffer.shape)
    return memory


def check_layer(model: object, name: str, layer: nn.Module) -> None:
    """Raise ConfigError with advice if a layer can't be trained in a pipeline, for instance with BatchNorm."""
    for problem in (*_parameter_problems(layer), *module_problems(layer), *_attribute_problems(layer)):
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


def module_problems(layer: nn.Module) -> Iterator[str]:
    """Yield why submodules of a layer can't be trained in a pipeline; each text continues the layer's name."""
    for name, module in layer.named_modules():
        path = f".{name}" if name else ""
        if isinstance(module, _BatchNorm) and (module.training or not module.track_running_stats):
            remedy = "use LayerNorm, freeze it with eval() from job.pipeline on, or use a loop of your own (job.keep)"
            yield f"{path} ({type(module).__name__}) mixes samples and keeps statistics: {remedy}"
        hooks = module._forward_pre_hooks.values()
        if isinstance(module, _SpectralNorm) or any(isinstance(hook, SpectralNorm) for hook in hooks):
            yield f"{path} improves an estimate in each forward (spectral_norm); use parametrizations.weight_norm"


def _attribute_problems(layer: nn.Module) -> Iterator[str]:
    """Yield a text for each attribute computed from parameters, unless a pre-hook may renew it, as `prune`'s does."""
    for name, module in layer.named_modules():
        for attribute, _ in () if module._forward_pre_hooks else derived_tensors(module):
            path = f".{name}" if name else ""
            yield f"{path}.{attribute} was computed from parameters when the layer was made; compute it in forward"
