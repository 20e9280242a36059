"""Finds the secrets that a process knows, and takes them out of commands and texts.

A secret is known by the name of its option or environment variable, or by its form. In a text it becomes a mark with
a variable's name, such as `[elaswave-secret:HF_TOKEN]`, for which a resumed run takes its own value of that variable.
"""

import base64
import json
import os
import re
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from itertools import count, pairwise
from typing import Any, NamedTuple
from urllib.parse import quote

from elaswave.errors import ConfigError

# -- what is a secret ------------------------------------------------------------------------------------------
# Names are matched in lower case, with `_` between their words.

SECRET_NAME = re.compile(
    r"(?:password|passwd|passphrase|secret|credentials?|webhook(?:_url)?|token"
    r"|(?:\b|_)(?:auth|authorization|bearer|cookie|dsn|pass|pwd)"
    r"|(?:api|access|account|auth|encryption|license|private|secret|signing|subscription|wandb)_?key"
    r")(?:_value)?$"
)
OF_MODEL = re.compile(
    r"(?:\b|_)(?:[be]os|eo[dt]|pad|padding|unk|sep|cls|mask|stop|start|end|special|image|video|audio|blank|placeholder"
    r"|first|second|last|next|new|max|min|num|per|forward|backward|single|two|multi)_(?:token|pass)$"
)
"""Names in which a token is one of a text, and a pass one through a model."""
MAY_BE_SECRET_NAME = re.compile(r"(?:key|token|secret|password|credentials?|(?:\b|_)(?:auth|pat|sas))(?:\b|_)")
RANDOM = re.compile(r"(?=[A-Za-z]*\d)(?=\d*[A-Za-z])[A-Za-z\d]{16}|[\da-f]{8}(?:-[\da-f]{4}){3}-[\da-f]{12}")
SWITCH = re.compile(r"(?i)true|false|none|null")
SPECIAL_TOKEN_OR_PATH = re.compile(r"<.*>|\[.*\]|[~.]*/.*|[^?]*\.[a-z]{2,7}")
OF_ANY_FORM = ("password", "passwd", "passphrase", "secret", "access_key", "api_key")  # endings of names
VARIABLE_PREFIX = "SECRET_"  # of the variable that stands for an option's value
CREDENTIALS = re.compile(
    r"""(?<=://)(?:[^/\s@"\\:]*:[^/\s@"\\]+|[A-Za-z0-9]{20,})(?=@)"""  # a URL's user and password, or its token
    r"|(?<=Bearer )[\w.~+/=-]{8,}"
    r"""|(?i:(?<=[?&]sig=)|(?<=signature=)|(?<=[?&]token=)|(?<=[?&]access_token=)|(?<=[?&]password=))"""
    r"""[^&\s"'\\\[$]+"""  # in a URL's query
    r"|\b(?:hf_|gh[opsu]_|sk-(?![\w-]*\.\w)[\w-]{0,200}?)[A-Za-z0-9]{20}[\w-]*"
    r"|\b(?:github_pat_|glpat-|wandb_v1_|xox[abp]-)[\w-]{20,}|\bA[KS]IA[A-Z0-9]{16}"
)
"""The forms of secrets. None has a quote or a backslash, so JSON stays valid without them."""
SIGNS = (
    "@",
    "=",
    "Bearer ",
    "hf_",
    *(f"gh{kind}_" for kind in "opsu"),
    "sk-",
    "b_pat_",
    "glpat-",
    "wandb_",
    "xox",
    "IA",
)
"""Each form has one of these, and a step's events have none. They are found a hundred times as fast."""
PAIR = re.compile(r"""\b([\w.-]{1,80})["']?(?:=["']?|:\s*["'])([^"'\s,;&}]+)""")  # within a word, as in JSON
COMMON = re.compile(r"(?s).{,7}|[A-Za-z][a-z_]{,14}|[A-Z_]{,15}|[\d.]{,19}")
"""Values that also occur in unrelated text and paths: short ones, plain words and numbers. No text is searched for
them."""


class Word(NamedTuple):
    """A word of a command line: its public beginning, its secret rest, if any, and a variable in place of that."""

    public: str
    secret: str = ""
    variable: str = ""


