"""Workers of the fork server, beside the same script with an interpreter of its own."""

import ctypes.util
import json
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
from support.launch_job import ToyJob

from elaswave.base import linux
from elaswave.launch import bootstrap
from elaswave.launch.agent import fork_server
from elaswave.launch.agent.fork_server import SIGNAL_HANDLERS, AdoptedProcess, ForkServer, ForkServerLoop
from elaswave.launch.agent.started_script import PYTHON, StartedScript

WAIT_S = 150
SHOW = """\
import atexit, json, logging, os, signal, sys, warnings, numpy, torch
atexit.register(lambda: print("at exit:", repr(getattr(sys, "last_exc", None)), file=sys.stderr))
main = sys.modules["__main__"]
print(json.dumps({
    "argv": sys.argv, "orig_argv": sys.orig_argv, "path": sys.path, "file": __file__, "name": __name__,
    "names": sorted(vars(main)), "loader": type(__loader__).__name__, "package": __package__,
    "spec": str(__spec__)[:15],
    "environment": {name: value for name, value in os.environ.items() if name != "_"}, "folder": os.getcwd(),
    "session": os.getsid(0) == os.getpid(), "parent": os.environ["ELASWAVE_PARENT_PID"] == str(os.getppid()),
    "input": sys.stdin.read(),
    "handlers": [str(signal.getsignal(number)) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)],
    "root": str(logging.getLogger().handlers), "warnings": str(warnings.filters), "hook": str(sys.excepthook)[:20],
    "command": open("/proc/self/cmdline").read().rstrip("\\0"), "threads": torch.get_num_threads(),
    "descriptors": sorted(os.listdir("/proc/self/fd"))[:3],
}))
print(numpy.random.random(), torch.rand(1).item(), file=sys.stderr)
if sys.argv[-1] == "fail":
    {}["missing"]
if sys.argv[-1] == "exit":
    sys.exit(7)
if sys.argv[-1] == "wait":
    signal.pause()
"""


@pytest.fixture(scope="module", autouse=True)
def _signals() -> Iterator[None]:
    """In the background a shell has its commands ignore some signals, and so would what these tests start."""
    before = {number: signal.signal(number, handler) for number, handler in SIGNAL_HANDLERS.items()}
    yield
    for number, handler in before.items():
        signal.signal(number, handler)


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("scripts")
    (folder / "show.py").write_text(SHOW)
    return folder


@pytest.fixture(scope="module")
def server(folder: Path) -> Iterator[ForkServer]:
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("OMP_NUM_THREADS", "1")
        server = ForkServer(StartedScript(["show.py", "a long argument"]))
        yield server
        server.stop()


def environment(**others: str) -> dict[str, str]:
    """As a worker's, which knows who its agent is."""
    known = {**os.environ, "OMP_NUM_THREADS": "1", **bootstrap.worker_variables(os.environ)}
    known.pop("PYTEST_CURRENT_TEST", None)
    return {**known, bootstrap.PARENT_PID: str(os.getpid()), **others}


def outcome(server: ForkServer | None, folder: Path, *words: str) -> tuple[int, dict[str, object], str]:
    """Exit status, what the script has seen, and its standard error."""
    files = [folder / "stdout", folder / "stderr"]
    with files[0].open("wb") as stdout, files[1].open("wb") as stderr:
        if server is None:
            pipes = {"stdin": subprocess.DEVNULL, "stdout": stdout, "stderr": stderr}
            process = subprocess.Popen(
                [*PYTHON, *words], cwd=folder, env=environment(RANK="3"), start_new_session=True, **pipes
            )
        else:
            process = server.fork(words, environment(RANK="3"), stdout.fileno(), stderr.fileno())
            assert process is not None
        status = process.wait(WAIT_S)
    return status, json.loads(files[0].read_text() or "null"), files[1].read_text()


@cache
def started(folder: Path, *words: str) -> tuple[int, dict[str, object], str]:
    """The outcome with an interpreter of its own."""
    return outcome(None, folder, *words)


def agent(folder: Path, text: str, **options: object) -> subprocess.Popen[str]:
    """An agent that has been started with the workers' variables, so that it can be forked itself."""
    head = (
        "import os, signal, sys, torch\n"
        "from elaswave.launch.agent import fork_server\n"
        "from elaswave.launch.agent.started_script import StartedScript\n"
        "assert fork_server._can_serve(os.environ)\n"
        "environment = {**os.environ, 'RANK': '3', 'ELASWAVE_PARENT_PID': str(os.getpid())}\n"
    )
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True}
    return subprocess.Popen([sys.executable, "-c", head + text], env=environment(), cwd=folder, **pipes)


