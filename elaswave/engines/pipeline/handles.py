"""The objects that a script with pipeline parallelism holds: the model, its optimizer, and attempts at steps.

`eval()` and `train()` have no effect on the model's handle. The names in its `state_dict()` are those of checkpoints
and of `elaswave export`: the layer, then the name inside it, such as `0.weight`. A tied weight appears in its first
layer only. A weight that the script changes during the training either makes the next step raise an error, or the
digests detect the change, and it is undone.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from types import TracebackType
from typing import Any, Self, cast

import torch
from torch import nn
from torch.utils.data import Dataset as Source

from elaswave.base.log import log
from elaswave.config import Decay
from elaswave.core.identity import option_texts, text_of
from elaswave.core.step import begin_attempt, end_attempt, finish_step
from elaswave.engines.pipeline.build import (
    Schedule,
    ScheduledOptions,
    build_stage,
    check_squares,
    is_scheduler,
    schedule_for_script_optimizer,
    scheduler_copier,
)
from elaswave.engines.pipeline.data.dataset import Dataset
from elaswave.engines.pipeline.data.torch_dataset import Collate, as_indexed_dataset
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.evaluation import Evaluation
from elaswave.engines.pipeline.exchange import choose_transport
from elaswave.engines.pipeline.execution.loss import LossSum
from elaswave.engines.pipeline.execution.script_parameters import ELSEWHERE, TOO_LATE, EvaluationModel
from elaswave.engines.pipeline.pretrained import LoadedLM, is_of_transformers, token_collator
from elaswave.errors import ConfigError, Dismissed
from elaswave.state.numerics.digests import Digests
from elaswave.state.zero import schema
from elaswave.state.zero.schema import (
    MASTER,
    ChooseOptions,
    Groups,
    MakeOptimizer,
    Options,
    Schema,
    UpdateRule,
    maker_of,
    options_of,
    tiny_optimizer,
)


class ModelHandle:
    """The model that `job.pipeline` returns.

    It can be evaluated, saved and inspected like a module, without effect on training. That needs all weights in
    float32. With several stages or bfloat16, a worker has them after the loop, and after `collect` until the next step.

    Attributes:
        hands_back: whether every worker gets all weights at the end of the loop.

    Example:
        pipeline.load_state_dict(pipeline.state_dict())
        for attempt in job.attempts():
            with attempt:
                pipeline.forward_backward(attempt.micro_batches)
                sharded.step()
                if attempt.step % 2 == 0:
                    pipeline.collect()
                    logits = pipeline(dataset[:4][0])
        norms = {name: weight.norm() for name, weight in pipeline.named_parameters()}
    """

    def __init__(
        self,
        engine: PipelineEngine,
        model: object,
        dataset: Dataset | Source,
        *,
        loss: LossSum | None = None,
        collate: Collate | None = None,
    ) -> None:
        """Build the stage for a model and its data set; `Job.pipeline` describes the arguments."""
        member = engine.member
        training = engine.member.config.training
        if member.interim_membership is not None:  # this process has had an earlier training
            why = "only the first training of a script can have layers; start this one with a command of its own"
            raise ConfigError("job.pipeline", f"training {member.training_index + 1}", why)
        self.description: Mapping[str, Any] = {}  # for checkpoints, see `LoadedLM.description`
        if is_of_transformers(model):
            model = LoadedLM(model, checks_loss=loss is None)
            collate = token_collator(dataset, collate)
            self.description = model.description()
        samples = as_indexed_dataset(dataset, training.train_batch_size, training.seed, collate)
        member.data_identity = samples.identity()
        self._engine = engine
        self.stage = build_stage(member.config, model, samples, loss)
        self.hands_back = True
        self._collected: tuple[int, torch.Tensor] | None = None  # a step, and all weights after it; see `collect`
        self._evaluation_model: EvaluationModel | None = None
        self._is_dismissed = False
        self._evaluation: Evaluation | None = None
        engine.model = self

    def evaluate_on(self, sets: Mapping[str, Dataset]) -> None:
        self._evaluation = Evaluation(self._engine, sets) if sets else None

    @property
    def losses(self) -> dict[int, float]:
        return self.stage.gradients.losses

    def forward_backward(self, micro_batches: Sequence[int]) -> float:
        """Compute this worker's part of the attempt's micro-batches, and accumulate the gradients.

        Call it on every worker, inside `with attempt:`. Returns this worker's part of the loss; 0 unless it has the
        last layer.

        Raises:
            PeerLost: a worker has failed. `with attempt:` catches it, and recovers.
            ConfigError: the script has changed weights since the last step.
        """
        engine = self._engine
        member = engine.member
        step = engine.open_step
        if tuple(micro_batches) != step.micro_batches:
            raise ValueError(f"micro-batches {tuple(micro_batches)}: the attempt has {step.micro_batches}")
        self._check_weights()
        self.stage.drop_passes()
        if self._evaluation is not None and self._evaluation.run_if_due():
            step.begin(self.stage)  # restart the step's timer after the evaluation
        self.stage.gradients.exponents = step.scales.of(squared=self.stage.sums_squares(member.step + 1))
        step.sends_through_host = choose_transport(engine)
        engine.rechecks.before_step()
        engine.compute(step.local_schedule, member.part, step.computed_passes)
        engine.planner.choose_clocks()  # in case this worker had no operations, which would have done it
        return sum(self.losses.values())

    def _check_weights(self) -> None:
        """Raise ConfigError if the script has changed weights or `requires_grad`; rebind parameters that have moved."""
        stage = self.stage
        member = self._engine.member
        collected = self._collected
        self._collected = None
        if member.has_committed_step:
            stage.layers.script_modules.forget_initial()
        if not stage.layers.script_modules.modules:
            return
        if stage.script_parameters.has_requires_grad_changed():
            why = "the script changed requires_grad of a parameter; do so before job.pipeline()"
            raise ConfigError("model", f"step {member.step}", why)
        moved, written = stage.script_parameters.script_changes()
        if written and not self._has_committed_weights():
            why = "the script wrote into weights that the job is training; load weights before job.attempts()"
            raise ConfigError("model", f"step {member.step}", why)
        if moved or collected:
            stage.bind_again()
        elif written:
            stage.script_parameters.note_versions()

    def _has_committed_weights(self) -> bool:
        """Return whether the weights still match the checksums of the last committed step; False without any."""
        member = self._engine.member
        expected = self._engine.state.weight_digests
        if not expected:
            return False
        return not self.stage.weights.damaged_units(member.step, expected, Digests(member.communicator.read))

    def hand_back(self) -> None:
        """Copy the final weights into the script's own modules when the training ends; every worker must call it."""
        if self._evaluation is not None:
            self._evaluation.run_if_due()  # usually the next step does this, but there is none
        if self.hands_back:
            self.collect()
            if self.stage.layers.script_modules.modules:
                self.stage.hand_back(self._value_lookup())

    def dismiss(self) -> None:
        """Make access to the weights raise an error that says that the job ended before this worker could take part."""
        self._is_dismissed = True
        self.stage.script_parameters.dismiss()

    # -- the interface of a module -----------------------------------------------------------------------------

    def collect(self) -> None:
        """All-gather the weights of the step just committed; free if every worker has them anyway.

        Call it on every worker at the same step, inside `with attempt:`, after the optimizer's `step()`. A failure
        ends the `with` block.
        """
        engine = self._engine
        member = engine.member
        plan = engine.plan
        assert plan.worker_ids, "attempts() begins the job"
        all_hold_everything = all(len(layers) == self.stage.layers.num_layers for layers in plan.layers)
        if all_hold_everything and self.stage.weights.dtype is torch.float32:
            return
        engine.migration.finish()  # a recovery moves parts of the state in the background
        layout = engine.shards.layout
        shard_weights = engine.shards.optimizer.state(member.step).tensors[MASTER]
        flat = torch.empty(layout.num_elements, dtype=torch.float32)
        member.world().all_gather(shard_weights, flat, [layout.ranges(shard) for shard in range(layout.num_shards)])
        self._collected = member.step, flat
        self.stage.script_parameters.fill(self._value_lookup())

    def _value_lookup(self) -> Callable[[int], torch.Tensor]:
        """Return a function from a parameter's index in the table to its value after the last step."""
        if self._is_dismissed:
            raise Dismissed(TOO_LATE)
        stage = self.stage
        step = self._engine.member.step
        parameters = self.stage.layers.parameter_table.parameters
        if self._collected is not None and self._collected[0] == step:
            flat = self._collected[1]
        elif stage.has_all_weights(step):
            return lambda index: cast(torch.Tensor, stage.weights.parameter(index))
        elif not self._engine.state.has_layout:
            flat = torch.cat(
                [stage.layers.initial_values(unit) for unit in range(len(stage.layers.parameter_table.layers_by_unit))]
            )
        else:
            raise ConfigError("model", f"step {step}", ELSEWHERE)
        return lambda index: flat[parameters[index].start : parameters[index].stop].view(parameters[index].shape)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return copies of all weights, and of the buffers of the script's modules, by their names in checkpoints."""
        layers = self.stage.layers
        value_of = self._value_lookup()
        weights = {
            parameter.name: value_of(index).clone() for index, parameter in enumerate(layers.parameter_table.parameters)
        }
        return weights | {name: buffer.clone() for name, buffer in layers.script_modules.persistent_buffers().items()}

    def load_state_dict(self, state: Mapping[str, torch.Tensor], strict: bool = True) -> None:
        """Set the initial weights, before `job.attempts()`. All workers start with those of the lowest rank."""
        if self._engine.state.has_layout:
            why = "the job has begun; load weights before job.attempts(), or resume from a checkpoint"
            raise ConfigError("model", "load_state_dict", why)
        self.stage.layers.load(state, strict=strict)

    def named_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Return an iterator over every weight once, with its name in checkpoints. The weights are read-only."""
        evaluation_model = self._bound_evaluation_model()
        table = self.stage.layers.parameter_table
        return (
            (parameter.name, evaluation_model.parameters[index]) for index, parameter in enumerate(table.parameters)
        )

    def parameters(self) -> Iterator[nn.Parameter]:
        return (parameter for _, parameter in self.named_parameters())

    def __call__(self, x: Any) -> Any:
        """Evaluate the model on an input of its first layer, and return the last layer's output. Dropout is off."""
        return self._bound_evaluation_model()(x)

    def _bound_evaluation_model(self) -> EvaluationModel:
        """Return a copy of all layers for evaluation, built at first use, with the weights of the last step."""
        values = self._value_lookup()
        if self._evaluation_model is None:
            self._evaluation_model = EvaluationModel(self.stage.layers, self.stage.script_parameters.__contains__)
        self._evaluation_model.bind(values)
        return self._evaluation_model

    def train(self, mode: bool = True) -> Self:
        """Do nothing, for scripts that call this method: steps always train, and calls always evaluate."""
        return self

    def eval(self) -> Self:
        return self


