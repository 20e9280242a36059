"""Starts a process that dies with its parent: `python -m elaswave.launch.start MODULE ARGS...` runs any module so.

When torchrun's agent could not be replaced, the process that torchrun started becomes a supervisor here, and its child
is the worker.
"""

import contextlib
import gc
import importlib
import os
import runpy
import signal
import sys

from elaswave.launch.bootstrap import SUPERVISE, SUPERVISED, die_with_parent, without_garbage_collection
lazy from elaswave.launch import supervise


def start() -> None:
    """Make this process die with its parent, and turn it into a supervisor if the agent has asked for one.

    Call this in the main thread before importing torch. A supervisor never returns.
    """
    die_with_parent()
    if os.environ.get(SUPERVISE) == "1" and os.environ.get(SUPERVISED) != "1":
        sys.exit(supervise.Supervisor([sys.executable, *sys.orig_argv[1:]]).run())


def main() -> None:
    """Run the module that the command line names as `__main__`, in a process that dies with its parent."""
    if len(sys.argv) < 2:
        sys.exit("usage: python -m elaswave.launch.start MODULE [ARGUMENTS]")
    start()
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # ends an agent without a traceback, until it has workers to tell
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    sys.argv = sys.argv[1:]
    if package := sys.argv[0].rpartition(".")[0]:
        with without_garbage_collection(), contextlib.suppress(ImportError):  # which is raised again below
            importlib.import_module(package)
            gc.freeze()  # or the next collections would each go through all that was imported
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main()
