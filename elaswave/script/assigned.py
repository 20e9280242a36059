"""Gives attributes other values for a while."""

from collections.abc import Generator
from contextlib import contextmanager


@contextmanager
def assigned(owner: object, **attributes: object) -> Generator[None]:
    """Set existing attributes of an object in this context, and give them their earlier values afterwards."""
    before = {name: getattr(owner, name) for name in attributes}
    for name, value in attributes.items():
        setattr(owner, name, value)
    try:
        yield
    finally:
        for name, value in before.items():
            setattr(owner, name, value)
