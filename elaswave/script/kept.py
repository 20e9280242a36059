"""The objects that a script keeps: models, optimizers, and others with a state. Every worker has all of them."""

import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import compress, repeat
from types import FunctionType
from typing import Any

import torch
from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from elaswave.base.device_copies import Read, fetch_all
from elaswave.base.plugins import add_on
from elaswave.core.identity import option_texts, shapes_identity, text_of
from elaswave.errors import ConfigError, NotElastic
from elaswave.script.module_tree import ModuleTree
from elaswave.script.variables.objects import attributes_of, set_attribute
from elaswave.state import rng_resharding, states
from elaswave.state.numerics.digests import Digests, digest_of_all, flat
from elaswave.state.placeholders import is_sharded

LOOSE = "loose"
TRAINED = "trained"
GROUPS = "groups"
BUFFERS = "buffers"
"""Kinds of state that a training changes in kept objects, and that their own states leave out.

These are parameters that only an optimizer knows, frozen parameters, the groups of optimizers, and buffers that aren't
saved. A script sets most of this up before it trains, perhaps in another way when it resumes. So only what has changed
in the steps of some loop belongs to the state.
"""
SETUP_KINDS = GROUPS, TRAINED, BUFFERS
UNKNOWN_OPTIMIZER = "an optimizer {} trains {}, and the framework has not got it: " + add_on().optimizer_remedy
UNLOADABLE = "must be the same model on all workers, whose load_state_dict takes what its state_dict returns ({})"
COMPLAINT_MAX = 400  # characters; torch names every weight
SetupKey = tuple[str, str]  # one of these kinds, and a name or number


class UnloadableState(ConfigError, RuntimeError):
    """A model can't load its state. It is a RuntimeError, as torch's is, and lets an unedited script fall back."""


@dataclass(eq=False)
class KeptValues:
    """Gives a dict of the script's own values a `state_dict`, which is loaded in place."""

    values: dict[Any, Any]

    def state_dict(self) -> dict[Any, Any]:
        return dict(self.values)

    def load_state_dict(self, state: Mapping[Any, Any]) -> None:
        self.values.clear()
        self.values.update(state)


