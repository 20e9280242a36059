"""The objects that a script with pipeline parallelism holds: the model, and attempts at steps.

The names in the model's `state_dict()` are those of checkpoints and of `elaswave export`: the layer, then the name
inside it, such as `0.weight`. A tied weight appears in its first layer only.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Protocol, Self, cast

import torch
from torch import nn
from torch.utils.data import Dataset as Source

from elaswave.base.ranges import count, intersect
from elaswave.core.member import Member
from elaswave.core.wrong_results import note_left_out
from elaswave.engines.pipeline.build import build_parts
from elaswave.engines.pipeline.data.dataset import Dataset
from elaswave.engines.pipeline.data.micro_batches import MicroBatches
from elaswave.engines.pipeline.data.torch_dataset import Collate, as_indexed_dataset
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles.gradient_stand_ins import GradientStandIns
from elaswave.engines.pipeline.layers.script_parameters import ELSEWHERE, TOO_LATE, EvaluationModel
from elaswave.engines.pipeline.layers.spec import LossSum, PipelineModel, as_pipeline_model
from elaswave.engines.pipeline.models.libraries import is_of_transformers
from elaswave.engines.pipeline.settings import manifest_of_weights
from elaswave.errors import ConfigError, Dismissed
from elaswave.launch.worker.arrival import starts_as_main
from elaswave.run.telling import tell_warning
from elaswave.state.zero.schema import MASTER
lazy from elaswave.engines.pipeline.data.token_collator import token_collator
lazy from elaswave.engines.pipeline.evaluation import Evaluation
lazy from elaswave.engines.pipeline.layers.contents import Contents
lazy from elaswave.engines.pipeline.models.loaded import LoadedLM


def _fit_to_run(model: PipelineModel, member: Member) -> None:
    """Tie a model's weights as in the checkpoint that it resumes, and warn if it doesn't suit the stages."""
    manifest = manifest_of_weights(member.config) if model.can_adopt_ties else None
    if manifest and (wrong := model.adopt_ties(manifest.whole_shapes)):
        note_left_out(wrong)
    if (warning := model.architecture.check_stages(member.config.parallelism)) and starts_as_main():
        tell_warning(member.recorder, warning)


class WeightWatch(Protocol):
    """The part of `pipeline_script.weights.ScriptWeights` that the model's handle calls."""

    is_running: bool

    def paused(self) -> AbstractContextManager[None]: ...
    def watch_handle(self, parameters: Iterable[tuple[nn.Parameter, int]]) -> None: ...
    def give_to_layers(self) -> None: ...
    def values(self, index: int) -> torch.Tensor: ...
    def fetch_all(self) -> None: ...
    def final(self, committed: Sequence[torch.Tensor]) -> list[torch.Tensor]: ...