@lru_cache(maxsize=4096)
def _words_of(name: str) -> str:
    return "_".join(re.findall(r"[a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()))


def is_secret(name: str, value: str = "") -> bool:
    """Return whether an option or variable holds a secret, also with a name such as `+hub.token` or `accessKey`.

    With a name that only may mean one, as `--text_key` may, the value must look random.
    """
    words = _words_of(name)
    if SWITCH.fullmatch(value) or (SPECIAL_TOKEN_OR_PATH.fullmatch(value) and not words.endswith(OF_ANY_FORM)):
        return False
    if name.startswith(VARIABLE_PREFIX) or (SECRET_NAME.search(words) and not OF_MODEL.search(words)):
        return True
    return bool(MAY_BE_SECRET_NAME.search(words) and RANDOM.search(value))


def _secrets_within(value: str) -> list[str]:
    """Return the parts of a value that are secrets, such as a URL's user with its password, and that password alone."""
    forms = CREDENTIALS.findall(value)
    passwords = (form.partition(":")[2] for form in forms)
    return [*forms, *filter(None, passwords), *(part for name, part in PAIR.findall(value) if is_secret(name, part))]


def _secret_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the environment variables that are secrets, or URLs with one, by name."""
    return {
        name: value
        for name, value in sorted(environ.items())
        if name.isascii() and name.isidentifier() and value
        if is_secret(name, value) or (" " not in value and CREDENTIALS.search(value))
    }


def _variables_by_value(environ: Mapping[str, str]) -> dict[str, str]:
    return {value: name for name, value in _secret_variables(environ).items() if not COMMON.fullmatch(value)}


def _any_of(texts: Iterable[str]) -> re.Pattern[str]:
    """Return a pattern whose one group matches the longest of these texts."""
    return re.compile(f"({'|'.join(map(re.escape, sorted(texts, key=len, reverse=True))) or '(?!)'})")


def split_secrets(words: Sequence[str], environ: Mapping[str, str]) -> Iterator[Word]:
    """Split each word of a command line into its public and its secret part."""
    variables = _variables_by_value(environ)
    taken = dict[str, str]()
    for before, word in pairwise(["", *words]):
        option = before if before.startswith("-") and "=" not in before and not word.startswith("--") else ""
        assignment = None if is_secret(option) else re.match(r"([\w.+~-]+)=", word)
        name, value = (assignment[1], word[assignment.end() :]) if assignment else (option, word)
        if value and (is_secret(name, value) or value in variables or _secrets_within(value)):
            first = VARIABLE_PREFIX + ("_".join(re.findall(r"[A-Z0-9]+", name.upper())) or "ARGUMENT")
            names = (f"{first}_{number}".removesuffix("_1") for number in count(1))
            variable = variables.get(value) or next(free for free in names if taken.setdefault(free, value) == value)
            yield Word(word.removesuffix(value), value, variable)
        else:
            yield Word(word)


def secrets_of(words: Sequence[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return the secrets of a command by the names of their variables; those within one are `NAME.1` and so on."""
    of_words = {word.variable: word.secret for word in split_secrets(words, environ) if word.secret}
    wholes = _secret_variables(environ) | of_words
    return wholes | {
        f"{name}.{number}": part
        for name, whole in wholes.items()
        for number, part in enumerate(_secrets_within(whole), start=1)
    }


# -- commands --------------------------------------------------------------------------------------------------


def redacted(words: Sequence[str]) -> list[str]:
    """Return the words of a command line with `SECRET` in place of each secret."""
    pattern = _any_of(_variables_by_value(os.environ))
    return [
        pattern.sub("SECRET", public) + "SECRET" * bool(secret)
        for public, secret, _ in split_secrets(words, os.environ)
    ]


def shell_line(words: Sequence[str]) -> str:
    """Quote words for a shell, with a variable in place of each secret. The shell runs nothing while one is unset."""
    variables = _variables_by_value(os.environ)
    pattern = _any_of(variables)

    def quoted(word: Word) -> str:
        names = variables | {word.secret: word.variable}
        parts = filter(None, [*pattern.split(word.public), word.secret])
        return "".join(f'"${{{names[part]}:?}}"' if part in names else shlex.quote(part) for part in parts) or "''"

    return " ".join(map(quoted, split_secrets(words, os.environ)))


# -- texts -----------------------------------------------------------------------------------------------------


def _escaped(text: str) -> str:
    return json.dumps(text)[1:-1]


ENCODINGS: Mapping[str, Callable[[str], str]] = {
    "": str,
    ":json": _escaped,
    ":json2": lambda text: _escaped(_escaped(text)),
    ":url": lambda text: quote(os.fsencode(text), safe=""),
    ":hex": lambda text: os.fsencode(text).hex(),
    ":base64": lambda text: base64.b64encode(os.fsencode(text)).decode(),
}
"""The ways in which a secret may stand in a text, by the ending of its mark."""
MARK = re.compile(rf"\[elaswave-secret:(\w+(?:\.\d+)?)({'|'.join(ENCODINGS)})\]")
LACKING = (
    "the script held this secret, of which the checkpoint has only the name. Set that environment variable, or give "
    "the script the same option as before"
)


class Secrets:
    """Replaces some secrets in texts by their marks, and marks by secrets.

    Attributes:
        values: by name; of several with one name, the last.
    """

    def __init__(self, named: Sequence[tuple[str, str]]) -> None:
        """Prepare the search for these names' values; a value with several names gets the mark of the first."""
        self.values = dict(named)
        self._marks = {
            encode(value): f"[elaswave-secret:{name}{ending}]"
            for ending, encode in reversed([*ENCODINGS.items()])
            for name, value in reversed(named)
            if not (COMMON.fullmatch(value) or MARK.search(value))
        }
        self._pattern = _any_of(self._marks)

    def hidden(self, text: str) -> str:
        """Return a text with marks in place of these secrets; `revealed` undoes that."""
        return self._pattern.sub(lambda found: self._marks[found[0]], text) if self._marks else text

    def shown(self, text: str) -> str:
        """Return a text for people: also without whatever else has the form of a secret."""
        text = self.hidden(text)
        return CREDENTIALS.sub("SECRET", text) if any(map(text.__contains__, SIGNS)) else text

    def revealed(self, text: str, *, is_json: bool = False, may_lack: bool = False) -> str:
        """Return a text with secrets in place of their marks.

        Raises ConfigError for a mark of an unknown secret, which stays with `may_lack`.
        """

        def value_of(mark: re.Match[str]) -> str:
            name, ending = mark.groups()
            if name not in self.values and not may_lack:
                raise ConfigError("secret", name.partition(".")[0], LACKING)
            return ENCODINGS[ending or ":json" * is_json](self.values.get(name, mark[0]))

        return MARK.sub(value_of, text)


_met = dict[tuple[str, str], None]()  # each name and value that this process has had; a script may unset a variable


def known() -> Secrets:
    """Return the secrets of this process. A script may set variables at any time, so each call looks for changes."""
    undecoded = getattr(os.environ, "_data", os.environ)  # reading that takes a hundredth of the time
    return _known(tuple(undecoded.items()), tuple(sys.orig_argv))


@lru_cache(maxsize=1)
def _known(variables: Sequence[tuple[bytes | str, bytes | str]], words: Sequence[str]) -> Secrets:
    present = secrets_of(words, {os.fsdecode(name): os.fsdecode(value) for name, value in variables})
    _met.update(dict.fromkeys(present.items()))
    return Secrets([*present.items(), *_met, *present.items()])  # the present ones decide both marks and values


def learn(values: Mapping[str, str]) -> None:
    """Add secrets by name to those that this process knows."""
    if values:
        _met.update(dict.fromkeys(values.items()))
        _known.cache_clear()


def learn_settings(settings: Mapping[str, Any], prefix: str = "--") -> None:
    """Add the secrets in a config's nested settings, with the names that they have on a command line."""
    for key, value in settings.items():
        if isinstance(value, Mapping):
            learn_settings(value, f"{prefix}{key}.")
        elif isinstance(value, str) and value:
            learn(secrets_of([f"{prefix}{key}={value}"], {}))