@dataclass(eq=False)
class KeptAttributes:
    """Gives an object without a `state_dict` one, made of those of its attributes that can be sent."""

    owner: Any

    def state_dict(self) -> dict[str, Any]:
        return {name: value for name, value in attributes_of(self.owner).items() if states.is_storable(value)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        for name, value in state.items():
            set_attribute(self.owner, name, value)


@dataclass(eq=False)
class KeptGenerator:
    """Gives a random generator a `state_dict`."""

    generator: Any

    def state_dict(self) -> dict[str, Any]:
        return {"generator": rng_resharding.state_of(self.generator)}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if "generator" in state:  # older checkpoints have only the attributes of a `random.Random`
            rng_resharding.set_state(self.generator, state["generator"])


def clear_gradients(parameters: Iterable[torch.Tensor]) -> None:
    for parameter in parameters:
        parameter.grad = None


def _by_id(parameters: Sequence[nn.Parameter]) -> dict[int, nn.Parameter]:
    """Return the parameters by their `id`. As keys themselves, tensors would be hashed by a function in Python."""
    return dict(zip(map(id, parameters), parameters, strict=True))


def _optimizer_only_parameters(named: Mapping[str, nn.Parameter]) -> list[nn.Parameter]:
    """Return the loose parameters, which belong to an optimizer but to no kept model."""
    return [*compress(named.values(), map(str.startswith, named, repeat(LOOSE)))]


class KeptObjects:
    """The objects that a script keeps, in the order in which it names them."""

    takes_sharded = False

    def __init__(self) -> None:
        """Start an empty registry of the models, optimizers and other stateful objects given to `job.keep`."""
        self.objects: list[Any] = []
        self.modules: list[nn.Module] = []
        self.tree = ModuleTree(self.modules)
        self.optimizers: list[Optimizer] = []
        self.buffer_rules: dict[str, str] = {}  # see `Job.keep`
        self.given: list[Any] = []  # the script's own objects; `objects` wraps those without a `state_dict`
        self._checked_optimizers: set[int] = set()
        self._checked_values: dict[Any, Any] = {}  # what `check_storable` has accepted already
        self._digested_apart: dict[str, nn.Parameter] = {}  # the parameters that `add_digests` covers
        self._loop_parameters: list[nn.Parameter] = []
        self._models: list[list[nn.Parameter]] = []  # the parameters of each module, as walking them takes long
        self._setup_at_loop_start: dict[SetupKey, Any] = {}
        self._changed_setup: set[SetupKey] = set()

    def add(self, kept_object: Any) -> bool:
        """Register an object whose state is checkpointed and sent to new workers; return False if it was already.

        An object without a `state_dict` gets a wrapper that has one.
        """
        if any(kept is kept_object for kept in self.given):
            return False
        stateful = KeptValues(kept_object) if isinstance(kept_object, dict) else kept_object
        if isinstance(kept_object, rng_resharding.GENERATOR_TYPES):
            stateful = KeptGenerator(kept_object)
        if not (hasattr(stateful, "state_dict") and hasattr(stateful, "load_state_dict")):
            stateful = KeptAttributes(kept_object)
            if isinstance(kept_object, type | FunctionType) or not stateful.state_dict():
                why = "has no state: keep models, optimizers, schedulers, generators, dicts, or objects with attributes"
                raise ConfigError("job.keep", type(kept_object).__name__, why)
        if isinstance(kept_object, nn.Module):
            _check_module(kept_object, takes_sharded=self.takes_sharded)
            self.modules.append(kept_object)
            self._models.append([*kept_object.parameters()])
        if isinstance(kept_object, Optimizer):
            self.optimizers.append(kept_object)
        self.given.append(kept_object)
        self.objects.append(stateful)
        return True

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """Refuse an optimizer that trains a model given to `job.keep`, but was not given to it itself.

        New workers would lack that optimizer's state.
        """
        if id(optimizer) in self._checked_optimizers:
            return
        # a wrapper's state includes its optimizer's; a scheduler's does not
        wrappers = [
            kept_object
            for kept_object in self.given
            if not isinstance(kept_object, LRScheduler) and hasattr(kept_object, "__dict__")
        ]
        candidates = [*self.given, *(value for kept_object in wrappers for value in vars(kept_object).values())]
        names = self.names_by_id()
        parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
        trained_name = next((names[id(parameter)] for parameter in parameters if id(parameter) in names), "")
        if trained_name and not any(candidate is optimizer for candidate in candidates):
            reason = f"trains {trained_name} of a kept model, and is not kept"
            error = NotElastic("optimizer", type(optimizer).__name__, reason, "call job.keep(model, optimizer) with it")
            raise error.or_for_frameworks(UNKNOWN_OPTIMIZER.format(type(optimizer).__name__, trained_name))
        self._checked_optimizers.add(id(optimizer))

    def states(self, start: int = 0) -> list[Any]:
        """Return the state of each kept object, from index `start` on."""
        return [self.state_of(kept_object) for kept_object in self.objects[start:]]

    def large_states(self) -> list[Any]:
        """Return the `states` of the models and optimizers, with None for each other object."""
        large = nn.Module | torch.optim.Optimizer
        return [self.state_of(thing) if isinstance(thing, large) else None for thing in self.objects]

    def state_of(self, kept_object: Any) -> Any:
        """Return an object's state, bypassing a `state_dict` that the script has assigned to an unsharded model.

        Such a method chooses what goes into the script's own files, and its result can't be loaded.
        """
        is_unsharded_model = isinstance(kept_object, nn.Module) and not self.takes_sharded
        if is_unsharded_model and "load_state_dict" not in vars(kept_object):
            return type(kept_object).state_dict(kept_object)
        return kept_object.state_dict()

    def load(self, states: Sequence[Any], start: int = 0) -> None:
        """Load what `states` has returned into the kept objects, from index `start` on."""
        objects = self.objects[start:]
        if len(states) != len(objects):
            why = f"the state is of {len(states)} objects; keep the same, in the same order"
            raise ConfigError("job.keep", len(objects), why)
        is_recast = any(map(_has_other_dtypes, objects, states, strict=True))
        for kept_object, state in zip(objects, states, strict=True):
            self.load_one(kept_object, state, is_recast=is_recast)

    def load_one(self, kept_object: Any, state: Any, *, is_recast: bool = False) -> None:
        """Load a state into one kept object.

        An optimizer's state keeps its dtypes, such as float32 beside narrower weights, unless the model `is_recast`.
        An optimizer keeps the objects of its parameter groups: loading makes new ones, but the script may hold the old.
        """
        groups = kept_object.param_groups if isinstance(kept_object, Optimizer) else None
        with torch.optim.preserve_state_dtype_on_load(not is_recast):
            self._load_object(kept_object, state)
        if groups is not None and len(groups) == len(kept_object.param_groups):
            for group, loaded in zip(groups, [*map(dict, kept_object.param_groups)], strict=True):
                for option in group.keys() - loaded.keys():
                    del group[option]
                group.update(loaded)
            kept_object.param_groups = groups

    def _load_object(self, kept_object: Any, state: Any) -> None:
        """Call an object's `load_state_dict`, and tolerate a model's complaint if it has that state afterwards.

        Otherwise the complaint is raised as UnloadableState.
        """
        try:
            kept_object.load_state_dict(state)
        except RuntimeError as error:
            if not isinstance(kept_object, nn.Module) or isinstance(error, torch.OutOfMemoryError):
                raise
            # Quantized layers save entries that they can't load. torch complains after it has loaded all others.
            if not _has_state(self.state_of(kept_object), state):
                complaint = textwrap.shorten(str(error), COMPLAINT_MAX)
                raise UnloadableState("model", type(kept_object).__name__, UNLOADABLE.format(complaint)) from error

    def vouch_for(self, kept_object: Any) -> None:
        """Mark an object's state as serializable, so that `check_storable` skips it."""
        self._checked_values[id(kept_object)] = kept_object

    def check_storable(self) -> None:
        """Check that the state of each registered object can be serialized for new workers.

        An object is checked only once; in a dict, each new value is checked.
        """
        for kept_object in self.objects:
            if isinstance(kept_object, KeptValues):
                for key, value in kept_object.values.items():
                    # The default is `self`, as None may be a value.
                    if self._checked_values.get((id(kept_object), key), self) is not value:
                        states.storable({key: value}, "values")
                        self._checked_values[id(kept_object), key] = value
            elif id(kept_object) not in self._checked_values:
                states.storable(self.state_of(kept_object), f"{type(kept_object).__name__}.state_dict()")
                self._checked_values[id(kept_object)] = kept_object

    def parameters(self) -> list[nn.Parameter]:
        """Return all parameters that may be trained: those of the optimizers, or without any, those of the models.

        The order is the same on every worker. Some may be frozen in a step.
        """
        of_optimizers = [
            parameter
            for optimizer in self.optimizers
            for group in optimizer.param_groups
            for parameter in group["params"]
        ]
        parameters = of_optimizers or [parameter for module in self.modules for parameter in module.parameters()]
        return [*_by_id(parameters).values()]

    def _unoptimized_parameters(self) -> list[nn.Parameter]:
        """Return the parameters of trained models that get gradients but are in no optimizer.

        Clipping may use their gradients.
        """
        if self.takes_sharded:
            return []
        optimized = set(self.parameters())
        trained_models = [model for model in self._models if not optimized.isdisjoint(model)]
        parameters = dict.fromkeys(parameter for model in trained_models for parameter in model)
        return [parameter for parameter in parameters if parameter.requires_grad and parameter not in optimized]

    def summed_parameters(self) -> list[nn.Parameter]:
        """Return all parameters whose gradients are summed over the batches of a step, unless they are frozen."""
        return [*self.parameters(), *self._unoptimized_parameters()]

    def derived_parameters(self) -> list[nn.Parameter]:
        """Return the parameters of models whose values the engine computes from other parameters."""
        return []

    def names_by_id(self) -> dict[int, str]:
        return {id(parameter): name for module in self.modules for name, parameter in module.named_parameters()}

    def module_parameters(self) -> dict[str, nn.Parameter]:
        return self.tree.named_parameters()

    def named_parameters(self) -> dict[str, nn.Parameter]:
        """Return all parameters by name, each once.

        Those that belong to no module come last, in the order of the optimizers.
        """
        of_modules = self.module_parameters()
        ids = [*map(id, of_modules.values())]
        names = dict(zip(reversed(ids), reversed(of_modules), strict=True))  # the first, if models share one
        named = {
            name: of_modules[name]
            for name, parameter_id in zip(of_modules, ids, strict=True)
            if names[parameter_id] == name
        }
        optimizer_only = [
            parameter for parameter_id, parameter in _by_id(self.parameters()).items() if parameter_id not in names
        ]
        return named | {f"{LOOSE}.{i}": parameter for i, parameter in enumerate(optimizer_only)}

    def _all_buffers(self) -> Iterator[tuple[str, nn.Module, str]]:
        """Yield the full name, the module and the name in that module of each buffer, also of one that is None."""
        for path, owner in self.tree.named_modules():
            for name in owner._buffers:
                yield f"{path}.{name}", owner, name

    def name_of_buffer(self, ref: tuple[nn.Module, str] | None) -> str:
        """Return a buffer's name in its model, given its module and its name there; empty if it isn't found."""
        names = (name for name, *owner_and_name in self._all_buffers() if tuple(owner_and_name) == ref)
        return next(names, "").partition(".")[2]  # without the model's number

    def shapes(self) -> dict[str, tuple[int, ...]]:
        return {name: tuple(parameter.shape) for name, parameter in self.module_parameters().items()}

    def training_identity(self) -> dict[str, str]:
        """Return the optimizer options and parameter shapes that identify this training, as texts by name.

        They become part of the job's identity, which all workers must share.
        """
        identity = dict[str, str]()
        for number, optimizer in enumerate(self.optimizers):
            texts = option_texts(optimizer)
            for index, group in enumerate(optimizer.param_groups):
                if "initial_lr" in group:  # a script that has loaded its own checkpoint has a later rate now
                    texts[f"optimizer.groups.{index}.lr"] = text_of(group["initial_lr"])
            for name, value in texts.items():
                identity[name if len(self.optimizers) == 1 else f"{name} ({number})"] = value
        return identity | shapes_identity(self.shapes())

    def digest(self, read: Read = fetch_all) -> int:
        """Return a digest of all weights of the models, rounded to float32. `read` waits for a device."""
        return self.start_digest(read).total

    def start_digest(self, read: Read = fetch_all) -> Digests:
        """Start to compute `digest` without waiting for a device. The value is the `total` of the result."""
        digests = Digests(read)
        digests.add_whole(self.module_parameters(), as_float32=True)
        return digests

    def add_digests(self, digests: Digests) -> None:
        """Add to `digests` what `digest` leaves out, so that workers can compare that, too.

        That is the parameters that belong to no model, and the full precision of 64-bit parameters.
        """
        for name, parameter in self._digested_apart.items():
            digests.add(LOOSE, ((0, flat(parameter).numel()),), {name: flat(parameter)})

    def digest_each(self) -> dict[str, int]:
        """Return a digest of each parameter and its `requires_grad` by name, to find out which one differs."""
        named = self.named_parameters()
        digests = Digests()
        for name, parameter in named.items():
            digests.add(name, ((0, flat(parameter).numel()),), {"": flat(parameter)})
        results = digests.results()
        # The lowest bit is `requires_grad`.
        return {name: 2 * results.get(name, 0) + parameter.requires_grad for name, parameter in named.items()}

    def begin_loop(self) -> None:
        """Record at a loop's start which parameters are trained, how optimizers group them, and the buffers.

        `state_dict()` lacks this setup, so what the steps change in it is saved separately, by `extra_state`.
        """
        setup = self._setup(self.named_parameters())
        wide_dtypes = (torch.float64, torch.complex128)
        self._changed_setup |= self._differing_setup(setup)
        self._setup_at_loop_start = setup
        named = self.named_parameters().items()
        self._loop_parameters = [parameter for _, parameter in named]
        self._models = [[*module.parameters()] for module in self.modules]
        self._digested_apart = {
            name: parameter
            for name, parameter in named
            if (name.startswith(LOOSE) or parameter.dtype in wide_dtypes) and not is_sharded(parameter)
        }

    def discard_gradients(self) -> None:
        """Remove all gradients before a step, also of frozen parameters: an optimizer would go on applying theirs."""
        clear_gradients((*self._loop_parameters, *self.parameters()))

    def note_buffers(self) -> None:
        """Count all buffers as changed, and so as part of the state, after they were taken from another worker."""
        self._changed_setup |= {key for key in self._setup(self.named_parameters()) if key[0] == BUFFERS}

    def _differing_setup(self, setup: Mapping[SetupKey, Any]) -> set[SetupKey]:
        """Return the keys of those entries of a `_setup` result that have changed since the loop began."""
        at_start = self._setup_at_loop_start
        return {key for key, value in setup.items() if key in at_start and at_start[key] != value}

    def _setup(self, named: Mapping[str, nn.Parameter]) -> dict[SetupKey, Any]:
        """Return the setup: which parameters are trained, how optimizers group them, and which buffers there are.

        It is compared with that of the loop's start, to find what the steps have changed. `named` has all parameters.
        """
        names = dict(zip(map(id, named.values()), named, strict=True))
        setup: dict[SetupKey, Any] = {(TRAINED, name): parameter.requires_grad for name, parameter in named.items()}
        for number, optimizer in enumerate(self.optimizers):
            setup[GROUPS, str(number)] = [
                [names[parameter_id] for parameter_id in map(id, group["params"])] for group in optimizer.param_groups
            ]
        for name, owner, local_name in self._all_buffers():
            setup[BUFFERS, name] = _fingerprint(
                owner._buffers[local_name], is_saved=local_name not in owner._non_persistent_buffers_set
            )
        return setup

    def extra_state(self) -> dict[str, Any] | None:
        """Return the state that no `state_dict` contains, or None if there is none.

        That is what the steps have changed of the setup (see `SETUP_KINDS`), and the parameters that belong to no
        model.
        """
        named = self.named_parameters()
        setup = self._setup(named)
        keys = sorted(key for key in self._changed_setup | self._differing_setup(setup) if key in setup)
        changes: dict[str, Any] = {
            kind: {name: setup[kind, name] for key_kind, name in keys if key_kind == kind} for kind in SETUP_KINDS
        }
        buffers = {name: owner._buffers[local_name] for name, owner, local_name in self._all_buffers()}
        changes[BUFFERS] = {name: buffers[name] for name in changes[BUFFERS]}
        changes[LOOSE] = [parameter.detach() for parameter in _optimizer_only_parameters(named)]
        return changes if any(changes.values()) else None

    @torch.no_grad()
    def load_extra_state(self, state: Mapping[str, Any] | None) -> None:
        """Restore what no `state_dict` contains: optimizer groups, `requires_grad`, buffers, model-less parameters.

        `state` is a result of `extra_state`. Call this before `load`, as the objects' states may refer to it.
        """
        if state is None:
            return
        named = self.named_parameters()
        for number, groups in state[GROUPS].items():
            _regroup(
                self.optimizers[int(number)], [[_parameter_named(named, name) for name in group] for group in groups]
            )
        for name, is_trained in state[TRAINED].items():
            _parameter_named(named, name).requires_grad_(is_trained)
        optimizer_only = _optimizer_only_parameters(self.named_parameters())
        if len(optimizer_only) != len(state[LOOSE]):
            why = (
                f"the training has {len(state[LOOSE])} parameters that belong to no kept model, and this script "
                f"{len(optimizer_only)}: create them before the loop, or make them part of a model"
            )
            raise ConfigError("job.keep", "parameters of optimizers", why)
        for parameter, value in zip(optimizer_only, state[LOOSE], strict=True):
            parameter.copy_(value)
        for name, owner, own_name in self._all_buffers():
            if name in state[BUFFERS]:
                set_buffer(owner, own_name, state[BUFFERS][name], self.modules)
        self._changed_setup |= {(kind, name) for kind in SETUP_KINDS for name in state[kind]}


def _has_other_dtypes(kept_object: Any, state: Any) -> bool:
    """Return whether an object is a model whose parameters have other dtypes than in a state."""
    parameters = kept_object.named_parameters() if isinstance(kept_object, nn.Module) else ()
    return any(getattr(state.get(name), "dtype", weight.dtype) != weight.dtype for name, weight in parameters)


def _has_state(own_state: Mapping[str, Any], state: Mapping[str, Any]) -> bool:
    """Return whether a model's `own_state` has the same keys as `state`, and bit for bit the same tensors."""
    return own_state.keys() == state.keys() and all(_is_same_tensor(own_state[key], state[key]) for key in state)


def _is_same_tensor(first: Any, second: Any) -> bool:
    """Return whether both values are unsharded tensors with the same dtype, shape and bytes."""
    if not all(isinstance(tensor, torch.Tensor) and not is_sharded(tensor) for tensor in (first, second)):
        return False
    if (first.dtype, first.shape) != (second.dtype, second.shape):
        return False
    return torch.equal(flat(first).view(torch.uint8), flat(second).to(first.device).view(torch.uint8))


def set_buffer(owner: nn.Module, name: str, value: torch.Tensor | None, models: Sequence[nn.Module]) -> None:
    """Set a buffer; it stays the same tensor if it can. A new one goes to the device of its module, or of `models`."""
    old = owner._buffers[name]
    if old is None or value is None or old.shape != value.shape or old.dtype != value.dtype:
        weights = (parameter for module in (owner, *models) for parameter in module.parameters())
        device = next((weight.device for weight in weights), None) if old is None else old.device
        owner._buffers[name] = value if value is None else value.detach().clone().to(device)
    else:
        old.copy_(value, non_blocking=True)


def _fingerprint(buffer: torch.Tensor | None, *, is_saved: bool) -> Any:
    """Return a value that changes when a buffer changes in a way that its module's `state_dict` doesn't restore.

    It has the shape and dtype, and a digest of the content unless the buffer `is_saved`.
    """
    if buffer is None:
        return None
    content_digest = () if is_saved or buffer.layout is not torch.strided else (digest_of_all({"": flat(buffer)}),)
    return (*buffer.shape, str(buffer.dtype), *content_digest)


def _parameter_named(named: Mapping[str, nn.Parameter], name: str) -> nn.Parameter:
    """Return this script's parameter for a name in the job's state; raise ConfigError if it has registered none."""
    if name not in named:
        why = "is a parameter of the training that this script lacks; create it before the loop, or keep its model"
        raise ConfigError("job.keep", name, why)
    return named[name]


def _regroup(optimizer: Optimizer, groups: Sequence[list[nn.Parameter]]) -> None:
    """Give an optimizer these groups of parameters, adding or removing groups as needed.

    The groups' options, such as learning rates, come later with the optimizer's own state.
    """
    del optimizer.param_groups[len(groups) :]
    for group, wanted in zip(optimizer.param_groups, groups, strict=False):
        group["params"][:] = wanted
    for wanted in groups[len(optimizer.param_groups) :]:
        optimizer.add_param_group({"params": wanted})


def _check_module(module: nn.Module, *, takes_sharded: bool) -> None:
    """Raise NotElastic for a model that is wrapped in DDP or FSDP1, or has lazy or already sharded parameters.

    `takes_sharded`: the engine accepts sharded parameters.
    """
    for layer in module.modules():
        if isinstance(layer, nn.parallel.DistributedDataParallel) or type(layer).__name__ == "FullyShardedDataParallel":
            reason = "is a wrapper, whose place elaswave takes"
            raise NotElastic("model", type(layer).__name__, reason, "keep the plain module")
    for name, parameter in module.named_parameters():
        if isinstance(parameter, nn.parameter.UninitializedParameter):
            raise NotElastic("model", name, "has no shape yet", "run the model once on a batch, right after it is made")
        if is_sharded(parameter) and not takes_sharded:
            reason = "is sharded over a process group of its own"
            raise NotElastic("model", name, reason, "leave out init_process_group, as ew.join() takes its place")
