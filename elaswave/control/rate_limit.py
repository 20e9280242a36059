"""Limits how many complaints about one worker are passed on, as all workers of a job may send the same one (pure)."""

from collections import Counter
from dataclasses import dataclass, field


@dataclass(slots=True)
class RateLimit:
    """A limit of `count` complaints about each worker in a window of `window_s`."""

    count: int
    window_s: float
    _window_ends_at: float = float("-inf")
    _counts: Counter[str] = field(default_factory=Counter)

    def allows(self, now: float, worker_id: str) -> bool:
        """Count a complaint about a worker, and return whether it is within the limit."""
        if now >= self._window_ends_at:
            self._window_ends_at = now + self.window_s
            self.reset()
        self._counts[worker_id] += 1
        return self._counts[worker_id] <= self.count

    def reset(self) -> None:
        self._counts.clear()
