"""A module with a state, which `lazy_script.py` imports in its third step."""

from collections import deque

recent = deque(maxlen=3)


def note(loss):
    recent.append(loss)
    return sum(recent)
