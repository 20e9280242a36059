"""Lets the scripts on the stand-in meet a failure at a known point: with NCCL in use, and a standby ready."""

import ctypes
import os
import signal
import time
from importlib import import_module
from pathlib import Path

from support.replaced import Deadline, await_members, await_spare

if "MISHAPS" in os.environ:
    import_module("support.window_kills")  # by an import statement, the scripts would count as users of elaswave

WORKERS = int(os.environ.get("COURSE_WORKERS", "2"))
STEPS = 8
KILL_AT = 4
CACHED_BYTES = 256 << 20
ACTIVATION_BYTES = 1 << 20  # in `activations_script`, where a whole state is far smaller


def log(event, number=0):
    """Between the driver's own entries."""
    ctypes.CDLL("libcuda.so.1").stand_in_log(event.encode(), number)


def inject(fault):
    Path(os.environ["STAND_IN_FOLDER"], fault).touch()


def await_text(path, text, times=1):
    deadline = Deadline(60)
    while path.read_text().count(text) < times:
        assert not deadline.passed()
        time.sleep(0.05)


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def die_with_open_sockets(*_):
    """As a large process does: the others run into their full queues before any link closes."""
    inject(f"silent-{os.getpid()}")
    await_text(Path(os.environ["STAND_IN_FOLDER"], "log"), "queue-full")
    die()


def follow(recipe_class):
    """For a framework without callbacks."""
    take_step = recipe_class._take_step

    def take_and_tell(self, step, *arguments):
        result = take_step(self, step, *arguments)
        after_step(self._job, step.number)
        return result

    recipe_class._take_step = take_and_tell


def after_step(job, step):
    if not job.member.engine.loop.is_catching_up:
        _keep_course(job, step, await_members)


def after_attempt(job):
    _keep_course(job, job.member.step, _await_view)


def _await_view(job, size):
    client, deadline = job.member.client, Deadline(120)
    while len(client.newest_view.members) < size:
        client.wait_view(client.newest_view.epoch, deadline)


def _keep_course(job, step, await_replacement):
    if str(step) == os.environ.get("FAULTS_AFTER"):
        for fault in os.environ["NCCL_FAULTS"].split():
            inject(f"nccl-{fault}")
    for group in (job.member.collective_backend._groups or {}).values():
        group.thread.join(5)
    if os.environ["ELASWAVE_SPARES"] == "0":
        return
    if step == KILL_AT - 1:
        await_spare(job)
        if os.environ.get("AWAITS_DATA") == "True":  # a standby can take a rank before it has read its data
            await_text(Path(os.environ["STAND_IN_FOLDER"], "log"), " data ", times=WORKERS + 1)
        log("before-kill")
        if "LOST_GPU" in os.environ:
            inject(f"lost-{os.environ['LOST_GPU']}")
    if step == KILL_AT + 1 and os.environ.get("LOST_GPU") == "1":
        await_text(Path("output.log"), "is not replaced")
    elif step == KILL_AT + 1 and "than the older ones" not in Path("output.log").read_text():
        await_replacement(job, WORKERS)
