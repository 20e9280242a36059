"""Rehearses the start of a worker: opens the data, and creates the objects of the user's own code.

That happens once, before any worker starts. The user's code runs in a separate process, which may import anything.
"""

import contextlib
import os
import signal
import subprocess
import sys
from collections.abc import Callable
from multiprocessing.connection import Connection, Pipe

from elaswave.base.child_process import ChildProcess
from elaswave.base.clock import Deadline
from elaswave.base.log import log
from elaswave.base.plugins import import_named
from elaswave.config import Config
from elaswave.config.loading import names_user_code, trained_sources
from elaswave.config.training import Source
from elaswave.engines.pipeline.data import sources
from elaswave.engines.pipeline.data.job_files import key_of
from elaswave.engines.pipeline.data.listing import briefly
from elaswave.errors import ConfigError
from elaswave.launch import bootstrap
lazy from elaswave.engines.pipeline.data.dataset import build_dataset
lazy from elaswave.engines.pipeline.layers.layers import Layers
lazy from elaswave.engines.pipeline.models.build import build_model
lazy from elaswave.engines.pipeline.optimizer.groups import configured_groups
lazy from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
lazy from elaswave.engines.pipeline.optimizer.schedules import schedule_of

QUIET_S = 3.0  # after this time, a message says what the command waits for
USER_CODE_TIMEOUT_S = 120.0  # timeout for the user's own code; after it the job starts without the result
EXIT_TIMEOUT_S = 5.0
SHORT_TEXT_BYTES = 1 << 20  # are tokenized in about the time that another process takes to start
READING = "reading the data of the config once, before the workers start"
TESTING = "testing the classes of the config once, before the workers start"
Trial = Callable[[Config], None]
AS_IN_A_WORKER = {"RANK": "0", "LOCAL_RANK": "0", "WORLD_SIZE": "1", "LOCAL_WORLD_SIZE": "1"}


def rehearse(config: Config, say: Callable[[str], None]) -> None:
    """Try the config's data and classes once, and raise ConfigError for an error that every worker would have.

    `say` prints a line.
    """
    sources.check_untrained(config)
    _open_sources(config, are_slow=False)
    if any(_is_slow(config, source) for source in sources.file_sources(config)):
        _try_out_in_child(_tokenize, config, None, lambda: say(READING))
    if names_user_code(config) or config.optimizer.groups:
        _try_out_in_child(try_out, config, USER_CODE_TIMEOUT_S, lambda: say(TESTING))


def _is_slow(config: Config, source: Source) -> bool:
    """Return whether opening data of this source imports large packages, or may take long."""
    if source.kind == "text" and config.data.tokenizer:
        return sum(file.stat().st_size for file in sources.files_in(config, source)) > SHORT_TEXT_BYTES
    return source.kind == "datasets"


def _tokenize(config: Config) -> None:
    """Open the sources that may take long, as every worker will; the cache keeps their tokens for the workers."""
    _open_sources(config, are_slow=True)


def _open_sources(config: Config, *, are_slow: bool) -> None:
    """Open either the slow sources or the others; one that several blends have is opened once."""
    distinct = dict[object, Source]()
    for source in sources.file_sources(config):
        distinct.setdefault((key_of(config, source), source.weight is None), source)
    with briefly(log.warning) as tell:
        for source in distinct.values():
            if _is_slow(config, source) == are_slow:
                sources.open_source(config, source, tell)


def _try_out_in_child(trial: Trial, config: Config, patience_s: float | None, say_why: Callable[[], None]) -> None:
    """Run `trial` in a new process, and raise its ConfigError. Give up silently after `patience_s`, if set."""
    here, there = Pipe()
    with there:  # no process of `multiprocessing`, for which Python waits at its exit even if it can't be killed
        command = [sys.executable, "-m", __name__, str(there.fileno())]
        child = ChildProcess(subprocess.Popen(command, stdin=subprocess.DEVNULL, pass_fds=[there.fileno()]))
    error = None
    try:
        with here, contextlib.suppress(EOFError, ConnectionError):  # it has died; the workers will report the error
            here.send((trial, config))
            if not here.poll(QUIET_S):
                say_why()
            error = here.recv() if here.poll(patience_s) else None
        child.wait(Deadline(EXIT_TIMEOUT_S))
    finally:
        child.kill()
    if error is not None:
        raise error


def _child_main(parent: Connection) -> None:
    """Run the trial that the parent sends with its config, and answer with the ConfigError, or None.

    As in workers, `python -m` lets the user's modules be imported from the working directory.
    """
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    bootstrap.die_with_parent(os.getppid())
    trial, config = parent.recv()
    os.environ.update(AS_IN_A_WORKER | {"HF_DATASETS_DISABLE_PROGRESS_BARS": "1"})
    config_error = None
    try:
        trial(config)
    except ConfigError as error:
        config_error = error
    except Exception:  # the code may only work inside a job
        config_error = None
    parent.send(config_error)


def _try_groups(config: Config) -> None:
    """Match the config's parameter groups with the names of the model's parameters."""
    layers = Layers(build_model(config.model, config.training.seed), seed=config.training.seed)
    configured_groups(config.optimizer, layers.parameter_table, optimizer_maker(config.optimizer))


def try_out(config: Config) -> None:
    """Create the config's data and objects, as every worker does at its start; raises any error of the user's code."""
    for key, names in (("run.loggers", config.run.loggers), ("run.callbacks", config.run.callbacks)):
        for name in names:
            import_named(key, name, ())
    if config.training.convert:
        import_named("training.convert", config.training.convert, ())
    if ":" in config.optimizer.name + config.optimizer.scheduler:
        optimizer_maker(config.optimizer)
        schedule_of(config)
    if ":" in config.model.name:
        build_model(config.model, config.training.seed)
    if config.optimizer.groups:
        _try_groups(config)
    if any(":" in source.kind for source in trained_sources(config)):
        build_dataset(config)


if __name__ == "__main__":
    _child_main(Connection(int(sys.argv[1])))
