"""Makes scripts elastic that don't import elaswave: frameworks get the classes of `elaswave.integrations` as their own.

A worker calls `install` before it runs such a script. As soon as a framework has been imported, its entry class is
replaced wherever it is known by name, and as the base of other libraries' classes, which keep their overrides. A script
is left as it is if it creates a process group itself, uses none of these classes, or asks them for what is not elastic.

Importing this module must stay cheap, and must not import torch: a script may set variables before it does so.
"""

import copyreg
import importlib
import inspect
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import suppress
from functools import wraps
from typing import Any, NamedTuple

from elaswave.base.foreign_code import resolve, signature_of
from elaswave.base.internals import FSDP_INTERNALS, TORCH_INTERNALS
from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.base.releases import installed
from elaswave.errors import ConfigError, LaunchError, NotElastic
from elaswave.integrations import internals
from elaswave.integrations.lightning_names import STANDALONE, UNIFIED, choose
from elaswave.integrations.unedited import rank_variables
from elaswave.integrations.unedited.assigned_methods import watch_assignments
from elaswave.launch.bootstrap import EXIT_FENCED
from elaswave.launch.launch_settings import OWN_PROCESSES, RANKS_PENDING
from elaswave.launch.restarts.worker import collectives, progress, safe_restarts
from elaswave.launch.unedited import marks
from elaswave.launch.worker.arrival import is_spare, starts_as_main
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.import_hooks import AfterImport, modules_that_may_hold
from elaswave.launch.worker.status import this_worker
from elaswave.launch.worker.unused_settings import warn_without_job

FRAMEWORK_CLASSES = Patch(
    name="framework-classes",
    reads=("sys:meta_path",),
    reason=(
        "In an unedited script, `Trainer`, `Seq2SeqTrainer` and `Accelerator` become their elastic subclasses: in "
        "all modules that know them, and as the bases of other classes. Their methods show the framework's signatures "
        "and source, and their modules get its global names, for libraries that compile these methods anew. "
        "A method that is assigned to a Trainer's class moves to the framework's, where the elastic one calls it. "
        "With a release that doesn't fit, their constructors let the script fall back to restarts. "
        "The constructors of `pytorch_lightning` and `lightning_fabric` are wrapped until their first call."
    ),
    tested="python",
    switch="`ELASWAVE_OWN_PROCESSES=1`: the script keeps its processes, and all restart after a failure.",
)

GROUP_WATCH = Patch(
    name="group-watch",
    replaces=("torch.distributed.distributed_c10d:rendezvous", "torch.distributed.distributed_c10d:_get_default_group"),
    reads=("sys:_getframe",),
    reason=(
        "The agent must know whether an unedited script creates a process group: then all its processes start again "
        "after a failure. The call stack tells which call has needed the group."
    ),
    tested="torch",
    switch="Only in unedited scripts; start them with another `--rdzv-backend`.",
)

DEEPSPEED_WATCH = Patch(
    name="deepspeed-watch",
    replaces=("deepspeed.comm.comm:mpi_discovery",),
    reason=(
        "DeepSpeed looks for MPI where an elastic framework has hidden the launcher; the script keeps its processes "
        "instead."
    ),
    tested="deepspeed",
    switch="Only in unedited scripts; start them with another `--rdzv-backend`.",
)

INTEGRATIONS = "elaswave.integrations"
LAUNCHED = f"{INTEGRATIONS}.interface.launched"  # imports accelerate, and every integration imports it
STANDALONE_LIGHTNING = f"{INTEGRATIONS}.pytorch_lightning"


class Adapter(NamedTuple):
    """The module that makes a framework elastic, and what it relies on."""

    module: str
    internals: Patch
    entries: tuple[str, ...] = ()  # methods in the framework's module with which a script begins to use it
    distribution: str = ""  # of Lightning, see `lightning_names`


ADAPTERS = {
    "accelerate": Adapter(f"{INTEGRATIONS}.accelerate", internals.ACCELERATOR_INTERNALS, ("Accelerator.__init__",)),
    "transformers.training_args": Adapter(
        f"{INTEGRATIONS}.training_arguments", internals.TRAINER_INTERNALS, ("TrainingArguments.__post_init__",)
    ),
    "transformers.trainer": Adapter(f"{INTEGRATIONS}.transformers", internals.TRAINER_INTERNALS, ("Trainer.__init__",)),
    "transformers.trainer_seq2seq": Adapter(f"{INTEGRATIONS}.transformers", internals.TRAINER_INTERNALS),
    "lightning": Adapter(
        f"{INTEGRATIONS}.lightning", internals.LIGHTNING_INTERNALS, ("Trainer.__init__", "Fabric.__init__"), UNIFIED
    ),
    "pytorch_lightning": Adapter(
        STANDALONE_LIGHTNING, internals.LIGHTNING_INTERNALS, ("Trainer.__init__",), STANDALONE
    ),
    "lightning_fabric": Adapter(STANDALONE_LIGHTNING, internals.LIGHTNING_INTERNALS, ("Fabric.__init__",), STANDALONE),
}
"""The adapter for each framework's module. The adapters are installed in this order."""

