"""The handle of a training script: one worker of a job, with what it trains."""

import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from operator import attrgetter
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self, TypeVar

import torch
import torch.distributed as dist
from torch.distributed import device_mesh, distributed_c10d

from elaswave.base.patches import Patch
from elaswave.base.releases import check_torch_for_fsdp
from elaswave.config import Config
from elaswave.core import joining, session, stay
from elaswave.core.engine import Engine
from elaswave.core.member import Member, Probe
from elaswave.core.step import offer_steps
from elaswave.errors import ConfigError
from elaswave.faults.injector import open_probe
from elaswave.launch import successor
from elaswave.launch.launch_settings import checkpoint_folder_without_launcher, with_launcher_settings
from elaswave.run.events import Phase, Recorder
from elaswave.run.monitor.sinks import Logger
from elaswave.script.loop.main_tasks import main_tasks
from elaswave.script.loop.outside_training import OutsideTraining
from elaswave.script.loop.position import position_for_script
from elaswave.state.checkpoint import folders, kept_file

if TYPE_CHECKING:  # an engine is imported when the script first uses it
    from torch.utils.data import Dataset as Source

    from elaswave.engines.layers.build import Schedule
    from elaswave.engines.layers.data.dataset import Dataset
    from elaswave.engines.layers.engine import LayersEngine
    from elaswave.engines.layers.handles import Attempt, ModelHandle, OptimizerHandle
    from elaswave.engines.layers.pipeline.counting import LossSum
    from elaswave.engines.loop.engine import ReplicatedEngine
    from elaswave.engines.sharded.engine import ShardedEngine
    from elaswave.script.loop.evaluation import Evaluation
    from elaswave.script.loop.loop import Loop
    from elaswave.script.loop.step import Step
    from elaswave.state.zero.schema import ChooseOptions, MakeOptimizer

PROCESS_GROUP = Patch(
    name="process-group",
    replaces=(
        "torch.distributed:init_process_group",
        "torch.distributed.distributed_c10d:init_process_group",
        "torch.distributed.device_mesh:init_process_group",
    ),
    reason=(
        "`fully_shard` and device meshes need a default process group whose members can change. Other calls reach "
        "torch's function."
    ),
    tested="torch",
    switch="None; it acts only when a script makes a device mesh or shards a model.",
)

Kind = TypeVar("Kind", "ReplicatedEngine", "LayersEngine", "ShardedEngine")


def join(
    config: Config | None = None,
    *,
    loggers: Sequence[Logger | Callable[[], Logger]] = (),
    callbacks: Sequence[object] = (),
) -> "Job":
    """Connect this process to its job; without a launcher, create a job of one process.

    A script may train several times, one after another. Each training has a run folder of its own; the later ones lie
    beside the first.

    Events are written to the run folder if there is one. Progress is printed unless the launcher prints it.

    Args:
        config: the whole run, the same on every worker; the defaults when None.
        loggers: receive the numbers of every step, on one worker: objects with `log(values, step=...)`, or functions
            that create one, such as `wandb.init`.
        callbacks: objects with methods such as `on_step_committed(event)`, called on every worker.

    Raises:
        AuthenticationError: this process does not know the job's secret.
        ConfigError: the config does not fit, such as a checkpoint of another training.
        DeadlineExceeded: the node's service did not answer in time.
    """
    session.connect_to_launcher()
    config = with_launcher_settings(config or Config(), os.environ, stay.next_training())
    config = checkpoint_folder_without_launcher(config, os.environ, sys.argv[0])
    session.check_resume(config, stay.next_training())
    recorder = session.open_recorder(config, loggers, callbacks)
    return connect_job(config, recorder=recorder, probe=open_probe(recorder))


def connect_job(config: Config, *, recorder: Recorder | None = None, probe: Probe | None = None) -> "Job":
    """As `join`, but events go to `recorder` alone, and faults come from `probe` alone; see `core.joining.join`."""
    return Job(joining.join(config, recorder=recorder, probe=probe))


_init_process_group = dist.init_process_group


