"""Makes the parameters of a pipeline's script true when they are read, and lets writes into them take effect.

While the script's own code runs, its parameters have a subclass that notices their first use. That gives a parameter
its present values, in memory of its own, and its plain class. When the job's code goes on, the used ones are compared
with their digests, and a difference becomes one of the `Writes`. So unused parameters cost nothing, no write reaches
the job's memory unnoticed, and the layers compute with plain parameters.

A tensor that still shares a parameter's memory then, such as a kept `p.data`, follows the training as it does in torch:
its parameter counts as used from then on. Only the tensors of a `state_dict()` become copies instead.
"""

from collections import Counter
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import torch
from torch import nn
from torch.utils._pytree import tree_leaves

from elaswave.base.device import CPU
from elaswave.base.patches import Patch
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles.model import ModelHandle
from elaswave.engines.pipeline.layers.script_parameters import SAVED
from elaswave.engines.pipeline_script.freezing import CONSTANT, Freezing
from elaswave.engines.pipeline_script.writes import Entries, PendingWrites, digest_in_state
from elaswave.errors import ConfigError
from elaswave.state.numerics.digests import digest_of_all
from elaswave.state.zero.schema import MASTER

STORAGE_INTERNALS = Patch(
    name="storage-internals",
    reads=("torch._C:{_storage_Use_Count, _set_storage_data_ptr_access_error_msg}", "torch:UntypedStorage._cdata"),
    reason="A pipeline finds tensors that share a weight's memory, and keeps a script from reading an absent weight.",
    tested="torch",
    switch="None.",
)

SINGLE_FETCHES_MAX = 4  # a script that uses more weights at a time probably uses all, which one request gets faster
_METHODS = (
    "dim ndimension element_size get_device is_complex is_floating_point numel nelement size __len__ requires_grad_ "
    "register_hook"
)
_PROPERTIES = (
    "device dtype layout shape ndim nbytes itemsize requires_grad grad grad_fn is_leaf retains_grad is_cpu is_cuda "
    "is_meta is_sparse _backward_hooks"
)
WITHOUT_VALUES = frozenset(
    [getattr(torch.Tensor, name) for name in _METHODS.split()]
    + [getattr(getattr(torch.Tensor, name), way) for name in _PROPERTIES.split() for way in ("__get__", "__set__")]
)
"""Operations on a parameter that need no values. Any other one is right, too, but fetches them."""

UNNOTICED = (
    "this worker lacks that weight of the pipeline, and can't fetch it here; read it in the body of the loop, not in a "
    "callback, layer or dataset, and give p.detach() to torch.tensor(), x.data = and the like. A loss may use it "
    "from the first micro-batch on, if only with a factor of 0"
)
OTHER_KIND = "the script has given it another shape or dtype; evaluate a copy of the model, or use autocast"


@dataclass(slots=True)
class Weight:
    """The script's parameters for one weight: that of its module, and those of the model's handle.

    Attributes:
        index: in the whole model's table; None for a constant, which always has its values.
        given: while the script uses the weight, the memory that it has got.
        digest: of the values that it has got.
        resting: the memory that each parameter had before.
        shared: between two uses, its memory if another tensor of the script shares that.
    """

    name: str
    index: int | None
    parameters: list[nn.Parameter]
    given: torch.Tensor | None = None
    digest: int = 0
    resting: list[torch.Tensor] = field(default_factory=list)
    shared: torch.Tensor | None = None


def _are_shared(tensors: Sequence[torch.Tensor], users_each: int) -> list[bool]:
    """Return for each tensor whether its storage has more users than these tensors account for."""
    storages = [tensor.untyped_storage() for tensor in tensors]  # each is a user, too
    known = Counter(storage._cdata for storage in storages)
    return [torch._C._storage_Use_Count(x._cdata) > known[x._cdata] * users_each + 1 for x in storages]