OWN_LOOPS = {
    "torchtitan.trainer": Adapter(f"{INTEGRATIONS}.torchtitan.trainer", internals.TORCHTITAN_INTERNALS),
    "nemo_automodel.recipes.llm.train_ft": Adapter(f"{INTEGRATIONS}.automodel.recipe", internals.AUTOMODEL_INTERNALS),
}
"""The adapters, by module, for frameworks that need no Accelerate, and see their launcher."""

MODELS = "transformers.modeling_utils"
PRETRAINED = f"{INTEGRATIONS}.sharding.pretrained"
C10D = "torch.distributed.distributed_c10d"  # the module that creates process groups
DEEPSPEED_COMM = "deepspeed.comm.comm"  # the module that does so for DeepSpeed

_uses_accelerate = True  # the user's own code imports it, and not only another package


def install(*, uses_framework: bool, creates_group: bool) -> None:
    """Make the script that this worker is about to run elastic, or watch it as one that keeps its processes.

    Args:
        uses_framework: the user's own code imports accelerate; see `AddOn.direct_use`.
        creates_group: the script creates a process group itself, so it runs as under torchrun.
    """
    global _uses_accelerate
    if not is_worker():
        return
    _uses_accelerate = uses_framework
    must_keep_processes = bool(os.environ.pop(OWN_PROCESSES, ""))
    marks.create()
    AfterImport([C10D], _watch_groups).begin()
    AfterImport([DEEPSPEED_COMM], _watch_deepspeed).begin()
    progress.watch()
    if must_keep_processes or creates_group:
        _exit_if_ranks_are_pending()
    else:
        rank_variables.install()
        make_elastic_on_import()
        AfterImport([MODELS], _watch_loading).begin()
        AfterImport([*OWN_LOOPS, *(adapter.module for adapter in OWN_LOOPS.values())], _install_own_loop).begin()


def make_elastic_on_import(*modules: str) -> None:
    """Install the elastic classes in these modules of frameworks, by default all, as soon as each is imported."""
    modules = modules or tuple(ADAPTERS)
    # An integration imports its framework. If the script imports one itself, that import has to end first, too.
    integrations = [LAUNCHED, *(ADAPTERS[name].module for name in modules)]
    AfterImport([*modules, *integrations], _install_integration).begin()


def _import_adapter(adapter: Adapter) -> Any:
    """Import and return the module of an adapter; raise ConfigError if the installed releases don't fit."""
    TORCH_INTERNALS.check()
    if adapter.distribution:
        choose(adapter.distribution)
    adapter.internals.check()
    try:
        return importlib.import_module(adapter.module)
    except (ImportError, AttributeError) as error:  # a public name has gone
        raise adapter.internals.error(f"doesn't fit elaswave's adapter ({error})") from error


def _watch_loading(_: str) -> None:
    """Wrap transformers' `from_pretrained` as soon as it is imported, as the model may have to be sharded."""
    with suppress(ConfigError):  # the adapter of a framework that shards the model reports it
        _import_adapter(Adapter(PRETRAINED, internals.PRETRAINED_INTERNALS)).watch_loading()


def _install_integration(name: str) -> None:
    """Install the elastic classes in a framework that has been imported; in the standalone Lightning, at its first use.

    Libraries import the standalone Lightning in scripts that use the other one, so only its use decides.
    """
    if name in ADAPTERS and ADAPTERS[name].distribution == STANDALONE:
        for kind, method in _entries_of(name):
            _install_at_call(name, kind, method)
    elif name in ADAPTERS:
        _install_now(name)


def _entries_of(name: str) -> Iterator[tuple[Any, str]]:
    """Yield the class and the name of each method with which a script begins to use the framework's module `name`."""
    for entry in ADAPTERS[name].entries:
        class_name, _, method = entry.partition(".")
        yield from ((kind, method) for kind in resolve(f"{name}:{class_name}"))


def _install_at_call(name: str, kind: Any, method: str) -> None:
    """Wrap a method of a framework's class, so that its first call installs the elastic classes."""
    plain = getattr(kind, method)

    @wraps(plain)
    def install_first(*arguments: Any, **options: Any) -> Any:
        """Remove this wrapper, install the elastic classes, and then call the framework's own method."""
        if getattr(kind, method) is install_first:  # otherwise a library has wrapped this one, and goes on calling it
            setattr(kind, method, plain)
        try:
            _replace_classes(name)
        except ConfigError:
            marks.note_elastic()  # see `_refuse_calls`
            raise
        return plain(*arguments, **options)

    setattr(kind, method, install_first)


