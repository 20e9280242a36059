"""The `elaswave` command: imports the subcommand's module, and passes the remaining arguments to it.

A subcommand `x` is the module `elaswave.cli.x`, or the lab's `elaswave.lab.cli.x`, with `run(argv) -> int`. It is
imported only when it is called, so that commands without torch start fast. `run` raises ConfigError for wrong use,
before anything has been started, and another ElasWaveError if it can't be done.
"""

import importlib
import io
import os
import sys
from collections.abc import Sequence
from types import ModuleType

from elaswave.base import linux
from elaswave.base.plugins import LAB, lab_table
from elaswave.base.processes import end_as_first_process
from elaswave.base.spelling import did_you_mean
from elaswave.base.version import VERSION
from elaswave.errors import ConfigError, ElasWaveError

COMMANDS = {
    "run": "run your training script on this machine; failed workers are replaced",
    "launch": "the same for a config instead of a script",
    "inject": "inject faults into a running job",
    "demo": "train, kill a worker, and compare with a run without faults",
    "top": "show a live job on the terminal, rank by rank",
    "serve": "show a live job as a web page, with metrics for Prometheus",
    "verify": "check that two runs are bitwise identical in every step",
    "check": "check that a run has kept all guarantees",
    "report": "show how a run ended, and what happened in it",
    "export": "write a checkpoint's parameters as a safetensors file",
    "plan": "show whether a model fits, or how a job would continue without some workers",
    "doctor": "check whether this machine can run jobs, with remedies",
    **lab_table("COMMANDS"),
}
START_WORKERS = ("run", "launch", "demo", "bench")
NEED_LINUX = (*START_WORKERS, "inject", "doctor")

EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130


def usage() -> str:
    width = max(map(len, COMMANDS)) + 2
    listed = "\n".join(f"  {name:<{width}}{text}" for name, text in COMMANDS.items())
    return f"""usage: elaswave COMMAND [ARGUMENTS]

Fault-tolerant, elastic training for PyTorch, with bitwise identical results.

commands:
{listed}

  elaswave COMMAND --help     options of a command
  elaswave --version          the version

On several machines, or with a scheduler, start torchrun on each machine:

  torchrun --rdzv-backend=elaswave --rdzv-endpoint=HOST:PORT[,HOST:PORT] \\
      --nnodes=MIN:MAX --nproc-per-node=N --max-restarts=1000 \\
      SCRIPT [ARGUMENTS]      # or: -m elaswave.train --config CONFIG"""


def main(argv: Sequence[str] | None = None) -> int:
    """Run one command; returns the exit status: 0 done, 1 failed, 2 wrong use, 130 interrupted."""
    if argv is None:
        _escape_unwritable_characters()
        end_as_first_process()
    try:
        status = _dispatch(list(sys.argv[1:] if argv is None else argv))
        sys.stdout.flush()
    except ConfigError as error:
        return _fail(str(error), EXIT_USAGE)
    except ElasWaveError as error:
        return _fail(str(error), EXIT_FAILED)
    except KeyboardInterrupt:
        # If the interrupt came out of an `exec` of text, as in every dataclass, Python remembers it until the next
        # `exec`: under `python -m` the process would end by the signal instead of with this status.
        exec("")
        return EXIT_INTERRUPTED
    except BrokenPipeError:  # the reader of the output, such as head, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # the interpreter flushes stdout at exit
        return EXIT_FAILED
    return status


def _escape_unwritable_characters() -> None:
    """Let the standard streams write characters that their encoding lacks."""
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper):
            stream.reconfigure(errors="backslashreplace")


def _dispatch(words: list[str]) -> int:
    """Run the subcommand that the first word names, if this system supports it, and return the exit status."""
    if not words or words[0] in ("-h", "--help", "help"):
        print(usage())
        return 0 if words else EXIT_USAGE
    if words[0] in ("--version", "-V", "version"):
        print(f"elaswave {VERSION}")
        return 0
    name, *rest = words
    if name not in COMMANDS:
        return _fail(
            f"unknown command '{name}'; {did_you_mean(name, COMMANDS)}use one of {', '.join(COMMANDS)}", EXIT_USAGE
        )
    if name in NEED_LINUX:
        linux.require_linux()
    if name in START_WORKERS:
        linux.require_memfd()
    if name == "bench":
        linux.require_pidfd()
    return int(module_of(name).run(rest))


def module_of(name: str) -> ModuleType:
    package = LAB if name in lab_table("COMMANDS") else "elaswave"
    return importlib.import_module(f"{package}.cli.{name}")


def _fail(message: str, status: int) -> int:
    print(f"elaswave: error: {message}", file=sys.stderr)
    return status


if __name__ == "__main__":
    sys.exit(main())
