"""`save_pretrained` and `merge_and_unload` of a sharded model, which scripts call as if it were unsharded.

The last bit of the weights from `merge_and_unload` may depend on the number of workers.
"""

from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import partial
from typing import Any, cast

import torch
from torch import nn
from torch.distributed.tensor import DTensor
lazy from peft import get_peft_model_state_dict

from elaswave.base.foreign_code import signature_of
from elaswave.base.patches import Patch
from elaswave.engines.sharded.gathered_parameters import is_gathered
from elaswave.engines.sharded.registered_objects import RegisteredObjects
from elaswave.errors import LaunchError
from elaswave.integrations.sharding.states import write_on_main
from elaswave.job import Job, loop_of
from elaswave.script.loop.main_worker.main_tasks import JointTask, main_tasks

SHARDED_EXPORTS = Patch(
    name="sharded-exports",
    reason=(
        "`save_pretrained` would write one worker's shards, and PEFT's `merge_and_unload` would change a gathered "
        "copy. A sharded model gets attributes of these names, which call its methods."
    ),
    tested="transformers",
    switch="Only in a script that asks for FSDP or ZeRO; `ELASWAVE_OWN_PROCESSES=1` leaves it as it is.",
)


def prepare_exports(model: nn.Module, job: Job) -> None:
    """Make `save_pretrained` and `merge_and_unload` of a sharded model and its parts act for all workers together."""
    SHARDED_EXPORTS.check()
    for module in _modules_with("save_pretrained", model):
        task = JointTask("save_pretrained", partial(write_whole_model, job, module, lambda: None))
        vars(module)["save_pretrained"] = partial(_save_pretrained, job, task, module)
    for module in _modules_with("merge_and_unload", model):
        vars(module)["merge_and_unload"] = partial(_merge_and_unload, job, module)


def write_whole_model(
    job: Job,
    model: nn.Module,
    write: Callable[[], object],
    *,
    has_weights: bool = True,
    in_bf16: bool = False,
    with_base: bool = False,
) -> None:
    """Gather the weights with all workers, and call `write` on the main one, where `state_dict()` is then unsharded.

    That `state_dict()` lacks the sharded weights that PEFT doesn't save, unless `with_base`. Without `has_weights` it
    lacks all sharded weights.
    """
    _reshard(job)
    wanted = model.parameters() if with_base else saved_parameters(model)
    saved = [parameter for parameter in wanted if has_weights and isinstance(parameter, DTensor)]

    def write_with(wholes: list[torch.Tensor]) -> None:
        hook = partial(_replace_shards, dict(zip(saved, wholes, strict=True)))
        with ExitStack() as hooks:
            for module in {model, *_modules_with("save_pretrained", model)}:
                hooks.enter_context(module.register_state_dict_post_hook(hook))
            write()

    write_on_main(job, saved, write_with, in_bf16=in_bf16)


def has_adapters(model: Any) -> bool:
    """Return whether a model has PEFT adapters, so that its `save_pretrained` writes only these.

    The model within a PeftModel has a `peft_config`, too, but doesn't count.
    """
    return hasattr(type(model), "peft_config") or getattr(model, "_hf_peft_config_loaded", False)


def saved_parameters(model: Any) -> list[nn.Parameter]:
    """Return the parameters that a model's `save_pretrained` may read.

    With adapters, PEFT selects those of all adapters, among placeholders without memory.
    """
    if not has_adapters(model):
        return [*model.parameters()]
    parameters = dict(model.named_parameters(remove_duplicate=False))
    placeholders = {name: torch.zeros(()).expand(parameter.shape) for name, parameter in parameters.items()}
    state = model.state_dict() | placeholders
    names = {id(tensor): name for name, tensor in state.items()}
    selected = {
        names.get(id(tensor))
        for adapter in model.peft_config
        for tensor in get_peft_model_state_dict(model, state, adapter, save_embedding_layers=False).values()
    }
    if None in selected:  # PEFT has computed a tensor, and it is unknown from which
        return [*model.parameters()]
    # `save_embedding_layers` may ask for these.
    embeddings = filter(None, (model.get_input_embeddings(), model.get_output_embeddings()))
    saved = {parameter for name, parameter in parameters.items() if name in selected or parameter.requires_grad}
    saved.update(*(layer.parameters() for layer in embeddings))
    return [parameter for parameter in model.parameters() if parameter in saved]


def _save_pretrained(job: Job, task: JointTask, model: Any, /, *args: Any, **options: Any) -> None:
    """Call a sharded model's own `save_pretrained`, on the main worker with gathered weights if it needs those."""
    save = type(model).save_pretrained
    state = signature_of(save).bind(model, *args, **options).arguments.get("state_dict", options.get("state_dict"))
    if options.get("distributed_checkpoint"):  # each worker writes its shards
        _check_all_call(job, "save_pretrained with distributed_checkpoint")
        _reshard(job)
        save(model, *args, **options)
        return
    if not any(isinstance(value, DTensor) for value in (model.state_dict() if state is None else state).values()):
        save(model, *args, **options)
        return
    if "is_main_process" in options:  # the script computed it before the gathers, during which the main worker may fail
        options["is_main_process"] = True
    write = partial(save, model, *args, **options)
    if state is None:
        main_tasks.do_jointly(task, partial(write_whole_model, job, model, write))
    else:
        _check_all_call(job, "save_pretrained with a state_dict of shards")
        write_on_main(job, state, lambda unsharded: write(state_dict=unsharded))


def _merge_and_unload(job: Job, model: Any, /, *args: Any, **options: Any) -> Any:
    """Call PEFT's `merge_and_unload` on a model's shards, and not on gathered copies, which would be discarded.

    All workers must call this, unless the script has gathered the parameters.
    """
    if not all(is_gathered(parameter) for parameter in model.parameters() if isinstance(parameter, DTensor)):
        _check_all_call(job, "merge_and_unload")
    _reshard(job)
    return type(model).merge_and_unload(model, *args, **options)


def _check_all_call(job: Job, method: str) -> None:
    """Raise LaunchError unless all workers call `method` here."""
    try:
        job.on_main(lambda: None)  # this raises unless all workers come here
    except LaunchError as error:
        why = "as each has only a shard of the model: call it outside of `if`. Only the main one writes"
        raise LaunchError(f"with FSDP or ZeRO, all workers must call {method}, {why}") from error


def _reshard(job: Job) -> None:
    """Restore the shards in the modules, which may have gathered copies in their place after an evaluation."""
    cast(RegisteredObjects, loop_of(job).kept).reshard()


def _modules_with(method: str, model: nn.Module) -> list[nn.Module]:
    return [module for module in model.modules() if hasattr(type(module), method)]


def _replace_shards(
    unsharded: Mapping[Any, torch.Tensor], model: nn.Module, state: dict[str, Any], prefix: str, _: Any
) -> None:
    """Replace the shards in a `state_dict` by the unsharded weights in `unsharded`, and drop all other shards.

    Tied weights become one tensor.
    """
    for name, parameter in model.named_parameters(prefix.removesuffix("."), remove_duplicate=False):
        if parameter in unsharded:
            state[name] = unsharded[parameter]
        elif isinstance(parameter, DTensor):
            state.pop(name, None)
