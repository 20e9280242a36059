"""Runs a command whose processes get no pidfds."""

import os
import platform
import sys

from support.poor_machine import CALLS, forbid

if __name__ == "__main__":
    forbid([CALLS[platform.machine()]["pidfd_open"]])
    os.execv(sys.argv[1], sys.argv[1:])
