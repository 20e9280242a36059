"""Workers that decide whether to wait for a replacement by given times, whatever the speed of this machine.

`python -m support.given_times WORDS...` runs the module that `MODULE` names.
"""

import os
import runpy

from elaswave.core.replacements import NOT_MEASURED, Timings

MODULE = "GIVEN_TIMES_MODULE"
KNOWN_AT_START = "GIVEN_TIMES_KNOWN_AT_START"  # else the arrival is known once a replacement has arrived
STEP_US = 1000_000_000
ARRIVAL_US = 60_000_000
"""A step is so long that waiting always pays, and the wait is long enough for any machine."""

measured_row = Timings.row


def given_row(self: Timings, step: int) -> list[int]:
    last_step, _, shrink_us, admit_us, arrival_us = measured_row(self, step)
    is_known = arrival_us != NOT_MEASURED or KNOWN_AT_START in os.environ
    return [last_step, STEP_US, shrink_us, admit_us, ARRIVAL_US if is_known else NOT_MEASURED]


if __name__ == "__main__":
    Timings.row = given_row
    runpy.run_module(os.environ[MODULE], run_name="__main__", alter_sys=True)