@pytest.mark.parametrize("words", [["show.py", "1", ""], ["show.py", "fail"], ["-m", "show", "exit"]])
def test_a_forked_worker_sees_what_a_started_one_sees(server: ForkServer, folder: Path, words: list[str]):
    status, seen, errors = started(folder, *words)
    forked_status, forked, forked_errors = outcome(server, folder, *words)
    assert forked == {**seen, "input": forked["input"]}
    assert forked_status == status
    assert forked_errors.splitlines()[1:] == errors.splitlines()[1:]


def test_an_agent_that_has_initialized_cuda_still_has_its_workers_forked(folder: Path):
    """torchrun does that with a torch for CUDA; no fork of such a process can use a GPU."""
    text = (
        "torch.cuda._is_in_bad_fork = lambda agent=os.getpid(): os.getpid() != agent\n"
        "torch.version.cuda = None\n"  # so that it counts although there is no driver
        "server = fork_server.ForkServer(StartedScript(['show.py']))\n"
        "worker = server.fork(['show.py'], environment, 1, 2)\n"
        "status = worker.wait(100) if worker else 'not forked'\n"
        "server.stop()\n"
        "sys.exit(status)\n"
    )
    with agent(folder, text) as process:
        _, errors = process.communicate(timeout=WAIT_S)
    assert process.returncode == 0, errors


def test_a_look_for_gpus_without_a_driver_leaves_forks_usable(folder: Path):
    """torchrun and many imports look; every replacement would have to import its libraries anew."""
    text = "torch.cuda.is_available()\nsys.exit(fork_server.has_used_accelerator())\n"
    with agent(folder, text) as process:
        _, errors = process.communicate(timeout=WAIT_S)
    assert process.returncode == 0 or ctypes.util.find_library("cuda"), errors


def test_a_missing_script_is_reported_as_by_python(server: ForkServer, folder: Path):
    forked = outcome(server, folder, "missing.py")
    assert "can't open file" in forked[2]
    assert forked == outcome(None, folder, "missing.py")


def test_a_worker_forked_from_the_agent_itself_sees_the_same(folder: Path):
    status, seen, errors = started(folder, "show.py", "fail")
    text = (
        "of_agent = __import__('tempfile').TemporaryDirectory()\n"
        "server = fork_server.ForkServer(StartedScript(['show.py']))\n"
        "worker = server.fork(['show.py', 'fail'], environment, 1, 2)\n"
        "status = worker.wait(60)\n"
        "server.stop()\n"
        "os.rmdir(of_agent.name)  # no exit of a fork has deleted it\n"
        "sys.exit(status)\n"
    )
    process = agent(folder, text)
    output, forked_errors = process.communicate(timeout=WAIT_S)
    assert process.returncode == status == 1, forked_errors
    assert json.loads(output) == {
        **seen,
        "environment": {**seen["environment"], bootstrap.PARENT_PID: str(process.pid)},
    }
    assert forked_errors.splitlines()[1:] == errors.splitlines()[1:]


def test_workers_draw_different_numbers(server: ForkServer, folder: Path):
    first, second = (outcome(server, folder, "show.py")[2].split() for _ in range(2))
    assert first[0] != second[0]
    assert first[1] != second[1]


@pytest.mark.parametrize("changed", [{"OMP_NUM_THREADS": "7"}, {"TORCH_LOGS": "+all"}, {"PYTHONWARNINGS": "error"}])
def test_no_fork_with_variables_that_the_imports_have_read(server: ForkServer, changed: dict[str, str]):
    assert server.fork(["show.py"], environment(**changed), 1, 2) is None


def test_unions_of_types_are_as_written_whatever_was_imported_before(server: ForkServer, folder: Path):
    text = "from typing import *\nOptional[Union[float, int]]\nprint(get_args(Optional[Union[int, float]])[0](1))"
    (folder / "unions.py").write_text(text)
    assert type(outcome(server, folder, "unions.py")[1]) is int


def test_what_torch_subscripts_in_each_record_function_stays_cached(server: ForkServer, folder: Path):
    (folder / "cached.py").write_text("from typing import *\nprint(int(Optional['name'] is Optional['name']))")
    assert outcome(server, folder, "cached.py")[1] == 1


def test_an_import_that_copies_the_environment_has_read_no_variable(monkeypatch: pytest.MonkeyPatch):
    def imported(name: str) -> None:
        _ = os.environ.copy(), dict(os.environ), {**os.environ}, [*os.environ.items()], os.environ.get("ASKED")

    monkeypatch.setattr(fork_server, "PRELOADED_MODULES", ())
    monkeypatch.setattr(fork_server, "_import_name", imported)
    monkeypatch.setenv(fork_server.COUNTS_WITH_NVML, "1")
    assert fork_server.import_early(["library"]) == {"ASKED"}