COMPARED_STEPS = (1, 2, 3, 5, 10, 20, 50)
"""Steps whose options are compared between members; in a short run also the last one."""


class OptimizerHandle:
    """The sharded optimizer that `job.shard` returns.

    Example:
        for attempt in job.attempts():
            with attempt:
                pipeline.forward_backward(attempt.micro_batches)
                sharded.step()
                attempt.log(lr=sharded.lr(attempt.step), perplexity=2.718**attempt.loss)
    """

    def __init__(
        self,
        engine: PipelineEngine,
        make: MakeOptimizer | torch.optim.Optimizer,
        model: ModelHandle,
        *,
        groups: ChooseOptions | None = None,
        schedule: Schedule | None = None,
    ) -> None:
        """Derive the update rule from an optimizer and its schedule; `Job.shard` describes the arguments."""
        self._engine = engine
        table = model.stage.layers.parameter_table
        config = engine.member.config
        if isinstance(make, torch.optim.Optimizer):
            if groups is not None:
                raise ConfigError("groups", text_of(groups), "the optimizer has groups already; leave this out")
            chosen_groups = groups_of_optimizer(make, model)
            schedule = _schedule_given(make, chosen_groups, schedule)
            make = maker_of(make)
        elif groups is not None:
            chosen_groups = schema.groups_by_choice(table.parameters, groups)
        else:
            chosen_groups = schema.groups_by_decay(table.parameters, every=config.optimizer.decay is Decay.ALL)
        if is_scheduler(schedule):
            why = "was made for an optimizer; give that to shard() too, or `lambda own: ...` in place of the scheduler"
            raise ConfigError("schedule", type(schedule).__name__, why)
        elementwise, state_schema = schema.discover_unfused(make, chosen_groups.options)
        if elementwise is not make and engine.member.starts_as_main:  # a fused optimizer was replaced
            log.info("the optimizer runs with fused=False, as fused kernels round by an element's place in its shard")
        make = elementwise
        options = self._options(make, chosen_groups, state_schema, schedule or schedule_for_script_optimizer(config))
        self.rule = UpdateRule(make=make, groups=chosen_groups, schema=state_schema, options=options)
        # An optimizer such as EWC says by `measures` in which steps it needs squared per-sample gradients.
        self.measures = getattr(tiny_optimizer(make, chosen_groups), "measures", None)
        if self.measures is not None:
            check_squares(config)
            model.stage.enable_squares(self.measures, config.training.train_batch_size)
        self._settings = self._describe_settings()
        engine.optimizer = self

    def _options(
        self,
        make: MakeOptimizer,
        groups: Groups,
        state_schema: Schema,
        schedule: Callable[[torch.optim.Optimizer], object] | None,
    ) -> Callable[[int], Options]:
        """Return a function from a step to the options of the optimizer's groups in that step."""
        if schedule is None:
            options = options_of(tiny_optimizer(make, groups), state_schema.group_scalars)
            return lambda step: options
        excluded = set(state_schema.group_scalars) - {"lr"}
        steps = self._engine.member.config.training.steps
        return ScheduledOptions(partial(tiny_optimizer, make, groups), schedule, steps, excluded).at

    @property
    def schema(self) -> Schema:
        return self.rule.schema

    def rates(self, step: int) -> tuple[float, ...]:
        return tuple(float(options.get("lr", 0.0)) for options in self.rule.options(step))

    def settings(self) -> dict[str, str]:
        """Return all settings of the optimizer that decide the bits of a run, by dotted key; members compare them."""
        return dict(self._settings)

    def _describe_settings(self) -> dict[str, str]:
        """Describe the optimizer, its groups and a few steps of its schedule as texts that all members must share."""
        steps = self._engine.member.config.training.steps
        groups = self.rule.groups
        texts = option_texts(tiny_optimizer(self.rule.make, groups))
        if groups.is_custom:
            for index, group_hash in enumerate(groups.group_hashes):
                texts[f"optimizer.groups.{index}.parameters"] = f"{group_hash:012x}"
        first_options = self.rule.options(1)
        for step in sorted({min(step, steps) for step in COMPARED_STEPS}):
            for index, options in enumerate(self.rule.options(step)):
                for name, value in options.items():
                    if name == "lr" or text_of(value) != text_of(first_options[index].get(name)):
                        texts[f"optimizer.steps.{step}.groups.{index}.{name}"] = text_of(value)
        return texts

    def lr(self, step: int) -> float:
        """Return the learning rate of the first parameter group in this step."""
        return self.rates(step)[0]

    def step(self) -> None:
        """Reduce the gradients, update the weights, and commit the step, on all workers or on none.

        Call it on every worker, inside `with attempt:`.

        Raises:
            PeerLost: a worker has failed before the commit. `with attempt:` catches it, and recovers.
            Damaged: state is corrupted. `with attempt:` restores it from a snapshot.
        """
        finish_step(self._engine.member)


