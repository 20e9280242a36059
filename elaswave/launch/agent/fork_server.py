"""The fork server: a process that imports what the workers need, and forks them within milliseconds.

`import torch` takes seconds. The fork server does it once, and workers share its memory. They become children of the
agent, as if it had started them.

If the agent's own environment is that of the workers, the fork server is a fork of the agent, which has imported torch.
Otherwise, for example with a plain torchrun, it is a new process. It outlives an agent that was killed for a moment, to
end what the workers have started: they die with the agent, but their own processes don't.

The fork server refuses to fork where a new interpreter would import something else: if the script or the worker's
environment sets a variable that is read during the imports, or if an import has started a thread or used an
accelerator. Then the agent starts the worker itself.
"""

import atexit
import contextlib
import ctypes
import gc
import importlib
import os
import select
import signal
import socket
import subprocess
import sys
import threading
import typing
import weakref
from collections.abc import Generator, KeysView, Mapping, Sequence
from pathlib import Path
from types import CodeType
from typing import Any, ClassVar, NoReturn

lazy import numpy
lazy import torch

from elaswave.base.child_process import ChildProcess
from elaswave.base.fork_channel import receive_message, send_message
from elaswave.base.patches import Patch
from elaswave.base.process_watch import ProcessWatch
from elaswave.base.processes import fork_with_threads, is_readable, kill_session, parent_pid
from elaswave.launch import bootstrap
from elaswave.launch.agent import started_script
from elaswave.launch.agent.started_script import PROGRESS, PYTHON, UNKNOWN_VARIABLE, StartedScript
from elaswave.launch.launch_settings import COUNTS_WITH_NVML
from elaswave.launch.worker import exit_report, hidden_output, late_compiler, semaphores
from elaswave.launch.worker.exit_report import NODE_SOCKET
from elaswave.launch.worker.sandbox_hooks import FOLDER_VARIABLE
lazy from elaswave.launch.agent.gpu_questions import answering_capability

FORK_SERVER = Patch(
    name="fork-server",
    replaces=("os:environ.__class__", "typing:_SpecialForm.__getitem__"),
    reads=("weakref:finalize._registry",),
    reason=(
        "Workers are forks of a process that has imported their libraries. It notes which variables these imports "
        "read, keeps the order of unions as a new interpreter would, and spares workers the slow exit of torch."
    ),
    tested="python",
    switch="`ELASWAVE_FORK_SERVER=0`: each worker starts an interpreter.",
)

PRELOADED_MODULES = (
    "torch",
    "elaswave.handles",
    "elaswave.core.session",
    "elaswave.core.joining",
    "elaswave.faults.injector",
    "elaswave.engines.pipeline.handles.optimizer",
    "elaswave.engines.pipeline.models.build",
)
"""What every worker needs, also that of a config."""
SCRIPT_MODULES = ("elaswave.launch.unedited.hooks", "elaswave.job", "elaswave.engines.loop.engine", PROGRESS)
"""What the workers of scripts need besides."""
EARLY_PREFIXES = (
    *("FX_", "KINETO_", "PYTHON", "PYTORCH_", "TORCH"),
    *("ATEN_", "DNNL_", "GOMP_", "KMP_", "MKL_", "OMP_", "ONEDNN_", "OPENBLAS_"),
    *("GLIBC_", "LD_", "MALLOC_"),
)
"""Prefixes of variables that are read when Python starts, or when torch and its libraries are loaded."""
LATE_PREFIXES = ("TORCHELASTIC_", "TORCH_ELASTIC_", "TORCH_NCCL_")
"""Prefixes of variables that are read later, although `EARLY_PREFIXES` matches them."""
AGENT_ENDS_S = 1.0  # within this time a killed agent is gone, after its workers
PID_BYTES = 4
SIGNAL_HANDLERS = {
    signal.SIGINT: signal.default_int_handler,
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGHUP: signal.SIG_DFL,
    signal.SIGUSR1: signal.SIG_DFL,
}
"""Python's default handlers of these signals."""
_ARG_START = 45  # indices of fields of /proc/self/stat, counted from the state
_ARG_END = 46
STARTS_MAX = 3
IMPORT_TIMEOUT_S = 120.0
FORK_TIMEOUT_S = 15.0
_PR_SET_CHILD_SUBREAPER = 36

_environment_at_fork: dict[str, str] = {}  # of a forked program, for which the kernel shows that of its server


