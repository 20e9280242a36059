"""Signals to the process of pytest itself."""

import os
import signal
from unittest import mock


def signal_this_process(number: int) -> None:
    """Raise a signal here, and run its handler. The test fails where the signal would end this process."""
    handler = signal.getsignal(number)
    assert callable(handler), "nothing handles the signal"
    assert handler is not signal.default_int_handler, "nothing handles the signal"
    with mock.patch.object(os, "kill", side_effect=AssertionError("the handler would end this process")):
        signal.raise_signal(number)
