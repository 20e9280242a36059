"""Scripts whose text names elaswave, but which train with a framework's own classes.

The text doesn't tell what such a script does. So nothing is replaced until it creates a framework's entry class without
having joined a job or imported an integration. From there on it is an unedited script, see `frameworks`.

Importing this module must not import torch.
"""

import sys
from collections.abc import Callable
from functools import wraps
from typing import Any, NamedTuple

from elaswave.base.patches import Patch
from elaswave.integrations.unedited import frameworks
from elaswave.launch.worker import arrival
from elaswave.launch.worker.exit_report import is_worker
from elaswave.launch.worker.import_hooks import AfterImport

FIRST_USE = Patch(
    name="first-use",
    reads=("sys:meta_path",),
    reason=(
        "A script that names elaswave may yet train with a plain `Trainer`, `TrainingArguments`, `Accelerator` or "
        "`Fabric`. Their constructors are wrapped until the script joins a job or makes one of them."
    ),
    tested="python",
    switch="Join the job before you import the framework.",
)


class Entry(NamedTuple):
    """A class with which a script begins to use a framework, and the first method that runs in a new object."""

    module: str
    name: str
    method: str = "__init__"


ARGUMENTS = Entry("transformers.training_args", "TrainingArguments", "__post_init__")
TRAINERS = (Entry("transformers.trainer", "Trainer"), Entry("transformers.trainer_seq2seq", "Seq2SeqTrainer"))
ENTRIES = (
    Entry("accelerate", "Accelerator"),
    ARGUMENTS,
    *TRAINERS,
    Entry("lightning", "Trainer"),
    Entry("lightning", "Fabric"),
    Entry("pytorch_lightning", "Trainer"),
    Entry("lightning_fabric", "Fabric"),
)

_watched: dict[Entry, tuple[type, Callable[..., None]]] = {}  # each with its class, and that one's own method
_is_undecided = False


def watch() -> None:
    """Begin to watch for the script's first use of a framework's entry class; call this before its first line."""
    global _is_undecided
    if is_worker():
        _is_undecided = True
        arrival.on_join = _note_joined
        AfterImport([entry.module for entry in ENTRIES], _watch_module).begin()


def _note_joined() -> None:
    """Stop watching, as the script has joined a job: the frameworks' classes stay as they are."""
    global _is_undecided
    _is_undecided = False
    _stop_watching()


def _watch_module(name: str) -> None:
    """Wrap the entry classes, such as `Trainer`, of a module that was just imported, to notice their first use."""
    if _is_undecided and frameworks.LAUNCHED not in sys.modules:
        for entry in ENTRIES:
            if entry.module == name:
                _watch(entry)


def _watch(entry: Entry) -> None:
    """Wrap the first method of an entry class, so that its first use installs the elastic classes.

    The new object then becomes elastic, too.
    """
    FIRST_USE.check()
    plain = getattr(sys.modules[entry.module], entry.name)
    plain_method = getattr(plain, entry.method)

    @wraps(plain_method)
    def first_use(self: Any, *arguments: Any, **options: Any) -> None:
        """Run an entry class's first method; at the script's first use, make the classes and this object elastic."""
        global _is_undecided
        is_first = _is_undecided and frameworks.LAUNCHED not in sys.modules
        # The script may have looked up the plain Trainer before the elastic one replaced it.
        is_late = _is_installed() and type(self) is plain and entry in TRAINERS
        _is_undecided = False
        # In `Trainer(model, TrainingArguments())`, the plain Trainer is looked up before the arguments are made.
        _stop_watching(but=TRAINERS if entry is ARGUMENTS else ())
        if is_first:
            frameworks.install(uses_framework=entry.module == "accelerate", creates_group=False)
        if not (is_first or is_late):
            return plain_method(self, *arguments, **options)
        elastic = getattr(sys.modules[entry.module], entry.name)
        if type(self) is plain:
            self.__class__ = elastic
        return getattr(elastic, entry.method)(self, *arguments, **options)

    _watched[entry] = plain, plain_method
    setattr(plain, entry.method, first_use)


def _is_installed() -> bool:
    """Return whether the frameworks' classes have been replaced by the elastic ones in this process."""
    return bool(getattr(sys.modules.get(frameworks.LAUNCHED), "unedited_script", ""))


def _stop_watching(but: tuple[Entry, ...] = ()) -> None:
    """Remove the wrappers that wait for the first use of a framework's class, except from the entries in `but`."""
    for entry in _watched.keys() - but:
        plain, plain_method = _watched.pop(entry)
        if getattr(getattr(plain, entry.method), "__wrapped__", None) is plain_method:  # nothing has replaced it since
            setattr(plain, entry.method, plain_method)
