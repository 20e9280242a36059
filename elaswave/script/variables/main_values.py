"""Numbers and texts that a script changes on the main worker alone, as in `if job.is_main: best = min(best, loss)`.

The main worker tells the others between two steps, so that its successor has them.
"""

import sys
import types
from argparse import Namespace
from collections.abc import Collection, Iterator, Mapping
from operator import is_not
from typing import Any

from elaswave.script.variables import objects
from elaswave.script.variables.objects import LONG_CONTAINER, Reached, is_of_script

VALUES_MAX = 256
TEXT_MAX = 1_000
REPORTED_TYPES = (type(None), bool, int, float, str)


class MainValues:
    def __init__(self) -> None:
        self._of_main: dict[str, Any] = {}  # by path, what the main worker has changed, and this one hasn't
        self._own_before: dict[str, Any] = {}  # what this worker had at these paths then
        self._is_main = False
        self._holders: list[Reached] | None = None  # as they were when the script first asked, since the last step
        self._changed: dict[str, Any] = {}

    def note_question(self, *, is_main: bool) -> None:
        """The script asks whether this is the main worker."""
        if is_main and not self._is_main:
            self._is_main = True
            self._take_over()
        if self._holders is None:
            self._holders = [*_holders()]

    def _take_over(self) -> None:
        of_main = self.state()
        for holder in _holders() if of_main else ():
            for path, value in of_main.items():
                if (name := _name_in(holder, path)) is not None:
                    objects.set_part(holder.thing, name, value)
        self._own_before = _values_at(of_main)

    def report(self) -> dict[str, Any]:
        """Between two steps: what this worker has changed since the script asked."""
        holders = self._holders or []
        self._holders = None
        for before in holders:
            now = _snapshot_of(before.path, before.thing)
            if _differ(before.attributes, now.attributes) or _differ(before.entries or {}, now.entries or {}):
                old = {path: value for path, _, value in before.parts()}
                self._changed |= {path: value for path, _, value in now.parts() if old.get(path, old) is not value}
        reported = [(path, _as_json(value)) for path, value in self._changed.items()] if self._is_main else []
        return dict([(path, value) for path, value in reported if value is not NotImplemented][:VALUES_MAX])

    def learn(self, report: Mapping[str, Any]) -> None:
        """Take the main worker's report, also in that worker."""
        changed = self._changed
        self._changed = {}
        news = {path: value for path, value in report.items() if self._is_main or path not in changed}
        if news:
            self._of_main = dict([*(self._of_main | news).items()][-VALUES_MAX:])
            self._own_before = {
                path: self._own_before[path] for path in self._of_main if path in self._own_before
            } | _values_at(news)

    def state(self) -> dict[str, Any]:
        """The main worker's values, without those that all workers have set anew since."""
        now = _values_at(self._of_main)
        return {path: value for path, value in self._of_main.items() if now.get(path) == self._own_before.get(path)}

    def load(self, state: Mapping[str, Any]) -> None:
        self._of_main = dict(state)
        self._own_before = _values_at(state)
        self._holders = None
        self._changed = {}


def _values_at(paths: Collection[str]) -> dict[str, str]:
    """What this worker has there, as text, so that nan equals nan."""
    parts = (part for holder in (_holders() if paths else ()) for part in holder.parts())
    return {path: repr(_as_json(value)) for path, _, value in parts if path in paths}


def _holders() -> Iterator[Reached]:
    """The script's variables, and the small dicts and objects of its own that these hold."""
    frames = [(name, frame) for name, frame in objects.running_frames() if is_of_script(frame.f_globals["__name__"])]
    for name, root in [("", sys.modules["__main__"]), *frames]:
        yield (variables := _snapshot_of(name, root))
        for variable, thing in variables.attributes.items():
            kind = type(thing)
            is_small_dict = kind is dict and len(thing) <= LONG_CONTAINER
            if is_small_dict or kind in (Namespace, types.SimpleNamespace) or is_of_script(kind.__module__):
                yield _snapshot_of(f"{name}.{variable}" if name else variable, thing)


def _snapshot_of(path: str, thing: Any) -> Reached:
    return Reached(path, thing, dict(thing) if type(thing) is dict else None, objects.attributes_of(thing))


def _differ(before: Any, now: Any) -> bool:
    return len(before) != len(now) or any(map(is_not, before.values(), now.values()))


def _as_json(value: Any) -> Any:
    """NotImplemented for what isn't told. A number of numpy or a loss on the host counts as the float that it is."""
    if type(value) in REPORTED_TYPES:
        return value if type(value) is not str or len(value) <= TEXT_MAX else NotImplemented
    is_number = getattr(type(value), "__module__", "") in ("numpy", "torch") and getattr(value, "ndim", None) == 0
    if is_number and getattr(value, "is_cpu", True) and type(number := value.item()) in REPORTED_TYPES:
        return number
    return NotImplemented


def _name_in(holder: Reached, path: str) -> str | objects.Key | None:
    """How a holder has the part with this path, or would have it; None if it is another one's."""
    for own_path, name, _ in holder.parts():
        if own_path == path:
            return name
    beginning = f"{holder.path}." if holder.path else ""
    name = path.removeprefix(beginning)
    return name if path.startswith(beginning) and name.isidentifier() and holder.entries is None else None
