"""System calls that some Pythons lack behave as Python's own; a system that can't train says so in one sentence."""

import errno
import os
import select
import signal
import subprocess
import sys

import pytest

from elaswave.base import linux
from elaswave.cli.main import NEED_LINUX, START_WORKERS, main

AS_ON_MACOS = """
import os, platform, select
platform.system = lambda: "Darwin"
for module in (os, select):
    for name in list(vars(module)):
        if name.lower().startswith(("epoll", "eventfd", "pidfd", "memfd", "sched_getaff", "sched_setaff", "pollrdhup")):
            delattr(module, name)
"""
SENTENCE = "ElasWave trains on Linux only, and this is macOS"


def test_a_pidfd_signals_its_process_and_tells_its_end():
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        pidfd = linux.pidfd_open(child.pid)
        assert not os.get_inheritable(pidfd)
        assert not select.select([pidfd], [], [], 0)[0]
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
        assert select.select([pidfd], [], [], 20)[0]
    assert child.returncode == -signal.SIGKILL
    with pytest.raises(ProcessLookupError):
        linux.pidfd_send_signal(pidfd, signal.SIGKILL)
    os.close(pidfd)


def test_a_file_in_memory_has_its_name_and_is_not_inherited():
    descriptor = linux.memfd_create("größe")
    assert os.readlink(f"/proc/self/fd/{descriptor}").startswith("/memfd:größe")
    assert not os.get_inheritable(descriptor)
    os.close(descriptor)


def test_commands_on_macos_end_with_one_sentence():
    code = f"{AS_ON_MACOS}\nfrom elaswave.cli.main import main\nprint(*(main([word]) for word in {NEED_LINUX}))"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["1"] * len(NEED_LINUX)
    assert [SENTENCE in line for line in done.stderr.splitlines()] == [True] * len(NEED_LINUX)


@pytest.mark.parametrize("script", ["import elaswave; elaswave.join()", "import elaswave.auto"])
def test_scripts_on_macos_end_with_that_sentence(script):
    done = subprocess.run([sys.executable, "-c", AS_ON_MACOS + script], capture_output=True, text=True, timeout=60)
    assert SENTENCE in done.stderr.splitlines()[-1]


@pytest.mark.parametrize(
    ("command", "call"), [("bench", "pidfd_open"), *((command, "memfd_create") for command in START_WORKERS)]
)
def test_a_kernel_without_a_system_call_is_named_before_anything_starts(command, call, monkeypatch, capsys):
    def missing(*_):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    monkeypatch.setattr(linux, call, missing)
    assert main([command]) == 1
    assert f"{call} fails here (Function not implemented): use Linux" in capsys.readouterr().err
