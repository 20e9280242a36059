"""Records what a script's framework plans, logs and evaluates in a trial of `elaswave doctor SCRIPT`.

The same code runs under stock torchrun, so it uses only what the frameworks show to scripts: callbacks for the two
Trainers, and the script's own calls for Accelerate and Fabric.

Importing this module must not import torch.

- The Trainer: `state.max_steps`, the `loss` that it logs in every step of a trial, and its metrics without those of
  speed.
- Lightning: `estimated_stepping_batches`, and all that `self.log` gives to callbacks in the training, in the sanity
  check and in validations.
- Accelerate and Fabric: `len()` of the prepared training loader, but not the number of epochs; what the script gives to
  `backward`; and the results of `gather`, `gather_for_metrics`, `all_gather`, `reduce` and `all_reduce`.

Such a collective belongs to an evaluation if it is called under `torch.no_grad()`, or with all prepared models in
`eval()` mode. For each such line, the mean magnitude of its results and the number of gathered elements are compared.
Of gathered integers, only the number counts. What the script prints or gives to `log` is not read.
"""

import json
import os
import sys
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from enum import StrEnum
from functools import wraps
from pathlib import Path
from types import GeneratorType
from typing import Any

from elaswave.base.clock import SYSTEM
from elaswave.base.patches import Patch
from elaswave.integrations import catalogue
from elaswave.launch import write_sandbox
from elaswave.launch.worker.import_hooks import AfterImport

TRIAL_OBSERVERS = Patch(
    name="trial-observers",
    reads=("sys:meta_path", "sys:_getframe"),
    reason=(
        "In a trial of a script, `Trainer.train` of transformers and `Trainer.fit` of Lightning add a callback. "
        "Accelerate and Fabric have no such hooks. So their constructors wrap the object's `backward`, its gathers "
        "and reductions, and what prepares models; the loaders of `Fabric.setup_dataloaders` tell when a loop "
        "begins. The call stack names the script's line. Lightning's older packages get the same."
    ),
    tested="python",
    switch="Only with `elaswave doctor SCRIPT`.",
)

FILES = "observations-*.jsonl"
SPEED_METRICS = ("runtime", "per_second", "model_preparation_time")  # the Trainer adds them to an evaluation's


class Subject(StrEnum):
    PLANNED_UPDATES = "planned updates"
    EPOCH_BATCHES = "batches of an epoch"
    LOSS = "loss"  # or another number that is logged in a step
    EVALUATION = "evaluation"


@dataclass(frozen=True, slots=True, kw_only=True)
class Observation:
    pid: int
    rank: int
    time_s: float  # monotonic
    subject: str
    name: str
    value: float
    step: int | None = None  # None if the framework counts none; then the time tells it
    elements: int = 1  # of which the value is the mean; 0 for a count, which is added to the others of its step
    is_sample: bool = False  # it is of only one of the step's batches


def append_line(folder: str, pattern: str, record: Any) -> None:
    """Append a dataclass as a JSON line to this process's file, which has its pid in place of the pattern's `*`."""
    with Path(folder, pattern.replace("*", str(os.getpid()))).open("a") as file:
        file.write(json.dumps(asdict(record)) + "\n")


def read_lines(folder: Path, pattern: str) -> list[dict[str, Any]]:
    """Return the parsed JSON lines of the files that match a pattern, without a line that is still being written."""
    lines = [line for path in folder.glob(pattern) for line in path.read_text().splitlines(keepends=True)]
    return [json.loads(line) for line in lines if line.endswith("\n")]


def read_observations(folder: Path) -> list[Observation]:
    return [Observation(**fields) for fields in read_lines(folder, FILES)]


