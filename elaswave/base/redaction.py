"""Finds the secrets in a command line, so that none is printed, stored or sent.

A secret is known by its option's name, by its form, or as the value of an environment variable with such a name.
"""

import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

SECRET_WORDS = frozenset({"auth", "authorization", "bearer", "cookie", "dsn", "key", "pass", "pat", "pwd", "sas"})
SECRET_ENDINGS = (
    *("accesskey", "apikey", "credential", "credentials", "passphrase", "passwd", "password", "privatekey", "secret"),
    *("secretkey", "token", "webhook"),
)
"""These also count at the end of a longer word, as in `hftoken`."""
CREDENTIALS = re.compile(
    r"(?<=://)[^/\s@]+(?=@)"  # a URL's user and password
    r"|(?<=Bearer )\S+"
    r"|(?i:(?:(?<=[?&]sig=)|(?<=signature=)|(?<=token=)|(?<=password=))[^&\s]+)"  # in a URL's query
    r"|\b(?:hf_|gh[opsu]_)[A-Za-z0-9]{20,}|\b(?:github_pat_|glpat-|sk-|xox[abp]-)[\w-]{20,}|\bA[KS]IA[A-Z0-9]{16}"
    r"""|(?i:["'](?:\w*_)?(?:key|password|secret|token)["']\s*:\s*["'][^"']+)"""  # in JSON
)
SECRET_LENGTH_MIN = 6  # a shorter value, such as that of a switch, also occurs in unrelated text


class Word(NamedTuple):
    """A word of a command line: its public beginning, its secret rest, if any, and a variable in place of that."""

    public: str
    secret: str = ""
    variable: str = ""


def is_secret(name: str) -> bool:
    """Return whether a word of a name marks a secret, also in forms such as `+hub.token` and `accessKey`."""
    words = re.split(r"[^a-z]+", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower())
    return any(word in SECRET_WORDS or word.endswith(SECRET_ENDINGS) for word in words)


def secret_variables(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the names of the environment variables that hold secrets, by value. `PWD` and other paths are none."""
    return {
        value: name
        for name, value in environ.items()
        if name.isidentifier() and is_secret(name) and len(value) >= SECRET_LENGTH_MIN and not os.path.isabs(value)
    }


def split_secrets(words: Sequence[str], environ: Mapping[str, str]) -> Iterator[Word]:
    """Split each word of a command line into its public and its secret part."""
    variables = secret_variables(environ)
    for before, word in pairwise(["", *words]):
        option = before if before.startswith("-") and "=" not in before and not word.startswith("--") else ""
        assignment = None if is_secret(option) else re.match(r"([\w.+~-]+)=", word)
        name, value = (assignment[1], word[assignment.end() :]) if assignment else (option, word)
        if value and (is_secret(name) or value in variables or CREDENTIALS.search(value)):
            variable = "_".join(["SECRET", *re.findall(r"[A-Z0-9]+", name.upper())])
            yield Word(word.removesuffix(value), value, variables.get(value, variable))
        else:
            yield Word(word)


def redacted(words: Sequence[str]) -> list[str]:
    """Return the words of a command line with `SECRET` in place of each secret."""
    return [word.public + "SECRET" * bool(word.secret) for word in split_secrets(words, os.environ)]


def shell_line(words: Sequence[str]) -> str:
    """Quote words for a shell, with a variable in place of each secret. The shell runs nothing while one is unset."""
    return " ".join(
        shlex.quote(word.public) * bool(word.public) + f'"${{{word.variable}:?}}"'
        if word.secret
        else shlex.quote(word.public)
        for word in split_secrets(words, os.environ)
    )