class _WatchedEnvironment(type(os.environ)):  # type: ignore[misc]
    """Notes the variables that are read by name; a loop over all of them, or a copy, says nothing about one."""

    names: ClassVar[set[str]] = set()
    _copier: ClassVar[tuple[CodeType, int] | None] = None  # the instruction that has last asked for all names

    def keys(self) -> KeysView[str]:
        """Return the variables' names, and note the caller, whose copy of all variables must not count as reads."""
        caller = sys._getframe(1)
        _WatchedEnvironment._copier = caller.f_code, caller.f_lasti
        return super().keys()

    def __getitem__(self, key: str) -> str:
        """Return a variable, and note its name unless the caller loops over all variables or copies them."""
        caller = sys._getframe(1)
        if caller.f_code.co_name != "__iter__" and (caller.f_code, caller.f_lasti) != self._copier:
            self.names.add(key)
        return super().__getitem__(key)


def import_early(script_modules: Sequence[str]) -> frozenset[str]:
    """Import what the workers need. Returns the names of the environment variables that this has read."""
    FORK_SERVER.check()
    plain_class = type(os.environ)
    os.environ.__class__ = _WatchedEnvironment
    os.environ[COUNTS_WITH_NVML] = "1"
    try:
        with bootstrap.without_garbage_collection():
            for name in PRELOADED_MODULES:
                importlib.import_module(name)
            _import_names(script_modules)
            gc.freeze()  # or the next collections would each go through all that was imported
    finally:
        os.environ.__class__ = plain_class
    # `NODE_SOCKET` may differ in a worker: `become_worker` repeats what the imports do with it.
    # So may the sandbox's folder: it counts at an import only in the process that has created it.
    return frozenset(_WatchedEnvironment.names - {NODE_SOCKET, FOLDER_VARIABLE})


def keep_unions_as_written() -> None:
    """Bypass typing's cache, so that a union keeps its types in the order in which they are written.

    The cache takes `Optional[int | float]` for `Optional[float | int]` if that was used shortly before.

    What was used shortly before differs in a fork, where many modules are imported already. Parsers try the types in
    order: a framework's parser would read a limit of 1 batch as 1.0, which means all.

    A name in quotes has no order, and stays cached: torch subscripts one in each `record_function`.
    """
    special_form: Any = type(typing.Optional)
    cached = special_form.__getitem__
    uncached = getattr(cached, "__wrapped__", cached)
    special_form.__getitem__ = lambda form, types: (cached if isinstance(types, str) else uncached)(form, types)


def has_used_accelerator() -> bool:
    """Return whether an import has initialized an accelerator, which would then fail in forked processes."""
    # A torch for CUDA marks forks as bad once it has looked for GPUs, even if it has found no driver to initialize.
    lacks_driver = torch.version.cuda is not None and b"/libcuda.so" not in Path("/proc/self/maps").read_bytes()
    process = os.fork()
    if process == 0:
        # torch can tell this only in a forked child, which answers by its exit status.
        os._exit((torch.cuda._is_in_bad_fork() and not lacks_driver) or torch.xpu._is_in_bad_fork())
    return os.waitpid(process, 0)[1] != 0


def _import_names(names: Sequence[str]) -> None:
    has_libraries = not all(name.startswith("elaswave.") for name in names)
    with answering_capability() if has_libraries else contextlib.nullcontext():
        for name in names:
            _import_name(name)


def _import_name(name: str) -> None:
    """Import a module, or an attribute of one. Errors are ignored: the worker's own import raises them again."""
    module, _, attribute = name.rpartition(".")
    with contextlib.suppress(Exception, SystemExit):
        if not module or not hasattr(importlib.import_module(module), attribute):
            importlib.import_module(name)


def affects_imports(name: str, variables_read: frozenset[str]) -> bool:
    """Return whether the result of imports that have read `variables_read` may depend on the variable `name`."""
    return (
        name == UNKNOWN_VARIABLE
        or name in variables_read
        or (name.startswith(EARLY_PREFIXES) and not name.startswith(LATE_PREFIXES))
    )


def imports_would_differ(first: Mapping[str, str], second: Mapping[str, str], variables_read: frozenset[str]) -> bool:
    """Return whether two environments differ in a variable that the result of imports may depend on."""
    changed_names = (name for name in first.keys() | second.keys() if first.get(name) != second.get(name))
    return any(affects_imports(name, variables_read) for name in changed_names)


def can_fork(words: Sequence[str]) -> bool:
    """Return whether a forked worker can run `python WORDS...`: the words must name a module or a `.py` file."""
    return words[0] == "-m" or words[0].lower().endswith(".py")


