"""Accounts for each key of another library's config (pure)."""

from collections.abc import Container, Mapping
from typing import Any

from elaswave.errors import ConfigError, NotElastic

AUTO = "auto"  # in a framework's config: the framework fills in its own value
NOT_SUPPORTED = "has no counterpart in elastic training"
TRUTH = dict.fromkeys(("1", "true", "yes", "y", "on"), True) | dict.fromkeys(("0", "false", "no", "n", "off"), False)


def is_off(value: Any) -> bool:
    """Return whether a value turns its feature off: false, none, an integer of at most 1, or a disabled block."""
    if isinstance(value, Mapping):
        return not value or value.get("enabled") is False or value.get("device") == "none"
    if isinstance(value, int) and not isinstance(value, bool):
        return value <= 1
    return value in (None, False, "none")


class Keys:
    """The keys of a config. Each is taken by its reader, known to change no result, or refused: none gets lost.

    Args:
        source: the prefix of a key in messages, such as "fsdp_config.".
    """

    def __init__(self, config: Any, source: str) -> None:
        if not isinstance(config, Mapping):
            raise ConfigError(source.rstrip("."), config, "must be a JSON object")
        self._left = {key: value for key, value in config.items() if value is not None}
        self._source = source

    def take(self, *names: str, default: Any = None) -> Any:
        """Remove these synonymous keys, and return the first given value that isn't "auto", or else `default`."""
        values = [self._left.pop(name) for name in names if name in self._left]
        return next((value for value in values if value != AUTO), default)

    def flag(self, *names: str) -> bool | None:
        """Take a boolean key and return its value, or None if it isn't given.

        Text such as "yes" counts too, as environment variables and some JSON files have booleans as text.
        """
        value = self.take(*names)
        if value is not None and str(value).lower() not in TRUTH:
            raise self.error(names[0], value, "use true or false")
        return None if value is None else TRUTH[str(value).lower()]

    def number(self, name: str, kind: type = int) -> Any:
        """Take a numeric key and return its value as a `kind`, or None if it isn't given."""
        value = self.take(name)
        try:
            return None if value is None else kind(float(value))
        except TypeError, ValueError, OverflowError:
            raise self.error(name, value, "use a number") from None

    def section(self, name: str) -> Keys:
        """Take a nested block and return its keys. A missing block counts as empty."""
        return Keys(self.take(name, default={}), f"{self._source}{name}.")

    def error(self, name: str, value: Any, why: str) -> ConfigError:
        return ConfigError(f"{self._source}{name}", value, why)

    def refusal(self, name: str, value: Any, reason: str, remedy: str) -> NotElastic:
        """Create the error for a key whose value is valid in the other library, but can't be trained elastically."""
        return NotElastic(f"{self._source}{name}", value, reason, remedy)

    def finish(self, without_effect: Container[str]) -> tuple[str, ...]:
        """Reject the config's unsupported keys that no `take` has consumed, and return the names of the harmless ones.

        Raises NotElastic, which names all keys that turn something on and are not in `without_effect`.
        """
        refused = [
            key
            for key, value in self._left.items()
            if key not in without_effect and not is_off(value) and TRUTH.get(str(value).lower(), True)
        ]
        if refused:
            others = f"; likewise {', '.join(refused[1:])}" if refused[1:] else ""
            raise self.refusal(refused[0], self._left[refused[0]], NOT_SUPPORTED, f"remove it{others}")
        return tuple(f"{self._source}{key}" for key in self._left)
