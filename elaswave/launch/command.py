"""The command that has started a job, from which hints are made that work when they are pasted."""

import json
import os
import shlex
import shutil
import sys
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Self

from elaswave.base.redaction import shell_line
from elaswave.config.given import SETTINGS_VARIABLE, Given, given_to_launcher, settings_among

COMMAND_VARIABLE = "ELASWAVE_COMMAND"  # for workers: the `Command` as JSON
RESUME = "checkpoint.resume"
MAY_DIFFER = "ELASWAVE_MAY_DIFFER"
"""Comma-separated names of arguments that may differ between workers. `script` stands for the script itself, which may
then differ from a checkpoint's, too; `optimizer` lets a loop resume with the saved options in place of the script's;
`contents` allows changed files at a resume, and `rounding` workers whose optimizers round differently."""
_REPEATED_VARIABLES = ("ELASWAVE_CHECKPOINT_", "ELASWAVE_RUNS", "ELASWAVE_SPARES", MAY_DIFFER)
"""Name prefixes of the environment variables that a command repeats, as they may have been set for it alone."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Command:
    program: Sequence[str]  # up to the place of the settings
    rest: Sequence[str] = ()  # what follows them; ends with the script's own arguments
    settings: Mapping[str, str] = field(default_factory=dict)  # given to the launcher, by key
    variables: Mapping[str, str] = field(default_factory=dict)
    faults: str = ""  # the value of --faults
    is_elaswave: bool = False  # `run` or `launch`, which take settings as options; other programs in a variable

    @classmethod
    def of(cls, program: Sequence[str], rest: Sequence[str], environ: Mapping[str, str]) -> Self:
        """Return the command `PROGRAM... REST...`, with the settings and variables of `environ` that hints repeat."""
        settings = {setting.key: setting.value for setting in given_to_launcher(environ)}
        variables = {name: value for name, value in environ.items() if name.startswith(_REPEATED_VARIABLES)}
        return cls(program=program, rest=rest, settings=settings, variables=variables)

    @classmethod
    def of_this_job(cls) -> Self:
        """Return the command of this job's launcher; without a launcher, that of this process."""
        if text := os.environ.get(COMMAND_VARIABLE):
            return cls(**json.loads(text))
        return cls.of(sys.orig_argv[:1], sys.orig_argv[1:], os.environ)

    def as_variable(self) -> dict[str, str]:
        return {COMMAND_VARIABLE: json.dumps(asdict(self))}

    def __str__(self) -> str:
        """Return the command as a line that the user can paste into a shell; variables stand for its secrets."""
        settings = [Given(key, value).word for key, value in self.settings.items()]
        variables = dict(self.variables)
        options = ["--faults", self.faults] if self.faults else []
        if self.is_elaswave:
            options += settings
        elif settings:
            variables[SETTINGS_VARIABLE] = shlex.join(settings)
        assignments = [f"{name}={shell_line([value])}" for name, value in sorted(variables.items())]
        return " ".join([*assignments, shell_line([*self.program, *options, *self.rest])])

    def allowing(self, name: str) -> Self:
        """Return this command with one more name in `MAY_DIFFER`, and without its faults."""
        names = dict.fromkeys(f"{self.variables.get(MAY_DIFFER, '')},{name}".lstrip(",").split(","))
        return replace(self, variables={**self.variables, MAY_DIFFER: ",".join(names)}, faults="")

    def with_settings(self, settings: Mapping[str, str], *, in_place_of: Collection[tuple[str, str]] = ()) -> Self:
        """Return this command with more settings for the launcher.

        The script's arguments that `in_place_of` names by key and value are left out.
        """
        replaced = [setting for setting in settings_among(self.rest) if (setting.key, setting.value) in in_place_of]
        dropped = {position for setting in replaced for position in setting.positions}
        rest = [word for position, word in enumerate(self.rest) if position not in dropped]
        return replace(self, rest=rest, settings={**self.settings, **settings})

    def resuming(self, checkpoint: str, present_value: str = "") -> Self:
        """Return this command changed to resume from `checkpoint`, for a hint to the user.

        It injects no faults, as these were for the steps that are done. `present_value` is the job's present
        `checkpoint.resume`.
        """
        if checkpoint == present_value:  # as with `auto`
            return replace(self, faults="")
        resuming = self.with_settings({RESUME: checkpoint}, in_place_of=[(RESUME, present_value)])
        return replace(resuming, faults="")


def may_differ(name: str, environ: Mapping[str, str]) -> bool:
    """Return whether the user has listed a name in `MAY_DIFFER`."""
    return normalized(name) in map(normalized, environ.get(MAY_DIFFER, "").split(","))


def normalized(name: str) -> str:
    return name.strip().lstrip("-").replace("-", "_").lower()


def program_words(name: str, module: str) -> list[str]:
    """Return the words by which a shell with this PATH starts a program of this Python environment."""
    installed = Path(sys.executable).with_name(name)
    on_path = shutil.which(name)
    if not installed.exists():
        return [name] if on_path else [sys.executable, "-m", module]
    return [name] if on_path and installed.samefile(on_path) else [str(installed)]


def elaswave_command(*words: str) -> str:
    return shlex.join([*program_words("elaswave", "elaswave"), *words])


def short_path(path: Path | str) -> str:
    """Return a path relative to the working directory if it lies below that; other paths and URLs stay as they are."""
    return str(path).removeprefix(os.path.join(os.getcwd(), ""))