def environment_at_start() -> dict[str, str]:
    """Return the environment variables that this process was started or forked with, without later changes."""
    if _environment_at_fork:
        return dict(_environment_at_fork)
    words = Path("/proc/self/environ").read_bytes().split(b"\0")
    return dict(os.fsdecode(word).split("=", 1) for word in words if b"=" in word)


def become_worker(
    words: Sequence[str], environment: Mapping[str, str], folder: str, descriptors: Sequence[int], agent: int
) -> None:
    """Set up this fork of the fork server as a new process of `python -u WORDS...` would be set up.

    Args:
        folder: the worker's working directory.
        descriptors: the files for stdin, stdout and stderr; these descriptors are closed afterwards.
        agent: the pid of the agent, with which the worker is to die.
    """
    os.setsid()
    for number, handler in SIGNAL_HANDLERS.items():
        signal.signal(number, handler)
    for standard, descriptor in enumerate(descriptors):
        os.dup2(descriptor, standard)
        os.close(descriptor)
    os.environ.clear()
    os.environ.update(environment)
    _environment_at_fork.clear()
    _environment_at_fork.update(environment)
    os.chdir(folder)
    sys.orig_argv[:] = [*PYTHON, *words]
    show_command(sys.orig_argv)
    bootstrap.die_with_parent(agent)
    sys.excepthook = sys.__excepthook__
    if NODE_SOCKET in os.environ:
        exit_report.install()
        late_compiler.install()
    torch.default_generator.seed()  # else all workers would draw the same random numbers
    numpy.random.seed()


def show_command(words: Sequence[str]) -> None:
    """Make `ps` and `pgrep` show this command line, cut to the length of the process's original one."""
    fields = Path("/proc/self/stat").read_text().rpartition(")")[2].split()
    start = int(fields[_ARG_START])
    end = int(fields[_ARG_END])
    text = b"\0".join(map(os.fsencode, words))[: end - start - 1]
    if 0 < start < end:
        ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)


def exit_as_python_would(error: BaseException | None) -> NoReturn:
    """Show the exception that has ended a worker's code, if any, and end this process.

    Python does the same, and then slowly cleans up memory that the kernel frees anyway.
    """
    status = 0
    if isinstance(error, SystemExit):
        status = error.code if isinstance(error.code, int) else int(error.code is not None)
        if isinstance(error.code, str):
            sys.stderr.write(error.code + "\n")
    elif error is not None:
        status = 1
        sys.last_exc = sys.last_value = error  # as Python sets them
        try:
            sys.excepthook(type(error), error, error.__traceback__)
        except SystemExit as chosen_exit:
            status = chosen_exit.code if isinstance(chosen_exit.code, int) else 1
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    hidden_output.flush_streams()
    ctypes.CDLL(None).fflush(None)
    if type(error) is KeyboardInterrupt:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        os.kill(os.getpid(), signal.SIGINT)
    os._exit(status & 0xFF)