class Recorder:
    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._rank = int(os.environ.get("RANK", "0"))  # read now, as an elastic framework hides RANK later
        self.has_trainer = False  # a Trainer runs, so the calls of its own Accelerator are not recorded

    def record(self, subject: Subject, name: str, value: Any, **details: Any) -> None:
        """Append a number that the script's framework has shown to this process's file, for `elaswave doctor`.

        Values that are no single number are skipped. `details` are further fields of `Observation`.
        """
        if write_sandbox.is_sandboxed():
            return
        try:
            number = float(value)
        except TypeError, ValueError, RuntimeError:
            return
        observation = Observation(
            pid=os.getpid(),
            rank=self._rank,
            time_s=SYSTEM.monotonic(),
            subject=subject,
            name=name,
            value=number,
            **details,
        )
        append_line(self._folder, FILES, observation)


class TrainerObserver:
    """A callback of transformers. It has the Trainer log every step, and evaluate while the weights are the first."""

    def __init__(self, recorder: Recorder, *, can_evaluate: bool) -> None:
        self._recorder = recorder
        self._can_evaluate = can_evaluate
        self._first_step = 0

    def on_train_begin(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        """Record how many updates the Trainer plans, and make it evaluate before the first one if it can."""
        self._recorder.has_trainer = True
        self._recorder.record(Subject.PLANNED_UPDATES, "state.max_steps", state.max_steps)
        self._first_step = state.global_step
        args.eval_on_start |= self._can_evaluate

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        control.should_log = True

    def on_log(self, args: Any, state: Any, control: Any, logs: Mapping[str, Any], **_: Any) -> None:
        self._recorder.record(Subject.LOSS, "loss", logs.get("loss"), step=state.global_step - self._first_step)

    def on_evaluate(self, args: Any, state: Any, control: Any, metrics: Mapping[str, Any], **_: Any) -> None:
        for name, value in metrics.items():
            if name != "epoch" and not name.endswith(SPEED_METRICS):
                self._recorder.record(Subject.EVALUATION, name, value, step=state.global_step - self._first_step)


class LightningObserver:
    """A callback of Lightning. It has no hooks for batches: with those, a script that accumulates would fall back."""

    def __init__(self, recorder: Recorder) -> None:
        """Set up a callback that reports Lightning's training and validation metrics to `recorder` in a trial run."""
        self._recorder = recorder
        # Whether each metric is of the training or of the validation: `callback_metrics` mixes both.
        self._subjects = dict[str, Subject]()
        self._first_step: int | None = None

    def on_train_start(self, trainer: Any, module: Any) -> None:
        self._first_step = trainer.global_step
        self._recorder.record(Subject.PLANNED_UPDATES, "estimated_stepping_batches", trainer.estimated_stepping_batches)

    def on_before_optimizer_step(self, trainer: Any, module: Any, optimizer: Any) -> None:
        """Record the logged training metrics under the number of the update that is about to be made."""
        is_sample = trainer.accumulate_grad_batches > 1  # Lightning shows the last batch's values
        self._record(Subject.LOSS, trainer, step=self._updates(trainer) + 1, is_sample=is_sample)

    def on_validation_end(self, trainer: Any, module: Any) -> None:
        self._record(Subject.EVALUATION, trainer, step=self._updates(trainer))

    def _updates(self, trainer: Any) -> int:
        return 0 if self._first_step is None else trainer.global_step - self._first_step

    def _record(self, subject: Subject, trainer: Any, **details: Any) -> None:
        """Record those of the trainer's current metrics that were first seen under this `subject`."""
        for name, value in trainer.callback_metrics.items():
            if self._subjects.setdefault(name, subject) is subject:
                self._recorder.record(subject, name, value, **details)


class LoopObserver:
    """Observes a script's calls of an `Accelerator` or a `Fabric`.

    `running_loaders` returns the prepared loaders in whose loops the script is.

    The methods of the object are wrapped, and not those of its class: an elastic subclass may not call these.
    """

    def __init__(self, recorder: Recorder, running_loaders: Callable[[], list[Any]]) -> None:
        """Prepare to report a script's calls of an `Accelerator` or a `Fabric` to `recorder` in a trial run."""
        self._recorder = recorder
        self._running_loaders = running_loaders
        self._torch: Any = sys.modules["torch"]
        self._models = weakref.WeakSet[Any]()
        self._has_trained = False

    def watch(self, owner: Any, names: tuple[str, ...], observe: Callable[[str, Any, Any], None]) -> None:
        """Wrap these methods of `owner`, so that `observe` sees each call of the script.

        `observe` gets the name and place of the call, its first argument and its result.
        """
        for name in names:
            setattr(owner, name, self._observed(getattr(owner, name), name, observe))

    def _observed(self, method: Any, name: str, observe: Callable[[str, Any, Any], None]) -> Callable[..., Any]:
        """Return `method` wrapped so that `observe` sees the script's own calls of it, but not a framework's."""

        @wraps(method)
        def observed(*arguments: Any, **options: Any) -> Any:
            result = method(*arguments, **options)
            if self._recorder.has_trainer or self._torch.compiler.is_compiling():
                return result
            caller = sys._getframe(1)
            if caller.f_globals.get("__name__", "").partition(".")[0] not in catalogue.PACKAGES:
                call = f"{name} at {os.path.basename(caller.f_code.co_filename)}:{caller.f_lineno}"
                observe(call, next(iter((*arguments, *options.values())), None), result)
            return result

        return observed

    def after_prepare(self, call: str, argument: Any, prepared: Any) -> None:
        """Remember the models that the script has prepared; their mode tells later whether it evaluates."""
        self._models.update(leaf for leaf in _leaves(prepared) if isinstance(leaf, self._torch.nn.Module))

    def after_backward(self, call: str, loss: Any, result: Any) -> None:
        """Record the loss of a backward pass; at the first one, also the length of the loaders in use."""
        self._recorder.record(Subject.LOSS, call, loss.detach())
        if not self._has_trained:
            self._has_trained = True
            for loader in self._running_loaders():  # to ask any other for its length may make the script fall back
                with suppress(TypeError):  # it has none
                    self._recorder.record(Subject.EPOCH_BATCHES, "len(loader)", len(loader))

    def after_gather(self, call: str, argument: Any, gathered: Any) -> None:
        """Record the number of elements of each tensor that an evaluation gathers, and the mean of floating ones.

        Integers may be predicted classes, whose mean says nothing.
        """
        for name, tensor in self._evaluated(call, gathered):
            self._recorder.record(Subject.EVALUATION, f"elements of {name}", tensor.numel(), elements=0)
            if tensor.is_floating_point():
                self._record_mean(name, tensor)

    def after_reduce(self, call: str, argument: Any, reduced: Any) -> None:
        for name, tensor in self._evaluated(call, reduced):
            self._record_mean(name, tensor)

    def _evaluated(self, call: str, result: Any) -> Iterator[tuple[str, Any]]:
        """Yield the tensors of a collective with their names, if the collective belongs to an evaluation."""
        if self._torch.is_grad_enabled() and (not self._models or any(model.training for model in self._models)):
            return
        tensors = [leaf for leaf in _leaves(result) if isinstance(leaf, self._torch.Tensor) and leaf.numel()]
        for index, tensor in enumerate(tensors):
            yield f"{call}[{index}]" if len(tensors) > 1 else call, tensor.detach()

    def _record_mean(self, name: str, tensor: Any) -> None:
        self._recorder.record(Subject.EVALUATION, name, tensor.float().abs().mean(), elements=tensor.numel())


def _leaves(value: Any) -> Iterator[Any]:
    if isinstance(value, Mapping | list | tuple):
        for part in value.values() if isinstance(value, Mapping) else value:
            yield from _leaves(part)
    else:
        yield value


def _wrap(kind: type, name: str, *, before: Callable[[Any], None] | None = None, after: Any = None) -> None:
    """Wrap a method with calls of `before` and `after`.

    It is wrapped in the framework's own class, even if that name leads to an elastic class by now.
    """
    plain = next(base for base in reversed(kind.__mro__) if base.__name__ == kind.__name__)
    method = getattr(plain, name)

    @wraps(method)
    def wrapped(self: Any, *arguments: Any, **options: Any) -> Any:
        if before is not None:
            before(self)
        result = method(self, *arguments, **options)
        if after is not None:
            after(self, result)
        return result

    setattr(plain, name, wrapped)


def _observe_trainer(module: Any, recorder: Recorder) -> None:
    """Make transformers' `Trainer.train` add the callback that records losses and evaluations for the trial."""
    callback = type("TrialCallback", (TrainerObserver, module.TrainerCallback), {})

    def add_callback(trainer: Any) -> None:
        trainer.pop_callback(callback)  # of an earlier training
        trainer.add_callback(callback(recorder, can_evaluate=trainer.eval_dataset is not None))

    _wrap(module.Trainer, "train", before=add_callback)


def _observe_lightning(module: Any, recorder: Recorder) -> None:
    """Make Lightning's `Trainer.fit` add the callback that records losses and evaluations for the trial."""
    callback = type("TrialCallback", (LightningObserver, module.Callback), {})

    def add_callback(trainer: Any) -> None:
        if not any(isinstance(other, callback) for other in trainer.callbacks):
            trainer.callbacks = [callback(recorder), *trainer.callbacks]

    _wrap(module.Trainer, "fit", before=add_callback)


def _observe_accelerate(module: Any, recorder: Recorder) -> None:
    """Make each new `Accelerator` record for the trial the losses and the evaluation results that pass through it."""

    def watch(accelerator: Any, _: None) -> None:
        state = accelerator.gradient_state
        observer = LoopObserver(recorder, lambda: [state.active_dataloader] if state.in_dataloader else [])
        observer.watch(accelerator, ("prepare", "prepare_model"), observer.after_prepare)
        observer.watch(accelerator, ("backward",), observer.after_backward)
        observer.watch(accelerator, ("gather", "gather_for_metrics"), observer.after_gather)
        observer.watch(accelerator, ("reduce",), observer.after_reduce)

    _wrap(module.Accelerator, "__init__", after=watch)


def _observe_fabric(module: Any, recorder: Recorder) -> None:
    """Make each new `Fabric` record for the trial the losses and the evaluation results that pass through it.

    Its loaders are wrapped, too, as Fabric doesn't tell which one the script loops over.
    """
    loaders = weakref.WeakKeyDictionary[Any, Any]()  # by the generators of their loops
    loader_classes = set[type]()

    def note_loop(loader: Any, batches: Any) -> None:
        if isinstance(batches, GeneratorType):
            loaders[batches] = loader

    def watch_loaders(fabric: Any, prepared: Any) -> None:
        for kind in {*map(type, _leaves(prepared))} - loader_classes:
            loader_classes.add(kind)
            _wrap(kind, "__iter__", after=note_loop)

    def watch(fabric: Any, _: None) -> None:
        observer = LoopObserver(recorder, lambda: [loaders[batches] for batches in loaders if batches.gi_suspended])
        observer.watch(fabric, ("setup", "setup_module"), observer.after_prepare)
        observer.watch(fabric, ("backward",), observer.after_backward)
        observer.watch(fabric, ("all_gather",), observer.after_gather)
        observer.watch(fabric, ("all_reduce",), observer.after_reduce)

    _wrap(module.Fabric, "setup_dataloaders", after=watch_loaders)
    _wrap(module.Fabric, "__init__", after=watch)


OBSERVERS: dict[str, Callable[[Any, Recorder], None]] = {
    "accelerate": _observe_accelerate,
    "transformers.trainer": _observe_trainer,
    "lightning.pytorch": _observe_lightning,
    "pytorch_lightning": _observe_lightning,
    "lightning.fabric": _observe_fabric,
    "lightning_fabric": _observe_fabric,
}


def install(folder: str) -> None:
    """Observe each framework as soon as it is imported; call this before the script's first line."""
    TRIAL_OBSERVERS.check()
    recorder = Recorder(folder)
    AfterImport([*OBSERVERS], lambda name: OBSERVERS[name](sys.modules[name], recorder)).begin()
