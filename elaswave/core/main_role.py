"""Whether the job has a main worker that has run the script's setup. `main_worker` acts when it has none.

```
              a view names a main worker                  it is gone, and no successor comes
NOT_NAMED  ------------------------------>  NAMED  ------------------------------------------>  LACKING
                                              ^                                                    |
                                              +---- no restart is possible: a survivor takes over -+
```

Usually, LACKING ends with a restart of all workers. A new worker that has seen no view with a main worker learns of
that state from the others. `launch/worker/successor.py` tells what the setup is, and what this process has run of it.
"""

from collections.abc import Sequence
from typing import NamedTuple

from elaswave.base.topology import View
from elaswave.launch.worker import successor


class MainReport(NamedTuple):
    """What one member says about the main worker in a recovery."""

    was_named: bool  # one of its views has named a main worker, which only a successor can replace
    has_setup: bool  # it has run the script's setup as the main worker


class MainRole:
    """What one worker knows about the job's main worker.

    Attributes:
        is_lacking: all members have agreed that the main worker is gone, no successor comes, and no member has its
            setup.
    """

    def __init__(self) -> None:
        self._was_named = False
        self.is_lacking = False

    def end_setup(self) -> None:
        """Record that the script has come to a step, so its questions for the main worker need no successor."""
        successor.setup.is_running = False

    def note_view(self, view: View) -> None:
        self._was_named |= bool(view.main)

    def report(self) -> MainReport:
        return MainReport(self._was_named, successor.has_main_setup())

    def agree_on(self, view: View, reports: Sequence[MainReport]) -> None:
        """Decide from the reports of all members of a view whether the job lacks its main worker.

        A view names the main worker also while its successor is on the way.
        """
        is_needed = any(report.was_named for report in reports)
        self.is_lacking = is_needed and not (view.main or any(report.has_setup for report in reports))

    def review_wait(self, *, is_in_vain: bool) -> None:
        """Take the result of one round of the members' joint wait for a successor."""
        self.is_lacking = is_in_vain

    def go_on_without_setup(self) -> None:
        """Record that a survivor is the main worker from now on, although it has not run the setup as that."""
        self.is_lacking = False