class ForkServerLoop:
    """The loop that runs in the fork server's process; `ForkServer` is the agent's handle of that process."""

    def __init__(self, agent: int, channel: socket.socket) -> None:
        """Import what the agent's first message names, find out whether forks are usable, and answer "ready".

        `agent` is the agent's pid, and `channel` the connection to it.
        """
        self._agent = agent
        self._channel = channel
        self._workers: list[ProcessWatch] = []
        for number in SIGNAL_HANDLERS:
            signal.signal(number, signal.SIG_IGN)
        self._environment = environment_at_start()
        setup = self._receive()[0]
        words = setup["words"]
        is_script = words[0].lower().endswith(".py")
        sys.path[0] = os.path.dirname(os.path.realpath(words[0])) if is_script else os.getcwd()
        keep_unions_as_written()
        self._variables_read = import_early(setup["script_modules"])
        self._is_usable = (
            can_fork(words)
            and not sys.flags.safe_path
            and threading.active_count() == 1
            and not has_used_accelerator()
            and not any(affects_imports(name, self._variables_read) for name in setup["script_variables"])
        )
        with bootstrap.without_garbage_collection():
            _import_names(setup["extra_modules"])
            gc.freeze()
        for finalizer in [*weakref.finalize._registry]:  # type: ignore[attr-defined]
            if (registration := finalizer.peek()) and registration[1].__module__ == "torch.library":
                finalizer.atexit = False  # or each worker would unregister all of torch's operators at its exit
        self._answer(ready=1)

    def serve(self) -> Sequence[str]:
        """Fork workers until the agent ends. Returns only in a forked worker: its command, without `python -u`."""
        gc.collect()
        gc.freeze()  # the garbage collector would write to the memory that workers share
        bootstrap.die_with_parent(self._agent, number=0)  # no signal: outlive the agent, to kill its workers' children
        while True:
            try:
                self._watch_workers()
                request, descriptors = self._receive()
            except SystemExit:
                for worker in self._workers:
                    kill_session(worker.pid)
                    semaphores.remove(worker.pid)
                raise
            if self._is_usable and not imports_would_differ(
                self._environment, request["environment"], self._variables_read
            ):
                if self._fork():
                    self._channel.close()
                    for worker in self._workers:
                        worker.close()
                    become_worker(**request, descriptors=descriptors, agent=self._agent)
                    return request["words"]
            else:
                self._answer(pid=0)  # a refusal: the agent starts this worker itself
            for descriptor in descriptors:
                os.close(descriptor)

    def _watch_workers(self) -> None:
        """Wait for the agent's next message, and stop watching the workers that exit meanwhile.

        A living agent kills their child processes. Workers that have died with the agent stay on the list, so that this
        server kills their children; the agent's connection then breaks within `AGENT_ENDS_S`.
        """
        channel = self._channel.fileno()
        while channel not in select.select([channel, *self._workers], [], [])[0]:
            ended = [worker for worker in self._workers if worker.has_ended()]
            if ended and is_readable(channel, AGENT_ENDS_S):
                return
            for worker in ended:
                self._workers.remove(worker)
                worker.close()

    def _fork(self) -> bool:
        """Fork a worker; return True in the worker, and False in the server.

        The worker's first parent ends at once: the kernel then gives the worker to the agent.
        """
        pid_reader, pid_writer = os.pipe()
        start_reader, start_writer = os.pipe()
        intermediate = fork_with_threads()  # such as numpy's
        if intermediate == 0:
            os.close(start_writer)
            with contextlib.suppress(OSError):
                worker = os.fork()
                if worker == 0:
                    os.close(pid_reader)
                    os.close(pid_writer)
                    if not os.read(start_reader, 1):  # the server is dead: the agent doesn't know this process
                        os._exit(bootstrap.EXIT_ORPHAN)
                    os.close(start_reader)
                    return True
                os.write(pid_writer, worker.to_bytes(PID_BYTES))
            os._exit(0)
        os.close(pid_writer)
        os.close(start_reader)
        worker = int.from_bytes(os.read(pid_reader, PID_BYTES))
        os.close(pid_reader)
        os.waitpid(intermediate, 0)
        if worker and parent_pid(worker) != self._agent:  # not supported by this kernel
            os.kill(worker, signal.SIGKILL)
            worker = 0
            self._is_usable = False
        self._answer(pid=worker)
        if worker:
            if (watch := ProcessWatch.open(worker)) is not None:
                self._workers.append(watch)
            os.write(start_writer, b"1")
        os.close(start_writer)
        return False

    def _answer(self, **values: int) -> None:
        with _until_agent_ends():
            send_message(self._channel, values)

    def _receive(self) -> tuple[dict[str, Any], list[int]]:
        with _until_agent_ends():
            return receive_message(self._channel)


@contextlib.contextmanager
def _until_agent_ends() -> Generator[None]:
    """End this process, without a message, when the connection to the agent breaks."""
    try:
        yield
    except OSError:
        sys.exit()


def serve(channel: socket.socket, agent: int) -> NoReturn:
    """Run the fork server of an agent; in each forked process, run the worker's script and exit."""
    error: BaseException | None = None
    try:
        show_command(["elaswave: fork server"])
        bootstrap.die_with_parent(agent)
        started_script.run(ForkServerLoop(agent, channel).serve())
    except BaseException as raised:
        error = raised
    exit_as_python_would(error)


class AdoptedProcess(subprocess.Popen[bytes]):
    """A child process that was not started here."""

    def __init__(self, pid: int, args: Sequence[str]) -> None:
        """Wrap the running child `pid`, setting the fields that `Popen` needs to wait for it and to signal it."""
        self.pid = pid
        self.args = list(args)
        self.returncode = None
        self.stdin = None
        self.stdout = None
        self.stderr = None
        self._child_created = True
        self._waitpid_lock = threading.Lock()
        self._sigint_wait_secs = 0.0