class ModelHandle:
    """The model that `job.pipeline` returns.

    It can be evaluated, saved and inspected like a module. A worker fetches the weights that it lacks from the others.

    Attributes:
        hands_back: whether every worker gets all weights at the end of the loop.
        watch: intercepts a script's reads and writes of parameters, from the start of its loop.

    Example:
        pipeline.load_state_dict(pipeline.state_dict())
        for attempt in job.attempts():
            with attempt:
                pipeline.forward_backward(attempt.micro_batches)
                sharded.step()
                if attempt.step % 2 == 0:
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
        script_seed: int | None = None,
    ) -> None:
        """Build the parts for a model and its data set; `Job.pipeline` describes the arguments.

        `script_seed` replaces a `training.seed` that was not given, in a new training whose lowest rank this is.
        """
        member = engine.member
        training = engine.member.config.training
        self._given = model
        if is_of_transformers(model):
            model = LoadedLM(model, checks_loss=loss is None)
            collate = token_collator(model, dataset, collate)
        _fit_to_run(as_pipeline_model(model), member)
        samples = as_indexed_dataset(dataset, training.train_batch_size, training.seed, collate)
        member.set_data_identity(samples.identity())
        self._engine = engine
        self.batches = MicroBatches(member.config, samples)
        self._loss = loss
        self._build_parts = partial(build_parts, member.config, model, self.batches, loss, member=member)
        self.parts = self._engine.parts = self._build_parts()
        self.script_seed = None if "seed" in training.model_fields_set else script_seed
        if self.script_seed is not None:  # for a script that looks at the initial weights
            self.parts.layers.whole.weights_seed = self.script_seed
        self.hands_back = True
        self.watch: WeightWatch | None = None
        self._final: tuple[int, list[torch.Tensor]] | None = None  # the last step, and all weights after it
        self._evaluation_model: EvaluationModel | None = None
        self._evaluated: Contents | None = None  # what that model was copied from
        self._is_dismissed = False
        self._evaluation: Evaluation | None = None
        self.stand_ins = GradientStandIns()
        engine.model = self

    def adopt_loss(self, optimizers: Sequence[torch.optim.Optimizer]) -> None:
        """Add a layer for the parameters of the loss that these optimizers have, and for the model's that it uses."""
        batch = None if self._loss is None else self.batches.first_batch()
        if (loss_layer := self.parts.loss.layer_for(optimizers, batch)) is None:
            return
        before = self.parts.layers.whole
        self.parts = self._engine.parts = self._build_parts(loss_layer)
        self._evaluation_model = None
        self.parts.layers.whole.weights_seed = before.weights_seed
        loaded = before.script_modules.loaded_weights
        self.parts.layers.load({before.parameter_table.parameters[n].name: loaded[n] for n in loaded}, strict=False)

    def evaluate_on(self, sets: Mapping[str, Dataset]) -> None:
        self._evaluation = Evaluation(self._engine, sets) if sets else None

    @property
    def losses(self) -> dict[int, float]:
        return self.parts.gradients.losses

    def forward_backward(self, micro_batches: Sequence[int]) -> float:
        """Compute this worker's part of the attempt's micro-batches, and accumulate the gradients.

        Call it on every worker, inside `with attempt:`. Returns this worker's part of the loss; 0 unless it has the
        last layer.

        Raises:
            PeerLost: a worker has failed. `with attempt:` catches it, and recovers.
            ConfigError: the script has changed a weight in a way that can't take effect.
        """
        engine = self._engine
        member = engine.member
        step = engine.open_step
        if member.body.is_repeating:  # the step is committed already; only the script's code runs again
            return 0.0
        if tuple(micro_batches) != step.micro_batches:
            raise ValueError(f"micro-batches {tuple(micro_batches)}: the attempt has {step.micro_batches}")
        is_called_by_script = self.watch is not None and self.watch.is_running
        with self.paused():
            self.stand_ins.withdraw()
            if member.has_committed_step:
                self.parts.layers.script_modules.forget_initial()
            self.parts.held.script_parameters.share_hooks()
            if self.watch is not None and is_called_by_script:
                self.watch.give_to_layers()
            self.parts.stage.drop_passes()
            if self._evaluation is not None and self._evaluation.run_if_due():
                step.begin()  # restart the step's timer after the evaluation
            engine.compute()
            self.stand_ins.show([*self.parts.held.script_parameters.parameters(), *self.parts.loss.own_parameters()])
            if self._evaluation_model is not None:
                self.stand_ins.show(self._evaluation_model.parameters.values())
        return sum(self.losses.values())

    def paused(self) -> AbstractContextManager[None]:
        """Return a context in which uses of parameters are not taken for the script's; for the job's own code."""
        return nullcontext() if self.watch is None else self.watch.paused()

    def set_watch(self, watch: WeightWatch) -> None:
        self.watch = watch
        if self._evaluation_model is not None:
            watch.watch_handle(self._evaluation_model.own_parameters)

    def hand_back(self) -> None:
        """Copy the final weights into the script's own modules when the training ends; every worker must call it."""
        if self._evaluation is not None:
            self._evaluation.run_if_due()  # usually the next step does this, but there is none
        if not self.hands_back:
            return
        parts = self.parts
        values = self._all_weights()
        if self.watch is not None:
            values = self.watch.final(values)
        if parts.layers.script_modules.modules:
            parts.held.hand_back(values.__getitem__)
        for parameter, index in parts.held.script_parameters.indexed():
            values[index] = parameter  # another tensor would count as one that the script keeps, in a later training
        self._final = self._engine.member.step, values
        if self._evaluation_model is not None:
            self._evaluation_model.bind(self._value_lookup())

    def dismiss(self) -> None:
        """Make access to the weights raise an error that says that the job ended before this worker could take part."""
        self._is_dismissed = True
        self.parts.held.script_parameters.dismiss()

    # -- the interface of a module -----------------------------------------------------------------------------

    def collect(self) -> None:
        """Fetch all weights that this worker lacks at once; otherwise each is fetched when it is used."""
        assert self._engine.plan.worker_ids, "attempts() begins the job"
        if self.watch is not None and self.watch.is_running:
            self.watch.fetch_all()

    def _all_weights(self) -> list[torch.Tensor]:
        """Return the whole model's float32 weights after the last step, all-gathered if necessary. Collective."""
        engine = self._engine
        member = engine.member
        plan = engine.plan
        weights = self.parts.weights
        wholes = self.parts.layers.whole.parameter_table.parameters
        all_hold_everything = all(len(layers) == self.parts.layers.num_layers for layers in plan.layers)
        if all_hold_everything and plan.degrees.group_size == 1 and weights.dtype is torch.float32:
            held = [cast(torch.Tensor, weights.parameter(index)) for index in range(len(wholes))]
            return [*map(torch.clone, held)] if self.parts.layers.script_modules.modules else held
        engine.migration.await_shard()  # a recovery moves parts of the state in the background
        layout = engine.shards.layout
        shard_weights = engine.shards.optimizer.state(member.step).tensors[MASTER]
        # The script's parameters take these tensors as they are. Each has its own memory, as files are written by that.
        values = [torch.empty(weight.shape, dtype=torch.float32) for weight in wholes]
        by_name = {weight.name: value for weight, value in zip(wholes, values, strict=True)}
        all_ranges = [layout.ranges(shard) for shard in range(layout.num_shards)]
        for weight in self.parts.layers.parameter_table.parameters:
            target = by_name[weight.name] if weight.part is None else weight.part.view_in(by_name[weight.name])
            value = target.contiguous()
            parts = [intersect(ranges, [(weight.start, weight.stop)]) for ranges in all_ranges]
            own_part, shard_weights = shard_weights.tensor_split([count(parts[engine.shards.index])])
            spans = [[(start - weight.start, stop - weight.start) for start, stop in part] for part in parts]
            member.world().all_gather(own_part, value.view(-1), spans)
            target.copy_(value)  # does nothing unless a weight shard's elements lie apart
        return values

    def _value_lookup(self) -> Callable[[int], torch.Tensor]:
        """Return a function from a parameter's index in the whole model's table to its present value."""
        if self._is_dismissed:
            raise Dismissed(TOO_LATE)
        parts = self.parts
        step = self._engine.member.step
        layers = parts.layers.whole
        parameters = layers.parameter_table.parameters
        if self.watch is not None and self.watch.is_running:
            return self.watch.values
        if (final := self._final) is not None and final[0] == step:
            return lambda index: final[1][index].detach()
        if parts.held.has_all_weights(step):
            return lambda index: cast(torch.Tensor, parts.weights.parameter(index))
        if self._engine.state.has_layout:
            raise ConfigError("model", f"step {step}", ELSEWHERE)
        # The training hasn't begun, so these are the initial weights.
        flat = torch.cat([layers.initial_values(unit) for unit in range(len(layers.parameter_table.layers_by_unit))])
        return lambda index: flat[parameters[index].start : parameters[index].stop].view(parameters[index].shape)

    def state_dict(self) -> dict[str, torch.Tensor]:
        """Return copies of all weights, and of the buffers of the script's modules, by their names in checkpoints."""
        layers = self.parts.layers.whole
        buffers = layers.script_modules.persistent_buffers()
        return self.copies_of_weights(slice(None)) | {name: buffer.clone() for name, buffer in buffers.items()}

    def copies_of_weights(self, share: slice) -> dict[str, torch.Tensor]:
        """Return copies of a share of all weights, by their names in checkpoints."""
        value_of = self._value_lookup()
        names = [*enumerate(self.parts.layers.whole.parameter_table.shapes())]
        return {name: value_of(index).clone() for index, name in names[share]}

    def load_state_dict(self, state: Mapping[str, torch.Tensor], strict: bool = True) -> None:
        """Set the initial weights, before `job.attempts()`. All workers start with those of the lowest rank."""
        if self._engine.state.has_layout:
            why = "the job has begun; copy the values into the model's parameters, or resume from a checkpoint"
            raise ConfigError("model", "load_state_dict", why)
        self.parts.layers.load(state, strict=strict)

    def named_parameters(self) -> Iterator[tuple[str, nn.Parameter]]:
        """Return an iterator over every weight once, with its name in checkpoints."""
        evaluation_model = self._bound_evaluation_model()
        table = self.parts.layers.whole.parameter_table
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
        if self._evaluation_model is None or self._evaluated is None or self._evaluated.changes():
            with self.paused():
                self._evaluated = Contents(self.parts.layers.given())
                model = EvaluationModel(self.parts.layers.whole, self.parts.held.script_parameters.__contains__)
                self._evaluation_model = model
                if self.watch is not None:
                    self.watch.watch_handle(model.own_parameters)
        if self.watch is None or not self.watch.is_running:  # or else its parameters get their values when used
            self._evaluation_model.bind(values)
        if self.stand_ins.are_shown:
            self.stand_ins.show(self._evaluation_model.parameters.values())
        return self._evaluation_model

    def train(self, mode: bool = True) -> Self:
        """Set the mode in which steps compute, as a module's `train` does; a call of this handle always evaluates."""
        if isinstance(self._given, nn.Module):
            self._given.train(mode)
        self.parts.layers.train(mode)
        return self

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Do nothing, for scripts that call this method: every step begins without gradients."""

    def eval(self) -> Self:
        return self.train(False)
