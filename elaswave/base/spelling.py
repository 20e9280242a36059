"""Finds the name that a user has probably meant by a misspelled one."""

from collections.abc import Iterable
from difflib import get_close_matches


def normalized_name(name: str) -> str:
    """Return a column's name in a form that ignores case and surrounding spaces, for comparisons."""
    return name.strip().casefold()


def closest_name(word: str, known: Iterable[str]) -> str:
    """Return the known name that is most similar to a word, or an empty text if none is similar.

    Names with the same last part after a dot are preferred.
    """
    names = {_normalized(name): name for name in known}
    word = _normalized(word)
    ending = word.rpartition(".")[2]
    same_ending = [name for name in names if name.rpartition(".")[2] == ending]
    matches = get_close_matches(word, same_ending, n=1, cutoff=0) or get_close_matches(word, names, n=1)
    return names[matches[0]] if matches else ""


def did_you_mean(word: str, known: Iterable[str]) -> str:
    """Return `did you mean ...? ` with the closest known name, or an empty text when none is similar."""
    name = closest_name(word, known)
    return f"did you mean {name}? " if name else ""


def _normalized(name: str) -> str:
    return name.lower().replace("-", "_")