def test_no_fork_for_a_script_that_sets_such_a_variable(tmp_path: Path):
    script = tmp_path / "train.py"
    script.write_text("import os\nos.environ['OMP_NUM_THREADS'] = '7'\nimport torch\n")
    server = ForkServer(StartedScript([str(script)]))
    assert server.fork([str(script)], environment(), 1, 2) is None
    server.stop()


def test_a_server_that_was_killed_is_started_again(folder: Path, server: ForkServer):
    reader, writer = os.pipe()
    with os.fdopen(reader) as output, os.fdopen(writer) as out:
        worker = server.fork(["show.py", "wait"], environment(), out.fileno(), out.fileno())
        assert worker is not None
        assert output.readline()
        server._process.kill()
        server._process.wait(WAIT_S)
        assert server.fork(["show.py"], environment(), 1, 2) is None, "the agent starts this one itself"
        assert worker.poll() is None, "a worker outlives the server"
        worker.kill()
        assert worker.wait(WAIT_S) == -signal.SIGKILL
    server._is_first_wait = True  # wait for the imports
    assert outcome(server, folder, "show.py")[0] == 0


def test_a_server_ends_quietly_when_its_agent_has_ended():
    for unread in (b"", b"unread"):  # which makes the kernel reset the connection
        ours, theirs = socket.socketpair()
        theirs.sendall(unread)
        server = ForkServerLoop.__new__(ForkServerLoop)
        server._channel = theirs
        ours.close()
        with pytest.raises(SystemExit) as ended:
            server._receive()
        assert not ended.value.code
        with pytest.raises(SystemExit):
            server._answer(ready=1)
        theirs.close()


def test_nothing_outlives_the_agent(folder: Path):
    starts = "import signal, subprocess; print(subprocess.Popen(['sleep', '999']).pid, flush=True); signal.pause()"
    (folder / "starts.py").write_text(starts)
    text = (
        "server = fork_server.ForkServer(StartedScript(['starts.py']))\n"
        "worker = server.fork(['starts.py'], environment, 1, 2)\n"
        "print(worker.pid, server._process.pid, flush=True)\n"
        "signal.pause()\n"
    )
    with agent(folder, text) as process:
        left = [linux.pidfd_open(int(pid)) for _ in range(2) for pid in process.stdout.readline().split()]
        process.kill()
    assert len(left) == 3
    for descriptor in left:
        with os.fdopen(descriptor) as ended:
            assert select.select([ended], [], [], WAIT_S)[0]


def test_agents_of_tests_are_forked_whatever_has_been_imported(job: ToyJob, monkeypatch: pytest.MonkeyPatch):
    """Else each takes seconds."""
    monkeypatch.setenv("KMP_INIT_AT_FORK", "FALSE")  # as scikit-learn does
    agent = job.torchrun(1, options=["--rdzv-conf=suspicion=1"])
    assert isinstance(agent, AdoptedProcess)
    assert job.ended(agent) == 1


def test_a_warm_test_fails_if_its_server_refuses_to_fork(job: ToyJob):
    with pytest.raises(AssertionError, match=r"no fork for .*'OMP_NUM_THREADS'"):
        job.torchrun(1, environment={"OMP_NUM_THREADS": "7"})


def test_a_forked_agent_compares_its_workers_with_its_own_environment(job: ToyJob):
    """The kernel shows that of its server, which lacks the variable that an import reads here."""
    (job.folder / "script.py").write_text(
        "import huggingface_hub.constants\n"
        "print('is forked:', b'HF_HOME=cache' not in open('/proc/self/environ', 'rb').read())\n"
    )
    agent = job.torchrun(1, command=["script.py"], environment={"ELASWAVE_FORK_SERVER": "1", "HF_HOME": "cache"})
    assert job.ended(agent) == 0, job.story()
    assert "is forked: True" in job.output(agent)


def test_an_agent_forks_its_workers_and_their_replacements_and_removes_their_semaphores(job: ToyJob):
    job.torchrun(1, environment={"ELASWAVE_FORK_SERVER": "1", "TOY_LOCK": "1"})
    since, semaphores = 0, []
    for _ in range(2):
        pid = job.wait_joined([0], since)[0]
        assert "forked_worker" not in Path(f"/proc/{pid}/cmdline").read_text(), "it has an interpreter of its own"
        assert not any(path.exists() for path in semaphores)
        semaphores = [*Path("/dev/shm").glob(f"sem.*-{pid}-*")]
        assert semaphores
        since = job.mark()
        os.kill(pid, signal.SIGKILL)