def _provide_group(member: Member) -> None:
    """Make torch's default process group one of the job's members, where a script shards its model.

    So it is if the script knows `fully_shard` by name, and otherwise as soon as torch would call `init_process_group`.
    Scripts may still do so.
    """

    def begin(*arguments: Any, **options: Any) -> None:
        sharded = _sharded_engine()
        if type(member.engine) is Engine:
            _engine(member, sharded)
        elif member.has_finished or (type(member.engine) is not sharded and arguments):
            _init_process_group(*arguments, **options)
        elif type(member.engine) is not sharded:
            raise ConfigError("fully_shard", "the model", "call it before job.keep")

    PROCESS_GROUP.check()
    device_mesh.init_process_group = distributed_c10d.init_process_group = begin
    if "torch.distributed.fsdp" in sys.modules and _knows_fully_shard():
        begin()
        dist.init_process_group = begin


def _sharded_engine() -> "type[ShardedEngine]":
    """Raises ConfigError with a torch that it doesn't support, where it may not even be imported."""
    check_torch_for_fsdp(torch.__version__)
    from elaswave.engines.sharded.engine import ShardedEngine

    return ShardedEngine


def _knows_fully_shard() -> bool:
    """Whether the main module knows that name, or one that lies in its folder or below."""
    main = sys.modules["__main__"]
    script = getattr(main, "__file__", None)
    folder = os.path.join(os.path.dirname(os.path.abspath(script)), "") if script else None
    for module in [*sys.modules.values()]:
        variables = getattr(module, "__dict__", {})
        if "fully_shard" in variables:
            path = variables.get("__file__") or ""
            if module is main or (folder and path.startswith(folder) and "-packages" not in path):
                return True
    return False


def loop_of(job: "_Inner") -> "Loop":
    """The loop of the script's own; for integrations, which need more of it than scripts."""
    from elaswave.engines.loop.engine import ReplicatedEngine
    from elaswave.script.loop.engine import LoopEngine

    engine = job.member.engine
    return (engine if isinstance(engine, LoopEngine) else _engine(job.member, ReplicatedEngine)).loop


def _loop_for_kept_models(job: "_Inner") -> "Loop":
    """A script that knows `fully_shard` need not have used it."""
    loop = loop_of(job)
    if loop.engine.computes_alone:
        return loop
    from elaswave.engines.loop.engine import ReplicatedEngine
    from elaswave.engines.sharded.engine import ShardedEngine

    if isinstance(loop.engine, ShardedEngine) and not loop.engine.suits_kept_models():
        loop.engine.give_way_to(ReplicatedEngine(job.member))
    return loop_of(job)


def layers_of(job: "_Inner") -> "LayersEngine":
    """The engine for layers."""
    from elaswave.engines.layers.engine import LayersEngine

    return _engine(job.member, LayersEngine)


def _engine(member: Member, kind: type[Kind]) -> Kind:
    """The engine of a job, which the first call decides.

    Raises:
        ConfigError: it is of another kind.
    """
    if not isinstance(member.engine, kind) and member.engine.gives_way():
        member.engine = kind(member)
    if not isinstance(member.engine, kind):
        why = "trains either layers (pipeline, shard, attempts) or a loop of your own (keep, steps): use one of them"
        raise ConfigError("job", type(member.engine).__name__, why)
    return member.engine


class Handle:
    """What a script learns of its worker, whatever the job trains."""

    member: Member

    @property
    def rank(self) -> int:
        """This worker's rank, which it keeps when others are lost; -1 until it has joined."""
        return self.member.rank

    @property
    def size(self) -> int:
        """The number of workers in the job now, as far as this one knows; 0 until it has joined."""
        return self.member.size

    @property
    def step(self) -> int:
        """The last committed step; 0 before the first."""
        return self.member.step

    @property
    def loss(self) -> float:
        """Mean loss of that step; the same on every worker."""
        return self.member.loss


class _Inner:
    """Inner parts, by the names that earlier releases had on the handle; scripts need none of them."""

    member: Member

    agent = property(attrgetter("member.client"))
    identity = property(attrgetter("member.identity"))
    index = property(attrgetter("member.index"))
    settled = property(attrgetter("member.views.is_recovered"))
    view = property(attrgetter("member.view"))
    gradients = property(lambda self: loop_of(self).gradients)
    stage = property(lambda self: layers_of(self).stage)

    def phase(self, phase: Phase, times: dict[str, float], since: float | None = None) -> AbstractContextManager[None]:
        return self.member.phase(phase, times, since)

    def computed(self, seconds: float) -> None:
        self.member.engine.note_computing(seconds)

    def micro_batches(self) -> tuple[int, ...]:
        return layers_of(self).open_step.micro_batches