def groups_of_optimizer(optimizer: torch.optim.Optimizer, model: ModelHandle) -> Groups:
    """Return the parameter groups of an optimizer that was made for the model's parameters.

    Raises ConfigError if the optimizer has other parameters.
    """
    layers = model.stage.layers
    table = model.stage.layers.parameter_table
    index_of: dict[int, int] = {}
    for number, module in layers.script_modules.modules.items():
        given = dict(module.named_parameters())
        index_of |= {id(given[name]): index for name, index in table.of_layer(number) if name in given}
    parameters = [
        (number, parameter) for number, group in enumerate(optimizer.param_groups) for parameter in group["params"]
    ]
    originals = [module for modules in layers.script_modules.originals.values() for module in modules]
    # Parameters of the script's modules that the job doesn't train are left out.
    constants = {id(parameter) for module in originals for parameter in module.parameters()} - index_of.keys()
    parameters = [(number, parameter) for number, parameter in parameters if id(parameter) not in constants]
    # the optimizer may be of the handle's parameters
    if any(id(parameter) not in index_of for _, parameter in parameters):
        index_of |= {id(parameter): index for index, parameter in enumerate(model.parameters())}
    group_numbers: list[int | None] = [None] * len(table.parameters)
    for number, parameter in parameters:
        if id(parameter) not in index_of:
            problem = f"group {number} has a parameter of shape {tuple(parameter.shape)} that the model lacks"
            remedy = "make the optimizer of parameters of the modules given to job.pipeline, or of what that returned"
            why = f"{problem}; {remedy}"
            raise ConfigError("optimizer", type(optimizer).__name__, why)
        group_numbers[index_of[id(parameter)]] = number if parameter.requires_grad else None
    return schema.make_groups(table.parameters, group_numbers, options_of(optimizer))


