"""Parts of the script's `Job`: what it tells about its worker, and the calls for pipeline parallelism."""

from collections.abc import Callable, Iterator, Sequence
from types import TracebackType
from typing import Self

import torch
lazy from torch.utils.data import Dataset as Source

from elaswave.core.engine import Engine
from elaswave.core.member import Member
from elaswave.core.step import offer_steps
from elaswave.engines.selection import pipeline_of, provide_group, restore_group
from elaswave.errors import ConfigError, is_failure
lazy from elaswave.engines.pipeline.data.dataset import Dataset
lazy from elaswave.engines.pipeline.data.torch_dataset import Collate
lazy from elaswave.engines.pipeline.engine import PipelineEngine
lazy from elaswave.engines.pipeline.handles.attempt import Attempt
lazy from elaswave.engines.pipeline.handles.model import ModelHandle
lazy from elaswave.engines.pipeline.handles.optimizer import OptimizerHandle
lazy from elaswave.engines.pipeline.layers.spec import LossSum
lazy from elaswave.engines.pipeline.optimizer.schedules import Schedule
lazy from elaswave.state.zero.schema import ChooseOptions, MakeOptimizer


class Handle:
    """The properties of a `Job` that tell a script its worker's rank, the job's size, and the last step and loss.

    Example:
        for step in job.steps(loader):
            train(step)
            print(f"rank {job.rank} of {job.size}: step {job.step} had loss {job.loss}")
    """

    member: Member

    @property
    def rank(self) -> int:
        """This worker's rank, which it keeps when others fail; -1 until it has joined."""
        return self.member.rank

    @property
    def size(self) -> int:
        """The current number of workers, which changes with failures and joins; 0 until this one has joined."""
        return self.member.size

    @property
    def step(self) -> int:
        """The last committed step; 0 before the first."""
        return self.member.step - self.member.body.is_before_update

    @property
    def loss(self) -> float:
        """The mean loss of the last committed step; the same on every worker."""
        return self.member.loss


class PipelineCalls:
    """The methods of a `Job` for pipeline parallelism, where the script gives its model as a list of layers."""

    member: Member
    _given: list[object]  # the script's objects that now belong to the job, such as its model and its data

    def _layers_to_train(self, call: str, *, needs_model: bool) -> PipelineEngine:
        """Return the pipeline engine for the public method that `call` names.

        Raises ConfigError if the job has finished, or if the method `needs_model` and none is registered.
        """
        engine = pipeline_of(self)
        if self.member.has_finished:
            why = "has ended with its loop over job.attempts(); for a further training, call ew.join again"
            raise ConfigError(call, "this job", why)
        if needs_model and engine.model is None:
            raise ConfigError(call, "no model", "call job.pipeline(model, dataset) first")
        return engine

    def _script_seed(self) -> int | None:
        """Return the seed that a script has given torch; None without one."""
        return None

    def pipeline(
        self, model: object, dataset: Dataset | Source, *, loss: LossSum | None = None, collate: Collate | None = None
    ) -> ModelHandle:
        """Register a model for pipeline parallelism, with its data; return its handle.

        Call it on every worker. The planner assigns layers and micro-batches to the workers, and again after a failure.

        Args:
            model: a causal language model of transformers, also with PEFT's adapters; an `nn.Sequential`, a list of
                modules or LayerSpecs; or an object with `layers()` and `loss_sum(output, targets)`.
            dataset: a `torch.utils.data.Dataset` of pairs (input, target), map-style or iterable; see
                docs/pipeline.md#data. For a model of transformers, samples may be dicts with `input_ids`.
            loss: a loss of torch, which sums or averages over the global batch by its reduction; or (output, targets)
                -> the losses' mean or sum, or (sum, count); the job trains the mean.
            collate: list of samples -> (inputs, targets), or a data collator of transformers.

        Raises:
            ConfigError: the model cannot be trained in this way; the message says why and what to do.

        Example:
            pipeline = job.pipeline(model, dataset, loss=loss_fn)
        """
        engine = self._layers_to_train("job.pipeline", needs_model=False)
        self._given += [model, dataset]
        return ModelHandle(engine, model, dataset, loss=loss, collate=collate, script_seed=self._script_seed())

    def shard(
        self,
        make: MakeOptimizer | torch.optim.Optimizer | Sequence[torch.optim.Optimizer],
        model: ModelHandle,
        *,
        groups: ChooseOptions | None = None,
        schedule: Schedule | Sequence[Schedule | None] | None = None,
    ) -> OptimizerHandle:
        """Shard the optimizer of a pipeline over the workers, as ZeRO does; return its handle.

        Call it on every worker. A failed worker's shard is restored from an in-memory snapshot on another worker.

        Args:
            make: an optimizer of torch over the model's parameters, a list of such, or a function: parameter groups ->
                optimizer.
            model: the handle that `pipeline` returned.
            groups: if `make` is a function: (name, shape) of a parameter -> options of its group, or None to freeze it.
                By default only matrices have weight decay.
            schedule: the optimizer's scheduler, or a function optimizer -> scheduler, which the job steps after every
                step. Leave it out to set rates or step a scheduler yourself. For a list of optimizers, a list of these.

        Raises:
            ConfigError: it can't step each weight alone, or needs squared gradients that this job cannot give.

        Example:
            pipeline = job.pipeline(model, dataset, loss=loss_fn)
            sharded = job.shard(lambda groups: torch.optim.AdamW(groups, lr=1e-3), pipeline)
        """
        engine = self._layers_to_train("job.shard", needs_model=True)
        handle = OptimizerHandle(engine, make, model, groups=groups, schedule=schedule)
        self._given += [] if handle.of_script is None else handle.of_script.variables()
        return handle

    def attempts(self) -> Iterator[Attempt]:
        """Iterate over the `training.steps` steps of a pipeline. A step that a failure interrupts is yielded again.

        So is a committed step, if a failure has cut the script's code after it short. It is not trained again, and the
        script's variables are set back first: see docs/replacements.md#in-a-pipeline.

        Call it on every worker. A standby waits in here until it is needed. A worker that leaves early, or is never
        needed, exits in here: code after the loop runs only on workers that have the trained weights.

        Example:
            pipeline = job.pipeline(model, dataset, loss=loss_fn)
            sharded = job.shard(optimizer, pipeline)
            for attempt in job.attempts():
                with attempt:
                    pipeline.forward_backward(attempt.micro_batches)
                    sharded.step()
        """
        engine = self._layers_to_train("job.attempts", needs_model=True)
        make_attempt = self._attempt_maker(engine)
        if isinstance(handle := engine.optimizer, OptimizerHandle) and handle.of_script is not None:
            make_attempt = handle.of_script.preparing(make_attempt)
        return offer_steps(self.member, make_attempt)

    def _attempt_maker(self, engine: PipelineEngine) -> Callable[[], Attempt]:
        return lambda: Attempt(engine)


class PipelineJob(Handle, PipelineCalls):
    """The part of a `Job` that trains a config. It loads nothing that serves a script's own loop."""

    def __init__(self, member: Member) -> None:
        self.member = member
        self._given = []
        provide_group(member)

    def __enter__(self) -> Self:
        self.member.enter_with_block()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Leave the job at the end of the `with` block, and put torch's own `init_process_group` back."""
        restore_group()
        member = self.member
        if type(member.engine) is Engine:  # the script has trained nothing
            if is_failure(error):
                member.fail(error)
            member.close()
        else:
            member.engine.leave_job(error)