class Job(Handle, _Inner):
    """One worker of a job.

    Use `keep`, `steps`, `share` and `save` for your own training loop, and `pipeline` and `shard` for layers.

    Attributes:
        member: its node, its links to other workers, and its current view.
    """

    def __init__(self, member: Member) -> None:
        self.member = member
        self._outside_training = OutsideTraining(member)
        _provide_group(member)

    def __dir__(self) -> list[str]:
        return [name for name in super().__dir__() if name not in vars(_Inner)]

    @property
    def device(self) -> "torch.device":
        """The device of this worker, for `model.to(job.device)`. On an accelerator, a spare waits here for a rank."""
        return self.member.device

    @property
    def is_main(self) -> bool:
        """Whether this worker logs and saves for all; if it fails, another one does.

        Ask it where you need it, and don't store the answer. If the script asks before its first batch, the others
        wait for one start of the script when the main worker fails: see docs/main_worker.md.
        """
        main_tasks.claim(do_all_wait=False)
        return self.member.engine.note_answer(successor.note_answer(self._is_main(), is_of_script=True))

    def _is_main(self) -> bool:
        member = self.member
        is_main = self.member.engine.is_main
        if is_main is not None:
            return is_main
        if member.view is None or (member.stay is not None and type(member.engine) is Engine):
            return member.starts_as_main
        return member.client.worker_id == (member.view.main or member.view.members[0].worker_id)

    @property
    def _has_begun(self) -> bool:
        """Whether the script has come to the first step of this training."""
        member = self.member
        if type(member.engine) is Engine:
            return False
        loop: Loop | None = getattr(member.engine, "loop", None)
        return member.view is not None if loop is None else loop.index >= 0

    # -- a training loop of your own ---------------------------------------------------------------------------

    def keep(self, *things: Any, copies: int | None = None, buffers: Mapping[str, str] | None = None) -> None:
        """Register what the loop trains: models, optimizers, schedulers, dicts, and other objects.

        Every worker has all of it. New workers get it from the others, and a job starts with that of the lowest rank.
        Of an object without a `state_dict()`, this is what its attributes hold, as far as it can be sent.

        Args:
            copies: shard the state of these optimizers: each parameter's state is on this many workers besides the one
                that it belongs to. If more are lost at once, the job must resume from a checkpoint. Optimizers that use
                all gradients together are not sharded.
            buffers: how a step combines what its batches leave in buffers that `forward()` changes, by name or by a
                pattern such as "*.counts": "mean", "sum" of what they add, or the value from the "first", which is the
                default outside of batch norms.

        Raises:
            ConfigError: an object has no state, or can't be trained batch by batch.
        """
        if copies is not None and copies < 1:
            raise ConfigError("copies", copies, "give at least 1, so that a lost worker takes no state with it")
        for thing in things:
            loop_of(self).engine.keep(thing, copies)
        if buffers:
            loop_of(self).kept.buffer_rules |= buffers

    def steps(
        self,
        loader: Any,
        *,
        batches_per_step: int = 1,
        epochs: int | None = None,
        steps: int | None = None,
        after: int | Mapping[str, Any] = 0,
        epoch: int | None = None,
        limit: int | None = None,
    ) -> "Iterator[Step]":
        """Offer every step of a training loop. A new worker or a resumed run first replays past steps.

        A job may have several such loops, one after another. `len()` of the result is the number of steps in the whole
        loop, for schedulers and progress bars.

        Args:
            loader: a DataLoader, unchanged and the same on every worker.
            batches_per_step: batches of the loader in a step, over all workers. The last step of an epoch may have
                fewer.
            epochs: passes over the data; one by default. Iterable data has one in each loop.
            steps: number of steps, in place of `epochs`.
            after: if the script has loaded a checkpoint of its own: the `position` that it has saved there, or the
                number of this loop's steps that are done.
            epoch: number of the first epoch, if several loops go through the same data as one loop would. By default
                every loop has its own order.
            limit: number of batches to use from each epoch; all by default.

        Raises:
            ConfigError: `keep` was not called, or the loader can't be shared out.
        """
        loop = _loop_for_kept_models(self)
        if not loop.kept.modules:
            raise ConfigError("job.steps", "no model", "call job.keep(model, optimizer, ...) first")
        if batches_per_step < 1:
            raise ConfigError("batches_per_step", batches_per_step, "give at least 1")
        if not isinstance(after, Mapping) and after < 0:
            raise ConfigError("after", after, "give the number of steps that are done")
        sizes = {"batches_per_step": batches_per_step, "epochs": epochs, "steps": steps}
        return loop.steps(loader, **sizes, after=after, epoch=epoch, limit=limit)

    def resume_epoch(self) -> int:
        """Return the number of the training loop in which the checkpoint was written, from 0, and begin with that loop.

        For scripts with one loop for each epoch: `for epoch in range(job.resume_epoch(), epochs)`. A resumed run then
        leaves out the earlier epochs and the code between them. Call it before the first loop, on every worker. It is 0
        in a run that doesn't resume.
        """
        loop = loop_of(self)
        if loop.index >= 0:
            raise ConfigError("job.resume_epoch", f"training loop {loop.index + 1}", "call it before the first loop")
        from elaswave.script.loop.checkpoints import loop_to_resume

        loop.first_index = self.on_main(lambda: loop_to_resume(loop))  # new workers begin with the same loop
        loop.has_skipped_epochs = loop.first_index > 0
        return loop.first_index

    @property
    def position(self) -> dict[str, Any]:
        """Where the loop is, for a checkpoint of your own: `job.steps(after=position)` goes on with the same bits.

        Read it after the loop over a step's batches. It has only numbers, texts, lists and dicts.
        """
        if not self._has_begun:
            raise ConfigError("job.position", "before job.steps", "read it in a step, after the loop over its batches")
        return position_for_script(loop_of(self))

    def mesh(self, *, tp: int = 1) -> "device_mesh.DeviceMesh":
        """All workers as a device mesh, for sharded models: `mesh["dp"]` for `fully_shard`, `mesh["tp"]` for layers.

        Args:
            tp: workers that compute each layer together, by torch's tensor parallelism.

        Raises:
            ConfigError: the workers can't be divided so, or it is too late.
        """
        from elaswave.engines.loop.engine import ReplicatedEngine

        if self.member.has_finished or isinstance(self.member.engine, ReplicatedEngine):
            raise ConfigError("job.mesh", f"tp={tp}", "call it before job.keep, and shard the model with it")
        return _engine(self.member, _sharded_engine()).mesh(tp)

    def share(self, loader: Any) -> "Evaluation":
        """Share the batches of another loader among the workers, to evaluate between two steps or after the loop.

        Raises:
            ConfigError: the loader can't be shared out, or the job has not begun.
        """
        from elaswave.script.loop.evaluation import share

        return share(loop_of(self), loader)

    def save(self, path: str | os.PathLike[str], value: Any = None) -> None:
        """Write a file, which is complete on return, even if the worker that writes it is lost.

        Every worker calls this, and one of them writes.

        Args:
            path: of the file, or a URL of `fsspec`.
            value: saved for `torch.load`. Without one, everything kept is saved once the code of this step has ended: a
                checkpoint for `checkpoint.resume`.

        Raises:
            OSError: it could not be written.
            ConfigError: there is no value, and the first loop has not begun, or a sharded job has ended.
        """
        target = folders.parse_path(path, "job.save").absolute()
        if not self._has_begun:
            self._save_before_training(target, value)
        elif self.member.has_finished and value is not None and not hasattr(self.member.engine, "loop"):
            self._outside_training.save(target, lambda path: kept_file.save(path, value))
        elif self.member.has_finished:
            loop_of(self).files.save_after_training(self._outside_training, target, value)
        else:
            loop_of(self).files.save(target, value)

    def _save_before_training(self, target: Path, value: Any) -> None:
        if value is None:
            why = "there is no checkpoint before the first loop; give a value, such as model.state_dict()"
            raise ConfigError("job.save", str(target), why)

        def write(path: Path) -> None:
            is_of_earlier_run = self.member.config.checkpoint.resume and path.exists()
            if not is_of_earlier_run:  # whose steps may have saved there, and won't do so again
                kept_file.save(path, value)

        self._outside_training.save(target, write)

    def on_main(self, work: Callable[[], Any]) -> Any:
        """Let one worker do something for all, such as writing files; if it is lost, the next one does it again.

        Every worker calls this, anywhere outside the loop over batches, and it returns when the work is done.

        Returns:
            The result of the work, on every worker; it must be a JSON value.

        Raises:
            Exception: the work failed; the other workers raise a RuntimeError that names the error.
        """
        if self.member.has_finished or not self._has_begun:
            return self._outside_training.on_main(work)
        return loop_of(self).files.on_main(work)

    def on_stop(self, save: Callable[[], str]) -> None:
        """Let one worker call this when the job is told to stop; if ElasWave's checkpoints are on, after the last one.

        Args:
            save: saves what is needed, within seconds, and returns a text that says how to continue.
        """
        loop_of(self).on_stop = save

    # -- layers ------------------------------------------------------------------------------------------------

    def _layers_to_train(self, call: str, *, needs_model: bool) -> "LayersEngine":
        engine = layers_of(self)
        if self.member.has_finished:
            why = "has ended with its loop over job.attempts(); start a further training with a command of its own"
            raise ConfigError(call, "this job", why)
        if needs_model and engine.model is None:
            raise ConfigError(call, "no model", "call job.pipeline(model, dataset) first")
        return engine

    def pipeline(self, model: object, dataset: "Dataset | Source", *, loss: "LossSum | None" = None) -> "ModelHandle":
        """Register the model and its data. This worker computes the layers and micro-batches that the plan gives it.

        Args:
            model: layers that are computed one after another: an object with `layers()` and
                `loss_sum(output, targets)`, or an `nn.Sequential` or list of modules or LayerSpecs.
            dataset: samples by number; or a `torch.utils.data.Dataset` of pairs (input, target), map-style or iterable.
            loss: (output, targets) -> sum of the losses, or (sum, count); a loss of torch may have any reduction. For a
                model that has none of its own.

        Raises:
            ConfigError: the model cannot be trained in this way; the message says why and what to do.
        """
        from elaswave.engines.layers.handles import ModelHandle

        return ModelHandle(self._layers_to_train("job.pipeline", needs_model=False), model, dataset, loss=loss)

    def shard(
        self,
        make: "MakeOptimizer | torch.optim.Optimizer",
        model: "ModelHandle",
        *,
        groups: "ChooseOptions | None" = None,
        schedule: "Schedule | None" = None,
    ) -> "OptimizerHandle":
        """Shard an elementwise optimizer over the members of the job.

        Args:
            make: an optimizer of torch over the parameters of the modules that `pipeline` was given, as for DDP; or
                parameter groups -> optimizer.
            model: what `pipeline` returned.
            groups: (name, shape) of a parameter -> options of its group, or None to freeze it; only if `make` is a
                function. By default matrices have weight decay, and all else has weight_decay 0.
            schedule: the scheduler that was made for the optimizer, or a function optimizer -> scheduler; stepped
                after every step. Without one rates are constant, unless the config sets a schedule.

        Raises:
            ConfigError: it is not elementwise, or needs squared gradients per sample, which this job cannot give.
        """
        from elaswave.engines.layers.handles import OptimizerHandle

        engine = self._layers_to_train("job.shard", needs_model=True)
        return OptimizerHandle(engine, make, model, groups=groups, schedule=schedule)

    def attempts(self) -> "Iterator[Attempt]":
        """Offer every step until it is committed. A warm spare waits in here until it is needed.

        The loop ends when the job is done. In a worker that leaves before, or was never needed, the process exits in
        here: code after the loop runs only on workers that have trained to the end.
        """
        from elaswave.engines.layers.handles import Attempt

        engine = self._layers_to_train("job.attempts", needs_model=True)
        return offer_steps(self.member, lambda: Attempt(engine))

    # -- the end -----------------------------------------------------------------------------------------------

    def __enter__(self) -> Self:
        self.member.is_in_with_block = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for module in (dist, device_mesh, distributed_c10d):
            module.init_process_group = _init_process_group
        self.member.engine.leave(self.member, error)