def _install_now(name: str) -> None:
    """Install the elastic classes in a framework; if its release doesn't fit, make its entry methods raise the error.

    A script may import a framework that it never trains with, so only the use is refused.
    """
    try:
        _replace_classes(name)
    except ConfigError as error:
        for kind, method in _entries_of(name):
            _refuse_calls(kind, method, error)


def _refuse_calls(kind: Any, method: str, error: ConfigError) -> None:
    """Replace a method of a framework's class by one that raises `error`, as the framework's release doesn't fit.

    The agent can then start the script again as under torchrun.
    """

    @wraps(getattr(kind, method, kind.__init__))
    def refuse(*_: Any, **__: Any) -> None:
        marks.note_elastic()  # so the agent starts the script again, without the adapters that are installed by now
        raise error

    setattr(kind, method, refuse)


def _replace_classes(name: str) -> None:
    """Replace the classes of the framework's module `name`, such as `Trainer`, by their elastic subclasses.

    Raises ConfigError if the installed release doesn't fit.
    """
    launched = _import_adapter(Adapter(LAUNCHED, internals.ACCELERATE_INTERNALS))
    launched.unedited_script = _name_of_script()
    if name == "accelerate" and not _uses_accelerate:
        # Only a library has imported accelerate, so don't hide torchrun's variables yet.
        launched.is_hiding_deferred = True
    integration = _import_adapter(ADAPTERS[name])
    for elastic in [getattr(integration, exported) for exported in integration.__all__]:
        if (plain := _plain_class(elastic)) is not elastic:
            replace_class(plain, elastic)
            watch_assignments(plain, elastic)
    if name == "transformers.trainer":  # the Trainer has joined the job itself, and needs accelerate's own
        trainer: Any = sys.modules[name]
        named = trainer.Accelerator  # pickle finds this class under the name of the plain one
        trainer.Accelerator = _plain_class(named)
        copyreg.pickle(trainer.Accelerator, lambda accelerator: (_new_plain, (named,), vars(accelerator)))


def _new_plain(kind: type) -> Any:
    """Return an empty instance of the framework's own class, for pickle to fill."""
    return object.__new__(_plain_class(kind))


def _name_of_script() -> str:
    """Return the name of the script's file, or of the module that runs.

    While Python imports the packages of a module that it runs, `sys.argv` has `-m` in place of that module.
    """
    is_importing = sys.argv[0] == "-m"
    return sys.orig_argv[-len(sys.argv)].removeprefix("-m") if is_importing else os.path.basename(sys.argv[0])


def _plain_class(kind: type) -> type:
    """Return the framework's own class: the base of `kind` that has the same name, or else `kind` itself."""
    return next(base for base in reversed(kind.__mro__) if base.__name__ == kind.__name__)


def _install_own_loop(name: str) -> None:
    """Make a framework with a training loop of its own elastic, if its release is a tested one.

    Such a loop changes much from release to release, so with any other release the script keeps its processes.
    """
    if name not in OWN_LOOPS:
        return
    adapter = OWN_LOOPS[name]
    try:
        if not adapter.internals.is_tested_with(installed(adapter.internals.package) or "0.0"):
            raise adapter.internals.error("is not tested")
        FSDP_INTERNALS.check()
        _import_adapter(adapter).install()
    except ConfigError as error:
        if starts_as_main():
            log.warning(f"not elastic: {error}")


def replace_class(plain: type, elastic: type) -> None:
    """Use another class in place of `plain`: in modules that know it by name, and below classes derived from it."""
    FRAMEWORK_CLASSES.check()
    _describe_as(plain, elastic)
    for name, module in modules_that_may_hold([id(plain)]):
        for attribute, value in list(getattr(module, "__dict__", {}).items()):
            if value is plain and not name.startswith(f"{INTEGRATIONS}."):
                setattr(module, attribute, elastic)
    exempt_packages = f"{INTEGRATIONS}.", f"{plain.__module__.partition('.')[0]}."
    for child in plain.__subclasses__():
        if not child.__module__.startswith(exempt_packages):
            child.__bases__ = tuple(elastic if base is plain else base for base in child.__bases__)


def _describe_as(plain: type, elastic: type) -> None:
    """Give an elastic class the plain one's signatures and source, and its module the plain module's global names.

    Libraries choose their arguments by a framework's signatures, and compile its methods anew in its module.
    """
    namespace = vars(sys.modules[elastic.__module__])
    namespace.update(vars(sys.modules[plain.__module__]) | namespace)
    for name, method in inspect.getmembers_static(elastic, inspect.isfunction):
        if inspect.isfunction(replaced := inspect.getattr_static(plain, name, None)) and replaced is not method:
            vars(method).setdefault("__signature__", _joint_signature(replaced, method))
            vars(method).setdefault("__wrapped__", replaced)