def _watching_class(plain: type[nn.Parameter], use: Callable[[Iterable[object]], None]) -> type[nn.Parameter]:
    """Return a subclass that gives an operation's arguments to `use` first, which makes the parameters plain."""

    class Watching(plain):
        def __new__(cls, *args: Any, **kwargs: Any) -> Any:  # for copies
            return plain(*args, **kwargs)

        @classmethod
        def __torch_function__(cls, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
            if func in WITHOUT_VALUES:
                return nn.Parameter.__torch_function__(func, types, args, kwargs or {})
            use(tree_leaves((args, kwargs)))
            return func(*args, **kwargs or {})

    Watching.__name__ = plain.__name__
    return Watching


class ScriptWeights:
    """Watches the parameters of one worker's script.

    Attributes:
        is_running: the script's own code runs, and not the job's.
    """

    def __init__(self, engine: PipelineEngine, model: ModelHandle, entries: Sequence[Entries]) -> None:
        """Find the parameters, when the loop begins; `entries` are those of each weight in the sharded state."""
        STORAGE_INTERNALS.check()
        self._engine = engine
        self._member = engine.member
        self._entries = entries
        self._nan = engine.parts.held.script_parameters.nan
        # Nothing can be fetched while the job's code runs, and torch's constructors don't ask a tensor's class.
        torch._C._set_storage_data_ptr_access_error_msg(self._nan.untyped_storage()._cdata, UNNOTICED)
        self._weights = [Weight(entry.name, index, []) for index, (entry, *_) in enumerate(entries)]
        self._subclasses = dict[type[nn.Parameter], type[nn.Parameter]]()
        self._watched = dict[int, tuple[Weight, nn.Parameter, type[nn.Parameter]]]()  # by id, with the plain class
        self._of_handle = list[nn.Parameter]()
        self._used = list[Weight]()
        self._fetched = dict[int, torch.Tensor]()  # by index, until the job's code goes on
        self._num_fetches = 0
        self._refusal: ConfigError | None = None
        self.is_running = False
        script_parameters = engine.parts.held.script_parameters
        for parameter, index in script_parameters.indexed():
            self._watch(parameter, self._weights[index])
        self._find_earlier_sharing()
        constants = script_parameters.constants()
        for parameter, name in constants.items():
            self._watch(parameter, Weight(name, None, []))
        self.writes = PendingWrites(engine, entries)
        self._freezing = Freezing(model, [weight.parameters for weight in self._weights], constants)

    def _watch(self, parameter: nn.Parameter, weight: Weight) -> None:
        plain = type(parameter)
        if plain not in self._subclasses:
            self._subclasses[plain] = _watching_class(plain, self._use_among)
        weight.parameters.append(parameter)
        self._watched[id(parameter)] = weight, parameter, plain

    def watch_handle(self, parameters: Iterable[tuple[nn.Parameter, int]]) -> None:
        """Watch these parameters of the model's handle in place of its earlier ones; only in a pause."""
        for earlier in self._of_handle:
            weight, *_ = self._watched.pop(id(earlier))
            weight.parameters[:] = [parameter for parameter in weight.parameters if parameter is not earlier]
        self._of_handle = []
        for parameter, index in parameters:
            self._of_handle.append(parameter)
            parameter.data = self._nan.expand(parameter.shape)
            self._watch(parameter, self._weights[index])

    def _find_earlier_sharing(self) -> None:
        """Leave the memory of a parameter to the tensors of the script that share it, and train a copy."""
        of_script = [weight for weight in self._weights if weight.parameters]
        initial_values = self._engine.parts.layers.script_modules.initial_values
        memories = [initial_values(weight.parameters[0]) for weight in of_script]
        for weight, memory, is_shared in zip(of_script, memories, _are_shared(memories, 2), strict=True):
            if is_shared:
                weight.shared = memory
                weight.parameters[0].data = memory.clone()

    # -- between the script's code and the job's ----------------------------------------------------------------

    def arm(self) -> None:
        """Notice the use of parameters from now on, as the script's code follows."""
        if not self.is_running:
            for _, parameter, plain in self._watched.values():
                parameter.__class__ = self._subclasses[plain]
            self.is_running = True

    def resume(self) -> None:
        """Arm the parameters, and fill those whose memory the script can reach without them. Raises PeerLost."""
        self.arm()
        for weight in self._weights:
            if weight.shared is not None:
                self._use(weight)

    def pause(self) -> None:
        """Give the job its plain parameters, and note what the script has written."""
        if not self.is_running:
            return
        self.is_running = False
        for _, parameter, plain in self._watched.values():
            parameter.__class__ = plain
        self._fetched = {}
        self._num_fetches = 0
        if self._used:
            with torch.inference_mode(False), torch.no_grad():
                self._end_uses()

    @contextmanager
    def paused(self, *, changes_weights: bool = True) -> Generator[None]:
        """Let the job's code run in this context."""
        was_running = self.is_running
        self.pause()
        try:
            yield
        finally:
            if was_running:
                self.arm()
        if was_running and changes_weights:
            self.resume()

    # -- reading ------------------------------------------------------------------------------------------------

    def _use_among(self, arguments: Iterable[object]) -> None:
        """Begin the use of the weights among an operation's arguments; of all, if it has got them in another way."""
        found = [self._watched[id(value)] for value in arguments if type(value) in self._subclasses.values()]
        for weight, *_ in found or self._watched.values():
            self._use(weight)

    def _use(self, weight: Weight) -> None:
        """Give a weight's parameters their plain class, and its present values in memory of their own."""
        with torch.inference_mode(False), torch.no_grad():
            if weight.index is not None:
                self.values(weight.index)
            if weight.given is not None:  # also if that has recovered from a failure, and resumed
                return
            for parameter in weight.parameters:
                parameter.__class__ = self._watched[id(parameter)][2]
            weight.resting = [parameter.data for parameter in weight.parameters]
            values = weight.resting[0] if weight.index is None else self._fetched.pop(weight.index)
            weight.given = values if weight.shared is None else weight.shared.copy_(values)
            weight.shared = None
            weight.digest = self._digest(weight, values)
            for parameter in weight.parameters:
                parameter.data = weight.given
                if parameter in SAVED:
                    SAVED[parameter] = []
            self._used.append(weight)

    def _digest(self, weight: Weight, values: torch.Tensor) -> int:
        if weight.index is None:
            return digest_of_all({MASTER: values})
        return digest_in_state(self._entries[weight.index], values.to(CPU))

    def values(self, index: int) -> torch.Tensor:
        """Return a weight's present values, from other workers if necessary; the caller must not change them."""
        weight = self._weights[index]
        while weight.given is None and index not in self._fetched:
            if (local := self._local(index)) is not None:
                self._fetched[index] = local.clone()
            elif self._num_fetches < SINGLE_FETCHES_MAX:
                self._num_fetches += 1
                (fetched,) = self._member.body.gather([MASTER], index)[MASTER]
                self._fetched[index] = fetched
            else:
                self.fetch_all()
        return self._fetched[index] if weight.given is None else weight.parameters[0].data

    def _local(self, index: int) -> torch.Tensor | None:
        """Return a weight's present values if this worker has all their bits."""
        if (written := self.writes.present.get(index)) is not None:
            return written.values
        parts = self._engine.parts
        unit = self._entries[index][0].unit
        is_whole = parts.weights.dtype is torch.float32 and parts.group.size == 1
        is_committed = parts.weights.versions.get(unit) == self._member.step and unit not in parts.weights.changes
        return parts.weights.parameter(index) if is_whole and is_committed else None

    def fetch_all(self) -> None:
        """Get all weights that this worker lacks, in one request."""
        unused = (n for n, weight in enumerate(self._weights) if weight.given is None and n not in self._fetched)
        if lacking := [index for index in unused if self._local(index) is None]:
            values = self._member.body.gather([MASTER])[MASTER]
            self._fetched |= {index: values[index] for index in lacking}

    def final(self, committed: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return the weights that the script keeps after its loop, given those of the last step."""
        written = self.writes.present
        values = [written[n].values.clone() if n in written else value for n, value in enumerate(committed)]
        pairs = zip(self._weights, values, strict=True)
        return [value if weight.shared is None else weight.shared.copy_(value) for weight, value in pairs]

    # -- writing ------------------------------------------------------------------------------------------------

    def _end_uses(self) -> None:
        """Note the writes into the used weights, and find those whose memory the script keeps."""
        used = self._used
        self._used = []
        memories = [self._end_use(weight) for weight in used]
        for weight, memory, is_shared in zip(used, memories, _are_shared(memories, 1), strict=True):
            weight.shared = memory if is_shared and weight.index is not None else None

    def _end_use(self, weight: Weight) -> torch.Tensor:
        """Note a write into a weight, give its parameters their earlier memory, and return the one that they had."""
        given = weight.given
        assert given is not None
        memory = weight.parameters[0].data
        for parameter, resting in zip(weight.parameters, weight.resting, strict=True):
            parameter.data = resting
            if parameter in SAVED:
                for saved in (tensor for reference in SAVED[parameter] if (tensor := reference()) is not None):
                    saved.data = saved.clone()
                SAVED[parameter] = None
        weight.given = None
        weight.resting = []
        if (memory.shape, memory.dtype) != (given.shape, given.dtype):
            self._refusal = ConfigError("model", weight.name, OTHER_KIND)
            return given
        if not (change := self._digest(weight, memory) - weight.digest):
            return memory
        if weight.index is None:
            self._refusal = ConfigError("model", weight.name, f"the script has written into it, but {CONSTANT}")
        else:
            self.writes.note(weight.index, memory.to(CPU, copy=True), change)
        return memory

    def go_back(self, *, is_body_done: bool) -> None:
        """Undo what the script has done to its weights in a body that is repeated; see `PendingWrites.go_back`."""
        self.writes.go_back(is_body_done=is_body_done)
        self._refusal = None

    def give_to_layers(self) -> None:
        """Let the layers compute with what the script has set; raise ConfigError for what can't take effect."""
        if self._refusal is not None:
            raise self._refusal
        self._freezing.give_to_layers()
        self.writes.give_to_layers()

    def agreement(self) -> int:
        """Return 32 bits for what the script has done to the weights of the open step, which the vote compares."""
        return hash((self.writes.present.change, self._freezing.flags)) & 0xFFFFFFFF
