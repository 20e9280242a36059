"""Settings that were given to a launcher, or stand among the arguments of a script."""

import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from elaswave.config.schema import Config
from elaswave.errors import ConfigError

SETTINGS_VARIABLE = "ELASWAVE_SETTINGS"
"""The environment variable with settings as on a command line. `elaswave run` passes its options in it; they win over
the script's settings."""


class Given(NamedTuple):
    """A setting on a command line. `positions` are the indices of its one or two words there."""

    key: str
    value: str
    positions: range = range(0)

    @property
    def section(self) -> str:
        return self.key.partition(".")[0]

    @property
    def word(self) -> str:
        return f"--{self.key}={self.value}"


@dataclass(slots=True)
class LoadedSettings:
    """A record of whether this process has called `load`, and with which overrides."""

    was_called: bool = False
    overrides: set[tuple[str, str]] = field(default_factory=set)  # keys and values


loaded = LoadedSettings()


def is_setting(key: str) -> bool:
    """Return whether a dotted key, such as `training.steps`, names a setting of the config or something within one."""
    section, _, rest = key.partition(".")
    declared = Config.model_fields.get(section)
    return declared is not None and rest.partition(".")[0] in getattr(declared.annotation, "model_fields", ())


def settings_among(words: Sequence[str]) -> Iterator[Given]:
    """Yield the settings among the words of a command line. A setting without a value gets an empty one."""
    for position, word in enumerate(words):
        name, has_value, value = word.partition("=")
        key = name.removeprefix("--").replace("-", "_")
        if not name.startswith("--") or not is_setting(key):
            continue
        following = words[position + 1 : position + 2]
        if has_value or not following or following[0].startswith("--"):
            yield Given(key, value, range(position, position + 1))
        else:
            yield Given(key, following[0], range(position, position + 2))


def given_to_launcher(environ: Mapping[str, str]) -> list[Given]:
    """Return the settings in `ELASWAVE_SETTINGS` in order, so that a later one wins.

    Raises ConfigError for a word that is no setting.
    """
    text = environ.get(SETTINGS_VARIABLE, "")
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise ConfigError(SETTINGS_VARIABLE, text, f"write it as a command line: {str(error).lower()}") from None
    settings = list(settings_among(words))
    used = {position for setting in settings for position in setting.positions}
    if others := [word for position, word in enumerate(words) if position not in used]:
        remedy = f"{others[0]} is no setting; write them as --section.key=value, see docs/settings.md"
        raise ConfigError(SETTINGS_VARIABLE, text, remedy)
    return settings


def launcher_overrides(environ: Mapping[str, str]) -> list[str]:
    """Return the launcher's settings as overrides for a script's config.

    `[elasticity]` is left out: the agent acts on that section, and passes it on.
    """
    return [given.word for given in given_to_launcher(environ) if given.section != "elasticity"]
