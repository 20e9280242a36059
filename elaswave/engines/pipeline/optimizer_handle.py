"""The optimizer that a script with pipeline parallelism holds, and how its update rule follows from the script's."""

from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

import torch

from elaswave.base.log import log
from elaswave.config import Config
from elaswave.config.readers import Reader, note_as_read
from elaswave.core.identity import option_texts, text_of
from elaswave.core.step import finish_step
from elaswave.engines.pipeline.build import (
    ConfiguredOptimizer,
    Schedule,
    WarmupCosine,
    check_squares,
    configured_groups,
    is_scheduler,
    schedule_for_script_optimizer,
    scheduler_copier,
)
from elaswave.engines.pipeline.engine import PipelineEngine
from elaswave.engines.pipeline.handles import ModelHandle
from elaswave.engines.pipeline.models.corrections import resumed_manifest
from elaswave.engines.pipeline.scheduled_options import STEPS_KEPT, ScheduledOptions
from elaswave.engines.pipeline.script_optimizer import FixedOptions, ScriptOptimizer
from elaswave.errors import ConfigError, NotElastic
from elaswave.state.zero import schema
from elaswave.state.zero.schema import (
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
lazy from elaswave.state.zero.combined import combined
lazy from elaswave.state.zero.wholes import groups_with_read_attributes, rule_by_group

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
        make: Any,
        model: ModelHandle,
        *,
        groups: ChooseOptions | None = None,
        schedule: Any = None,
    ) -> None:
        """Derive the update rule from optimizers and their schedules; `Job.shard` describes the arguments."""
        if engine.optimizer is not None and engine.optimizer.model is model:
            why = "give all optimizers in one call, as a list: job.shard([muon, adamw], model)"
            raise ConfigError("job.shard", "a second call", why)
        self._engine = engine
        self.model = model
        self.schedules = list[ScheduledOptions]()
        self.options_digest = 0  # of what the script has set for the open step; the vote compares it
        given = _given_optimizers(make, schedule)
        model.stand_ins.given_optimizers = [optimizer for optimizer, _ in given]
        table = model.stage.layers.parameter_table
        config = engine.member.config
        if not isinstance(make, ConfiguredOptimizer) and "clip_norm" not in config.training.model_fields_set:
            unclipped = config.training.model_copy(update={"clip_norm": 0.0})  # the default is for configs
            engine.member.set_config(config.model_copy(update={"training": unclipped}))
        is_configured = isinstance(make, ConfiguredOptimizer)
        takes_rates = is_configured or not schedule or any(its_schedule is None for _, its_schedule in given)
        has_part = {Reader.PIPELINE: True, Reader.OPTIMIZER: is_configured, Reader.GROUPS: groups is None and not given}
        has_part |= dict.fromkeys(config.optimizer.rate_readers, takes_rates)
        engine.readers = frozenset(reader for reader, is_there in has_part.items() if is_there)
        if given and groups is not None:
            raise ConfigError("groups", text_of(groups), "the optimizer has groups already; leave this out")
        self._of_script: list[tuple[ScriptOptimizer, UpdateRule]] = []
        for optimizer, its_schedule in given:
            its_groups = groups_of_optimizer(optimizer, model)
            watched = ScriptOptimizer(optimizer, its_schedule if is_scheduler(its_schedule) else None)
            its_schedule = _schedule_given(optimizer, its_schedule)
            self._of_script.append((watched, self._rule(maker_of(optimizer), its_groups, its_schedule, len(given) > 1)))
        if len(given) > 1:
            self.rule = combined([rule for _, rule in self._of_script], table.parameters)
        elif given:
            ((_, self.rule),) = self._of_script
        elif groups is not None:
            self.rule = self._rule(make, schema.groups_by_choice(table.parameters, groups), schedule)
        else:
            self.rule = self._rule(make, configured_groups(config.optimizer, table, make), schedule)
        tiny = tiny_optimizer(self.rule.make, self.rule.groups)
        options = {(name, text_of(value)) for group in self.rule.groups.options for name, value in group.items()}
        options |= {(name, text_of(value)) for name, value in tiny.defaults.items()}
        same = [name for name, value in config.optimizer if (name, text_of(value)) in options]
        note_as_read(config.optimizer, only=same)  # a script's optimizer has these values anyway
        # An optimizer such as EWC says by `measures` in which steps it needs squared per-sample gradients.
        self.measures: Callable[[int], bool] | None = getattr(tiny, "measures", None)
        if self.measures is not None:
            if (degrees := config.parallelism.degrees).group_size > 1:
                why = "the optimizer squares each sample's gradient, of which a group has only parts; leave these out"
                raise ConfigError("parallelism", str(degrees), why)
            check_squares(config)
            model.stage.enable_squares(self.measures, config.training.train_batch_size)
        self._settings = self._describe_settings()
        engine.optimizer = self

    def _rule(self, make: MakeOptimizer, groups: Groups, schedule: Any, is_one_of_several: bool = False) -> UpdateRule:
        """Try an optimizer out, and return its rule: with one schema for all groups if it is elementwise."""
        member = self._engine.member
        if is_scheduler(schedule):
            why = "was made for an optimizer; give that to shard() too, or `lambda own: ...` in place of the scheduler"
            raise ConfigError("schedule", type(schedule).__name__, why)
        options_for = partial(self._options, schedule=schedule or schedule_for_script_optimizer(member.config))
        try:
            elementwise, state_schema = schema.discover_unfused(make, groups.options)
        except NotElastic:
            elementwise, state_schema = make, None
        if elementwise is not make and member.starts_as_main:  # a fused optimizer was replaced
            log.info("the optimizer runs with fused=False, as fused kernels round by an element's place in its shard")
        if state_schema is None or is_one_of_several or groups.attributes:
            parameters = self.model.stage.layers.parameter_table.parameters
            if state_schema is None or is_one_of_several or groups_with_read_attributes(make, groups, parameters):
                return rule_by_group(make, groups, parameters, options_for)
        options = options_for(elementwise, groups, state_schema)
        return UpdateRule(make=elementwise, groups=groups, schema=state_schema, options=options)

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
        config = self._engine.member.config
        training = config.training
        make_tiny = partial(tiny_optimizer, make, groups)
        scheduled = ScheduledOptions(make_tiny, schedule, _length(config), excluded, lambda: self._engine.member.step)
        self.schedules.append(scheduled)
        if not (training.train_tokens and getattr(schedule, "func", None) is WarmupCosine):
            return scheduled.at
        at_tokens = lru_cache(STEPS_KEPT)(scheduled.at)
        return lambda step: at_tokens(max(1, min(self.model.batches.course.tokens_after(step), training.train_tokens)))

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

    @property
    def param_groups(self) -> list[Mapping[str, Any]]:
        """The options of each parameter group in the next step, such as `lr`. Only a schedule can change them."""
        return [FixedOptions(options) for options in self.rule.options(self._open_step)]

    @property
    def _open_step(self) -> int:
        member = self._engine.member
        return min(member.step + 1, member.config.training.steps)

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Do nothing, for scripts that call this method: every step begins without gradients."""

    def step(self) -> None:
        """Reduce the gradients, update the weights, and commit the step, on all workers or on none.

        Call it on every worker, inside `with attempt:`.

        Raises:
            PeerLost: a worker has failed before the commit. `with attempt:` catches it, and recovers.
            Damaged: state is corrupted. `with attempt:` restores it from a snapshot.
            ConfigError: the script has replaced a gradient, or has changed an option of its own optimizer.
        """
        self.model.stand_ins.check_and_withdraw()
        for optimizer, rule in self._of_script:
            optimizer.check_options(rule.options(self._open_step))
        finish_step(self._engine.member)


def _length(config: Config) -> int:
    """Return the training's last step before the job has begun. With a length in tokens, its checkpoint decides."""
    manifest = resumed_manifest(config) if config.training.train_tokens else None
    return config.training.steps if manifest is None else config.last_step(manifest.step, manifest.place.samples)


