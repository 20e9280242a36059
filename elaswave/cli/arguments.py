"""Parses command lines with argparse: answers a mistake by one line, with the correct spelling where it is known."""

import argparse
import textwrap
from collections.abc import Callable, Collection, Sequence
from itertools import islice
from typing import Any, NoReturn

from elaswave.base.spelling import closest_name
from elaswave.config.loading import setting_names
from elaswave.errors import ConfigError

RUNS_HELP = "parent of all run folders (default: runs, and $ELASWAVE_RUNS)"
TORCHRUN_OPTIONS = {
    **dict.fromkeys(("--nproc-per-node", "--nproc"), "--workers"),
    **{"--master-port": "--port", "--rdzv-id": "--name", "--log-dir": "--runs", "--module": "-m"},
    **dict.fromkeys(("--nnodes", "--node-rank", "--master-addr", "--local-addr", "--standalone", "--max-restarts"), ""),
    **dict.fromkeys(("--rdzv-backend", "--rdzv-endpoint", "--rdzv-conf", "--monitor-interval", "--role"), ""),
    **dict.fromkeys(("--tee", "--redirects", "--local-ranks-filter", "--no-python", "--run-path"), ""),
    **dict.fromkeys(("--numa-binding", "--virtual-local-rank", "--signals-to-handle", "--shutdown-timeout"), ""),
}
"""torchrun's usual options, each with its counterpart in the commands that start workers, if it has one."""
WIDTH = 80  # most characters in a line of a help text


class Parser(argparse.ArgumentParser):
    """The parser of one command; with `settings` it also accepts every setting of a config as `--section.key value`."""

    def __init__(self, command: str, about: str, more: str = "", *, settings: bool = False) -> None:
        """Create the parser of `elaswave COMMAND`; its help has `about` above the options, and `more` below."""
        super().__init__(
            prog=f"elaswave {command}",
            description=textwrap.fill(about, WIDTH),
            epilog=more,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
        )
        self._accepts_settings = settings
        self._words: list[str] = []

    def add_integer(self, name: str, letter: str, about: str, default: int | None = None) -> None:
        """Add an option with a whole number; in the help, `letter` stands for the value and `about` explains it."""
        self.add_argument(name, type=int, default=default, metavar=letter, help=about)

    def parse_known_args(self, args: Sequence[str] | None = None, namespace: Any = None) -> Any:  # type: ignore[override]
        """Parse as argparse does, and remember the words, so that `error` can suggest corrections."""
        self._words = list(args or ())
        return super().parse_known_args(args, namespace)

    def parse_with_settings(self, words: Sequence[str]) -> tuple[argparse.Namespace, list[str]]:
        """Parse the options, and return them with the settings; raises ConfigError for a word that is neither."""
        options = list[str]()
        settings = list[str]()
        remaining = iter(words)
        for word in remaining:  # argparse would take the value of a setting for an argument
            name, has_value, _ = word.partition("=")
            if name.startswith("--") and "." in name:
                settings += [word] if has_value else [word, *islice(remaining, 1)]
            else:
                options.append(word)
        arguments, rest = self.parse_known_args(options)
        if unknown := self._first_unknown(rest):
            remedy = self._hint(unknown) or "there is no such option; settings are --section.key"
            raise ConfigError("command line", unknown, remedy)
        return arguments, rest + settings

    def given_options(self, arguments: argparse.Namespace, *, besides: Collection[str]) -> list[str]:
        """Return the options whose values differ from their defaults, as words of a command line, without settings."""
        words = list[str]()
        for action in self._actions:
            value = getattr(arguments, action.dest, action.default)
            is_option = action.option_strings and "." not in action.dest and action.dest not in besides
            if is_option and value != action.default:
                words += [action.option_strings[0], str(value)]
        return words

    def error(self, message: str) -> NoReturn:
        """Exit with status 2 and a single line, which has a hint for the first unknown option."""
        hint = self._hint(self._first_unknown(self._words)) or f"see: {self.prog} --help"
        self.exit(2, f"elaswave: error: {message.removeprefix('argument ')}; {hint}\n")

    def _first_unknown(self, words: Sequence[str]) -> str:
        """Return the name of the first long option among the words that this parser lacks; empty if there is none."""
        names = (word.partition("=")[0] for word in words if word.startswith("--") and word != "--")
        return next((name for name in names if name not in self._option_string_actions), "")

    def _hint(self, unknown: str) -> str:
        """Return what to write in place of an unknown option, which may be torchrun's; empty if nothing is near."""
        options = self._option_string_actions
        counterpart = TORCHRUN_OPTIONS.get(unknown.replace("_", "-"))
        if counterpart is not None and "--workers" in options:
            with_torchrun = "leave it out, or start the job with torchrun --rdzv-backend=elaswave"
            remedy = f"use {counterpart}" if counterpart in options else with_torchrun
            return f"{unknown} is an option of torchrun; {remedy}"
        closest = unknown and self._closest(unknown.removeprefix("--"))
        return closest and f"did you mean {closest} in place of {unknown}?"

    def _closest(self, name: str) -> str:
        """Return a setting with this name in any section, or else the most similar option or setting, if any."""
        options = [option[2:] for option in self._option_string_actions if option.startswith("--")]
        settings = [setting for setting in setting_names() if "." in setting] if self._accepts_settings else []
        same_name = [setting for setting in settings if setting.endswith(f".{name.replace('-', '_')}")]
        closest = closest_name(name, same_name) or closest_name(name, options) or closest_name(name, settings)
        return f"--{closest}" if closest else ""


def int_at_least(least: int) -> Callable[[str], int]:
    """Return an argparse type for a whole number of at least `least`. The argument's default may be lower."""

    def integer(word: str) -> int:  # argparse names this function if the word is no number
        if int(word) < least:
            raise argparse.ArgumentTypeError(f"give at least {least} in place of {word}")
        return int(word)

    return integer