def _joint_signature(plain: Any, elastic: Any) -> inspect.Signature:
    """Return a signature with the framework's parameters, and after them those that the elastic method adds."""
    parameters = {**signature_of(plain).parameters}
    kinds = {parameter.kind for parameter in parameters.values()} - {inspect.Parameter.KEYWORD_ONLY}
    for name, parameter in signature_of(elastic).parameters.items():
        if parameter.kind not in kinds:
            parameters.setdefault(name, parameter)
    return inspect.Signature(sorted(parameters.values(), key=lambda parameter: parameter.kind))


def _watch_groups(name: str) -> None:
    """Notice when this worker creates torch's default process group, or misses it; `name` is `C10D`."""
    GROUP_WATCH.check()
    module: Any = sys.modules[name]
    plain_rendezvous = module.rendezvous
    default_group = module._get_default_group

    def rendezvous(*arguments: Any, **options: Any) -> Any:
        if is_worker() and this_worker.epoch < 0:  # a worker that has not joined a job
            _refuse_group_if_elastic()
            _before_process_group()
        return plain_rendezvous(*arguments, **options)

    def get_default_group() -> Any:
        if not module.is_initialized() and is_worker():
            _refuse_group_if_elastic()
        return default_group()

    module.rendezvous = rendezvous
    module._get_default_group = get_default_group


def _watch_deepspeed(name: str) -> None:
    """Make DeepSpeed's MPI discovery raise NotElastic if a framework has become elastic; `name` is `DEEPSPEED_COMM`.

    DeepSpeed asks MPI for its rank if it finds no launcher, before it comes to torch.
    """
    module: Any = sys.modules[name]
    plain_discovery = getattr(module, "mpi_discovery", None)
    if plain_discovery is None:
        return
    DEEPSPEED_WATCH.check()

    def mpi_discovery(*arguments: Any, **options: Any) -> Any:
        _refuse_group_if_elastic()
        return plain_discovery(*arguments, **options)

    module.mpi_discovery = mpi_discovery


def _refuse_group_if_elastic() -> None:
    """Raise NotElastic for a process group if a framework has become elastic.

    Such a framework creates no process group, and has hidden the variables that one is created from.
    """
    launched: Any = sys.modules.get(LAUNCHED)
    if launched is not None and launched.is_launcher_hidden():
        raise NotElastic("the default process group", _call_into_torch(), *launched.OWN_GROUP_REFUSAL)


def _call_into_torch() -> str:
    """Return the name of the outermost function of torch in the present call, and where that was called."""
    function = "a call"
    for frame, line in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module.startswith("torch."):
            name = frame.f_code.co_qualname
            only_passes_on = "<locals>" in name or module.startswith(("torch.autograd", "torch._tensor"))
            function = function if only_passes_on else f"{module}.{name}"
        elif not module.startswith(("elaswave.", "typing_extensions", "warnings")):
            return f"{function} at {os.path.basename(frame.f_code.co_filename)}:{line}"
    return function


def _exit_if_ranks_are_pending() -> None:
    """End this process if it needs a process group, for which the nodes have yet to agree on ranks.

    It tells the agent so first, and the agent then starts all processes with agreed ranks.
    """
    if os.environ.get(RANKS_PENDING) != "1":
        return
    if marks.note_group():
        os._exit(EXIT_FENCED)
    remedy = "run both as the same user, in one container"
    raise LaunchError(f"this process could not tell its agent that it needs a rank; {remedy}")


def _before_process_group() -> None:
    """Tell the agent and the user that the script creates a process group, and begin to count its collectives.

    A spare exits here, and so does a process whose rank is not agreed yet.
    """
    if is_spare():  # its RANK duplicates a worker's, and a script with its own group can't use spares
        os._exit(0)
    _exit_if_ranks_are_pending()
    script = _name_of_script()
    size = os.environ.get("WORLD_SIZE", "1")
    if RANKS_PENDING not in os.environ and os.environ.get("GROUP_WORLD_SIZE", "1") != "1":
        reason = "creates a torch process group over several nodes: that needs elaswave's own agent"
        raise NotElastic("torchrun", script, reason, "install a torch that `elaswave doctor` accepts")
    marks.note_group()
    collectives.watch()
    if os.environ.get("RANK") == os.environ.get("TORCHELASTIC_RESTART_COUNT") == "0":
        what = f"{safe_restarts.describe_plan()}; to continue in place, see docs/loop.md#from-ddp"
        log.info(f"{script} keeps its {size} processes: {what}")
        warn_without_job()
