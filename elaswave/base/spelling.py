"""Finds the name that a user has probably meant by a misspelled one."""

from collections.abc import Iterable
from difflib import get_close_matches


def normalized_name(name: str) -> str:
    """Of a column, which is found without regard to case and spaces."""
    return name.strip().casefold()


def closest_name(word: str, known: Iterable[str]) -> str:
    """The known name most similar to a word, if any; those with the same last part after a dot are preferred."""
    names = {_normalized(name): name for name in known}
    word = _normalized(word)
    ending = word.rpartition(".")[2]
    same_ending = [name for name in names if name.rpartition(".")[2] == ending]
    matches = get_close_matches(word, same_ending, n=1, cutoff=0) or get_close_matches(word, names, n=1)
    return names[matches[0]] if matches else ""


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """`did you mean ...? `, or an empty text when no known name is similar."""
    name = closest_name(word, known)
    return f"did you mean {name}? " if name else ""


def _normalized(name: str) -> str:
    return name.lower().replace("-", "_")