def _schedule_given(optimizer: torch.optim.Optimizer, groups: Groups, schedule: Schedule | None) -> Schedule | None:
    """Turn the schedule that came with a script's optimizer into a function that makes a scheduler, or None.

    Raises ConfigError if the optimizer has a scheduler that the script did not pass on.
    """
    if is_scheduler(schedule):
        return scheduler_copier(schedule, optimizer, tiny_optimizer(maker_of(optimizer), groups))
    if schedule is None and any("initial_lr" in group for group in optimizer.param_groups):
        why = "a scheduler was made for this optimizer; give it as schedule=, it is stepped by the job"
        raise ConfigError("schedule", None, why)
    return schedule


class Attempt:
    """An attempt at a step of a pipeline. Everything with a side effect belongs inside `with attempt:`.

    That block ends in a commit, or in a recovery after which `job.attempts()` yields the step again.

    Attributes:
        step: the number of the step, from 1.
        micro_batches: ids of the micro-batches of which this worker computes some part.
    """

    def __init__(self, engine: PipelineEngine) -> None:
        self._engine = engine
        self.step = engine.member.step + 1
        self.micro_batches = engine.open_step.micro_batches

    def __enter__(self) -> Self:
        begin_attempt(self._engine.member)
        self._engine.open_step.begin(self._engine.stage)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> bool:
        """Recover if a member or state was lost; let every other exception through."""
        return end_attempt(self._engine.member, error)

    @property
    def loss(self) -> float:
        """Mean loss per token over the whole global batch of the committed step; the same on every worker."""
        return self._engine.member.loss

    def log(self, **values: float) -> None:
        """Add metrics to the committed step, on any worker. They go to the run's events and loggers."""
        self._engine.member.log_values(values)
