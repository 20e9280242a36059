"""Which parts of a job read a setting, and which given settings none of its parts reads.

Each setting declares its `Reader`s with `ReadBy`, or its section does so for all. One that declares none counts as
unread. So what a job reads follows from its parts, however late they do so, and in whichever process.

The user's code declares nothing, so its reads are noted until the first step. A dump of a config is no read.
"""

import sys
from collections.abc import Collection, Iterator
from collections.abc import Set as AbstractSet
from contextlib import suppress
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

from pydantic import BaseModel, ValidationError

from elaswave.errors import ConfigError


class Reader(StrEnum):
    """A part of a job that reads settings, as a message names it."""

    ANY_JOB = "any job"
    AGENT = "a node's agent"
    PIPELINE = "a pipeline"
    ZERO_ENGINE = "a ZeRO engine"
    MODEL = "a config's model"
    OWN_MODEL = "a model class of your own"
    BUILT_IN_MODEL = "a built-in model"
    TRANSFORMERS = "model.name = 'transformers'"
    GPT = "model.name = 'gpt'"
    ENCODER = "model.name = 'encoder'"
    MIXER = "model.name = 'mixer'"
    PERCEPTRON = "model.name = 'perceptron'"
    BINARY = "model.name = 'binary'"
    ADAPTERS = "the adapters of model.adapter_rank"
    DATA = "a config's data"
    OWN_DATA = "a data source of your own"
    TEXT = "data.source = 'text'"
    TOKENS = "data.source = 'tokens'"
    DATASETS = "data.source = 'datasets'"
    OPTIMIZER = "a config's optimizer"
    GROUPS = "a pipeline's optimizer without groups of its own"
    SCHEDULE = "a pipeline's optimizer without a scheduler"
    SCHEDULER = "the scheduler of optimizer.scheduler"
    SAME_WARMUP = "a scheduler whose options repeat it"


class ReadBy:
    """Declares the readers of a setting, in its annotation or as its section's `read_by`.

    Attributes:
        hint: what a job without these readers can do instead.
    """

    def __init__(self, *readers: Reader, hint: str = "leave it out") -> None:
        self.readers = readers
        self.hint = hint


class Unread(NamedTuple):
    """A given setting that a job's parts don't read; `why` ends the sentence that says so, and has the remedy."""

    section: str
    name: str
    value: Any
    why: str

    def error(self) -> ConfigError:
        return ConfigError(f"{self.section}.{self.name}", self.value, f"has no effect in this job{self.why}")


def declaration(section: type[BaseModel], name: str) -> ReadBy:
    """Return the readers that a setting declares, or else its section."""
    own = (entry for entry in section.model_fields[name].metadata if isinstance(entry, ReadBy))
    return next(own, getattr(section, "read_by", ReadBy()))


def unread(config: BaseModel, readers: AbstractSet[Reader]) -> Iterator[Unread]:
    """Yield the given settings that none of these readers reads.

    A setting that has the value that it would have anyway is not given: so a stored config, which has all keys, passes.
    """
    for title, section in config:
        for name, value in section:
            declared = declaration(type(section), name)
            if name not in section.model_fields_set or not {Reader.ANY_JOB, *readers}.isdisjoint(declared.readers):
                continue
            default = type(section).model_fields[name].get_default(call_default_factory=True)
            if value != default and not _follows_from_others(config, title, name):
                why = f", only with {' or '.join(declared.readers)}; {declared.hint}"
                yield Unread(title, name, section.model_dump(mode="json")[name], why)


def _follows_from_others(config: BaseModel, title: str, name: str) -> bool:
    """Return whether the config would have the same value of a setting if that were left out."""
    with suppress(ValidationError):
        without = config.model_validate(config.model_dump(exclude_unset=True, exclude={title: {name}}))
        return dict(getattr(without, title))[name] == dict(getattr(config, title))[name]
    return False


# -- reads by the user's code --------------------------------------------------------------------------------------

_reads = set[tuple[type, str, str]]()  # section, name and value, as the launcher's settings may replace what was read


def is_users_code(module: str) -> bool:
    return module.partition(".")[0] not in ("elaswave", "pydantic")


def watch(config: type[BaseModel], *, is_on: bool) -> None:
    """Begin or end to note the settings that the user's code reads; steps don't pay for that."""
    for field in config.model_fields.values():
        section = type(field.default)
        for name in section.model_fields:
            if is_on:
                setattr(section, name, property(partial(_read, name)))
            elif name in vars(section):
                delattr(section, name)


def _read(name: str, section: BaseModel) -> Any:
    """Return a setting's value, and note it if the user's code asks, also through a property of the config."""
    frame = sys._getframe(1)
    while frame.f_back is not None and str(frame.f_globals.get("__name__")).startswith("elaswave.config."):
        frame = frame.f_back
    value = vars(section)[name]
    if is_users_code(str(frame.f_globals.get("__name__"))):
        _reads.add((type(section), name, repr(value)))
    return value


def note_as_read(settings: BaseModel, only: Collection[str] | None = None) -> None:
    """Note a section or a config as read, or `only` some settings, as something else than a `Reader` follows them."""
    for name, value in settings:
        if isinstance(value, BaseModel):
            note_as_read(value)
        elif only is None or name in only:
            _reads.add((type(settings), name, repr(value)))


def was_read(config: BaseModel, setting: Unread) -> bool:
    """Return whether the user's code has read the value that this config has for a setting."""
    section = getattr(config, setting.section)
    return (type(section), setting.name, repr(vars(section)[setting.name])) in _reads