def _given_optimizers(make: Any, schedule: Any) -> list[tuple[torch.optim.Optimizer, Any]]:
    """Return the optimizers that a script has made itself, each with its schedule; none if `make` is a function."""
    given = [*make] if isinstance(make, list | tuple) else [make] * isinstance(make, torch.optim.Optimizer)
    if not (callable(make) or (given and all(isinstance(optimizer, torch.optim.Optimizer) for optimizer in given))):
        raise ConfigError("job.shard", text_of(make), "give an optimizer, a list of optimizers, or one function")
    schedules = [*schedule] if isinstance(schedule, list | tuple) else [schedule] * len(given)
    if len(schedules) != len(given):
        raise ConfigError("schedule", text_of(schedule), "give a scheduler or None for each optimizer of the list")
    return [*zip(given, schedules, strict=True)]


def groups_of_optimizer(optimizer: torch.optim.Optimizer, model: ModelHandle) -> Groups:
    """Return the parameter groups of an optimizer that was made for the model's parameters.

    Raises ConfigError if the optimizer has other parameters.
    """
    layers = model.stage.layers.whole
    table = layers.parameter_table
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
    number_of: dict[str, int | None] = {}
    attributes: dict[str, Mapping[str, Any]] = {}
    for number, parameter in parameters:
        if id(parameter) not in index_of:
            problem = f"group {number} has a parameter of shape {tuple(parameter.shape)} that the model lacks"
            remedy = "make the optimizer of parameters of the modules given to job.pipeline, or of what that returned"
            why = f"{problem}; {remedy}"
            raise ConfigError("optimizer", type(optimizer).__name__, why)
        weight = table.parameters[index_of[id(parameter)]].name
        number_of[weight] = number if parameter.requires_grad else None
        if plain := {name: value for name, value in vars(parameter).items() if isinstance(value, int | float | str)}:
            attributes[weight] = plain
    stored = model.stage.layers.parameter_table.parameters  # with groups of workers, these are slices
    group_numbers = [number_of.get(parameter.name) for parameter in stored]
    return replace(schema.make_groups(stored, group_numbers, options_of(optimizer)), attributes=attributes)


def _schedule_given(optimizer: torch.optim.Optimizer, schedule: Schedule | None) -> Schedule | None:
    """Turn the schedule that came with a script's optimizer into a function that makes a scheduler, or None.

    Raises ConfigError if the optimizer has a scheduler that the script did not pass on.
    """
    if is_scheduler(schedule):
        return scheduler_copier(schedule, optimizer)
    if schedule is None and any("initial_lr" in group for group in optimizer.param_groups):
        why = "a scheduler was made for this optimizer; give it as schedule=, it is stepped by the job"
        raise ConfigError("schedule", None, why)
    return schedule
