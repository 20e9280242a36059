"""Fills the HTML templates of the package. They escape every value that is no `Markup`."""

from typing import NamedTuple

import jinja2

from elaswave.base.formatting import counted, duration

_TEMPLATES = jinja2.Environment(
    loader=jinja2.PackageLoader("elaswave", ""),
    autoescape=True,
    undefined=jinja2.StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
_TEMPLATES.filters.update(counted=counted, duration=duration)


class Tile(NamedTuple):
    """A key figure at the top of a page."""

    name: str
    value: str
    about: str = ""
    tone: str = ""  # `good`, `bad` or empty


def render(template: str, **values: object) -> str:
    """Return the text of a template, which is named by its path within the package."""
    return _TEMPLATES.get_template(template).render(values)