class ForkServer:
    """Starts the fork server, which imports in the background, and restarts it when it has died.

    Args:
        script: what the workers run.
        extra_modules: modules to import besides those of the script, whatever variables they read or threads they
            start.
        environment: the workers' environment, as far as it is known yet.
        output: a descriptor for what the imports print, in place of this process's streams.
    """

    def __init__(
        self,
        script: StartedScript,
        extra_modules: Sequence[str] = (),
        environment: Mapping[str, str] = os.environ,
        output: int | None = None,
    ) -> None:
        """Start a process that imports torch and the script's modules once, and from which workers are forked."""
        self._output = output
        self._setup = {
            "words": list(script.words),
            "script_modules": [*(() if script.is_config else SCRIPT_MODULES), *script.imports.modules],
            "script_variables": sorted(script.imports.variables),
            "extra_modules": list(extra_modules),
        }
        self._environment = environment
        self._folder = os.getcwd()
        self._start_count = 0
        self._is_first_wait = True
        self._start()

    def _start(self) -> None:
        """Start the server's process and tell it what to import, unless it was started `STARTS_MAX` times already."""
        self._start_count += 1
        self._is_ready = False
        if self._start_count > STARTS_MAX:
            return  # `fork` would not use it
        self._socket, server_end = socket.socketpair()
        self._socket.settimeout(FORK_TIMEOUT_S)
        environment = {**self._environment, **bootstrap.worker_variables(self._environment)}
        with server_end:
            self._process = self._start_process(server_end, environment)
        send_message(self._socket, self._setup)

    def _start_process(self, server_end: socket.socket, environment: Mapping[str, str]) -> subprocess.Popen[bytes]:
        """Start the server's process: as a fork of the agent if that is possible, or else as a new interpreter."""
        agent = os.getpid()
        with adopting():
            if self._output is None and _can_serve(environment):
                pid = os.fork()
                if pid == 0:
                    self._socket.close()
                    for finalizer in [*weakref.finalize._registry]:  # type: ignore[attr-defined]
                        finalizer.atexit = False  # or a worker's exit would delete the agent's temporary folders
                    serve(server_end, agent)
                return AdoptedProcess(pid, [])
            padding = "." * len(" ".join(self._setup["words"]))  # workers overwrite the server's command line
            return subprocess.Popen(
                [*PYTHON, "-m", __name__, str(server_end.fileno()), str(agent), padding],
                env=environment,
                cwd=self._folder,
                stdin=subprocess.DEVNULL,
                stdout=self._output,
                stderr=self._output,
                pass_fds=[server_end.fileno()],
                start_new_session=True,
            )

    @property
    def pid(self) -> int:
        return self._process.pid

    def wait_for_imports(self) -> bool:
        """Return whether the server has done its imports and can fork; only the first call waits for that."""
        patience_s = IMPORT_TIMEOUT_S if self._is_first_wait else 0.0
        self._is_first_wait = False
        if not self._is_ready and is_readable(self._socket.fileno(), patience_s):
            self._is_ready = bool(receive_message(self._socket)[0]["ready"])
        return self._is_ready

    def fork(
        self, words: Sequence[str], environment: Mapping[str, str], stdout: int, stderr: int, stdin: int = 0
    ) -> AdoptedProcess | None:
        """Fork a worker, or return None if the caller has to start it.

        The first call waits until the server has done its imports.
        """
        if self._start_count > STARTS_MAX:
            return None
        try:
            if not self.wait_for_imports():
                return None
            request = {"words": list(words), "environment": dict(environment), "folder": os.getcwd()}
            with adopting():
                send_message(self._socket, request, [stdin, stdout, stderr])
                pid = receive_message(self._socket)[0]["pid"]
        except OSError, ValueError, KeyError:
            self.stop()
            self._start()
            return None
        return AdoptedProcess(pid, [*PYTHON, *words]) if pid else None

    def stop(self) -> None:
        """Kill the server. Its workers keep running."""
        ChildProcess(self._process).kill()
        self._socket.close()  # a living server would take this for the end of the agent


def _can_serve(environment: Mapping[str, str]) -> bool:
    """Return whether a fork of this process can be the fork server.

    This process must have imported torch as a worker would, and have one thread. It must not have initialized CUDA, as
    torchrun does on a machine with GPUs, to choose NUMA options.
    """
    is_alike = not imports_would_differ(environment_at_start(), environment, frozenset())
    return is_alike and "torch" in sys.modules and threading.active_count() == 1 and not has_used_accelerator()


@contextlib.contextmanager
def adopting() -> Generator[None]:
    """Make descendants of this process its children if their parent ends within this context."""
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    try:
        yield
    finally:
        libc.prctl(_PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)


if __name__ == "__main__":
    # Under the module's own name, a fork that serves in turn finds the variables that these imports have read.
    importlib.import_module("elaswave.launch.agent.fork_server").serve(
        socket.socket(fileno=int(sys.argv[1])), int(sys.argv[2])
    )
