"""Refuses settings that were given, and would have no effect.

Arguments behind a script's name are the script's, which may have options with the names of settings, and may parse
them in any way. So only a script that has never looked at its arguments is known to ignore them.

To notice that, `sys.argv` is a subclass of `list`.
"""

import dis
import os
import sys
from collections.abc import Iterator, Sequence
from collections.abc import Set as AbstractSet
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from itertools import pairwise
from traceback import walk_stack
from types import CodeType, FunctionType, ModuleType
from typing import Any

from elaswave.base.log import log
from elaswave.base.patches import Patch
from elaswave.base.user_code import is_user_code
from elaswave.config import Config, ScriptState
from elaswave.config.given import Given, given_to_launcher, loaded, settings_among
from elaswave.config.readers import Reader, Unread, is_users_code, unread, was_read
from elaswave.errors import ConfigError
from elaswave.launch.command import Command

WATCHED_ARGUMENTS = Patch(
    name="watched-arguments",
    replaces=("sys:argv",),
    reason=(
        "A setting after the name of a script that never reads its arguments would be silently ignored. `sys.argv` "
        "becomes a list that notes whether it is read."
    ),
    tested="python",
    switch="Only if settings come after the script's name; put them before it.",
)

_SELDOM_OF_SCRIPTS = ("checkpoint.every_steps", "checkpoint.resume", "elasticity.", "training.numerics")


class WatchedArguments(list[str]):
    """`sys.argv`, which notes whether anything but the script's name was asked for."""

    were_read = False

    def __getitem__(self, index: Any) -> Any:
        self.were_read |= index != 0
        return super().__getitem__(index)

    def _note_and_call(name: Any) -> Any:
        """Return a version of the list's method `name` that first notes that the arguments were read."""

        def method(self: WatchedArguments, *arguments: Any) -> Any:
            self.were_read = True
            return getattr(list, name)(self, *arguments)

        return method

    __iter__, __reversed__, __contains__, __add__ = map(
        _note_and_call, ("__iter__", "__reversed__", "__contains__", "__add__")
    )
    copy, count, index, pop, remove = map(_note_and_call, ("copy", "count", "index", "pop", "remove"))


def script_arguments(words: Sequence[str]) -> list[str]:
    """Return the value for `sys.argv`: `WatchedArguments` if some words look like settings, or else a plain list."""
    if not any(settings_among(words)):
        return list(words)
    WATCHED_ARGUMENTS.check()
    return WatchedArguments(words)


def peek_arguments() -> list[str]:
    """Return `sys.argv[1:]` for elaswave's own use, which doesn't count as a read by the script."""
    return list.copy(sys.argv)[1:]


def check_arguments(config: Config, *, informs_user: bool) -> None:
    """Raise ConfigError if the script drops a setting among its arguments, or warn if that may be its own option.

    Call this when the training begins.
    """
    is_unread = isinstance(sys.argv, WatchedArguments) and not sys.argv.were_read
    ignored = [given for given in settings_among(peek_arguments()) if not _has_counted(given, config)]
    if ignored and is_unread:
        why = "comes after the name of a script that doesn't read its arguments"
        raise ConfigError(ignored[0].key, ignored[0].value, f"{why}; start it with: {_moved_to_launcher(ignored)}")
    suspects = [given for given in ignored if given.key.startswith(_SELDOM_OF_SCRIPTS)]
    if suspects and informs_user:
        why = f"the script has not passed {suspects[0].word} on to elaswave.load_config"
        log.warning(f"{why}; unless it is its own option, use: {_moved_to_launcher(suspects)}")


def unread_by_script(config: Config, readers: AbstractSet[Reader]) -> list[Unread]:
    """Return the given settings that neither these readers nor the script read; call it when the training begins.

    A script that has the given value may read it only in its loop, so it is enough that its code names the setting.
    """
    remedy = ". The script may use the value itself, from elaswave.load_config()"
    settings = [x._replace(why=x.why + remedy) for x in unread(config, readers) if not was_read(config, x)]
    if not settings or config.elasticity.script_state is ScriptState.EXPLICIT:
        return settings
    named = _attributes_in_user_code()
    unseen = () if loaded.was_called else [given.key.split(".")[:2] for given in given_to_launcher(os.environ)]
    return [x for x in settings if (x.section, x.name) not in named or [x.section, x.name] in unseen]


def warn_without_job() -> None:
    """Warn of settings that have no effect on a script that keeps its processes, where only the agent uses any."""
    if keys := [given.key for given in given_to_launcher(os.environ) if Reader.AGENT not in given.readers]:
        log.warning(f"{', '.join(keys)}: no effect on such a script, see docs/unedited.md")


def _has_counted(given: Given, config: Config) -> bool:
    """Return whether a setting among the script's arguments has taken effect: it was loaded, or `config` has it."""
    if (given.key, given.value) in loaded.overrides:
        return True
    section, key, *_ = given.key.split(".")
    return str(getattr(getattr(config, section), key)).lower() == given.value.lower()


def _moved_to_launcher(settings: Sequence[Given]) -> Command:
    """Return the job's command with these settings moved from the script's arguments to the launcher, as a hint."""
    values = {given.key: given.value or "true" for given in settings}  # only a switch has no value
    return Command.of_this_job().with_settings(values, in_place_of=[(given.key, given.value) for given in settings])


def _code_of_imports(names: dict[str, Any], seen: set[str]) -> Iterator[CodeType]:
    """Yield the code of the user's own modules that a namespace has imported, or imported from, and so on."""
    for value in [*names.values()]:
        module = sys.modules.get(str(value.__module__)) if issubclass(type(value), FunctionType | type) else value
        loader = vars(module).get("__loader__") if type(module) is ModuleType else None
        if isinstance(loader, SourceFileLoader) and loader.path not in seen and is_user_code(loader.path):
            seen.add(loader.path)
            with suppress(OSError, SyntaxError):  # the file may have been edited since
                yield from filter(None, [loader.get_code(loader.name)])
            yield from _code_of_imports(vars(module), seen)


def _attributes_in_user_code() -> set[tuple[str, str]]:
    """Return each `a.b` that the user's code on the stack, or in the modules that it imports, reads of some object."""
    frames = [frame for frame, _ in walk_stack(None) if is_users_code(str(frame.f_globals.get("__name__")))]
    seen = set[str]()
    codes = [code for frame in frames for code in (frame.f_code, *_code_of_imports(frame.f_globals, seen))]
    for code in codes:
        codes += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return {
        (first.argval, second.argval)
        for code in codes
        for first, second in pairwise(x for x in dis.get_instructions(code) if x.opname != "EXTENDED_ARG")
        if first.opname == second.opname == "LOAD_ATTR"
    }
