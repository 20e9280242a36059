"""Methods that a library assigns to a framework's class, where that name now leads to the elastic one.

`Trainer.evaluation_loop = patched` is meant to replace the framework's method, but would hide the elastic one. So it
moves to the framework's class, where the elastic method calls it. If it calls what it has found under that name, it
reaches the method that it has replaced there.
"""

import inspect
from collections.abc import Callable
from contextvars import ContextVar
from functools import wraps
from typing import Any

Method = Callable[..., Any]

ENTRIES = ("__init__", "train")  # these move the others; a method that hides one of them ends in an error


class Override:
    """A method that an `elastic` class inherits from elaswave, in place of that of the `plain` one."""

    def __init__(self, plain: type, elastic: type, name: str) -> None:
        """Begin to watch for assignments to the method `name` of `elastic`, which libraries take for `plain`."""
        self._plain = plain
        self._elastic = elastic
        self.name = name
        self._method = getattr(elastic, name)
        self._owner = ContextVar[object](name, default=None)  # the instance whose assigned method is running
        self._offered = self._offer()

    def _offer(self) -> Method:
        """Install and return the elastic class's method that a library finds, and may wrap, when it patches that class.

        It normally calls elaswave's override. When the library's patch calls it as "the original", it calls the
        framework's method instead; otherwise patch and override would call each other for ever.
        """
        replaced = getattr(self._plain, self.name)

        @wraps(self._method)
        def offered(instance: Any, /, *args: Any, **options: Any) -> Any:
            method = replaced if self._owner.get() is instance else self._method
            return method(instance, *args, **options)

        setattr(self._elastic, self.name, offered)
        return offered

    def move_assigned(self) -> bool:
        """Move a method that a library has assigned to the elastic class to the plain class.

        Return whether there was such a method.
        """
        assigned = getattr(self._elastic, self.name)
        if assigned is self._offered:
            return False

        @wraps(assigned)
        def moved(instance: Any, /, *args: Any, **options: Any) -> Any:
            token = self._owner.set(instance)
            try:
                return assigned(instance, *args, **options)
            finally:
                self._owner.reset(token)

        setattr(self._plain, self.name, moved)
        self._offered = self._offer()
        return True


_overrides = list[Override]()


def watch_assignments(plain: type, elastic: type) -> None:
    """Begin to watch for assignments to the methods that `elastic` inherits from other bases than `plain`."""
    for name, method in inspect.getmembers_static(plain, inspect.isfunction):
        if name not in (*ENTRIES, *vars(elastic)) and getattr(elastic, name) is not method:
            _overrides.append(Override(plain, elastic, name))


def move_assigned_methods() -> list[str]:
    """Move the methods that libraries have assigned to elastic classes to the plain ones, and return their names.

    Call this before an elastic class is used.
    """
    return [override.name for override in _overrides if override.move_assigned()]
