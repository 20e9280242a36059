"""Attributes that DeepSpeed would have given to some objects of a class. Their copies and pickles don't get them."""

from collections.abc import Callable, Container
from dataclasses import dataclass
from functools import cache
from typing import Any, NoReturn

from elaswave.errors import NotElastic

NOT_OFFERED = ("needs DeepSpeed's own engine", "see docs/fsdp.md for what works, or set ELASWAVE_OWN_PROCESSES=1")


@dataclass(frozen=True, eq=False)
class _Attribute:
    """A descriptor whose value is `value_of(instance)`, and which only the instances in `owners` have."""

    name: str
    owners: Container[Any]
    value_of: Callable[[Any], Any]

    def __get__(self, instance: Any, _: type | None = None) -> Any:
        if instance is None or instance not in self.owners:
            raise AttributeError(self.name)
        return self.value_of(instance)


def add_attribute(kind: type, name: str, owners: Container[Any], value_of: Callable[[Any], Any]) -> None:
    """Add a computed attribute to a class, which only the `owners` have; an attribute of their own takes precedence."""
    _hide_from_others(kind)
    setattr(kind, name, _Attribute(name, owners, value_of))


@cache
def _hide_from_others(kind: Any) -> None:
    """Make `dir` list the added attributes only for their owners, as `torch.compile` reads every name that it lists."""
    plain_dir = kind.__dir__

    def names_of(instance: Any) -> list[str]:
        added = (value for value in vars(kind).values() if isinstance(value, _Attribute))
        lacking = {attribute.name for attribute in added if instance not in attribute.owners} - vars(instance).keys()
        return [name for name in plain_dir(instance) if name not in lacking]

    kind.__dir__ = names_of


def refuse_call(name: str, _owner: Any = None) -> Callable[..., NoReturn]:
    """Return a function that raises NotElastic, in place of DeepSpeed's function of this name."""

    def refuse(*_: Any, **__: Any) -> NoReturn:
        raise NotElastic("deepspeed", name, *NOT_OFFERED)

    return refuse
