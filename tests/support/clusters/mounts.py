"""Checkpoints on real FUSE mounts: gcsfuse on its bucket in memory, and rclone with a cache on each of two nodes."""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from support.clusters.harness import ROOT, SCRIPTS, TIMEOUT_S, Scenario, events_of, references, running, text_of, until
from support.clusters.s3 import stop

from elaswave.launch.launch_settings import free_port

SAVING_SCRIPT = ROOT / "tests/support/scripts/saving_script.py"
PIPELINE = ["--training.steps=8", "--training.train_batch_size=8", "--training.micro_batch_size=2"]
RCLONE_CACHE = ["--vfs-cache-mode=full", "--dir-cache-time=10s", "--vfs-write-back=1s"]


@contextlib.contextmanager
def mounted(program: str, mount: Path) -> Iterator[Path]:
    """Several mounts of rclone in one folder show the same files."""
    mount.mkdir()
    (bucket := mount.with_name("bucket")).mkdir(exist_ok=True)
    options = {
        "gcsfuse": ["--foreground", "--disable-autoconfig", f"--temp-dir={mount.parent}", "fake@bucket"],
        "rclone": ["mount", "--config=", f"--cache-dir={mount}-cache", *RCLONE_CACHE, bucket],
    }
    with running([program, *options[program], mount], mount.with_suffix(".log")) as mounter:
        until(lambda: mounter.poll() is not None or mount.is_mount(), f"the mount of {program}")
        assert mounter.poll() is None, text_of(mount.with_suffix(".log"))
        try:
            yield mount
        finally:
            subprocess.run(["umount", "--lazy", mount], check=False, timeout=TIMEOUT_S)


def two_nodes(engine: str, folder: Path, mounts: list[Path], *settings: str) -> dict[int, str]:
    """Returns the digests of the steps."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--rdzv-backend=elaswave", "--nnodes=2"]
    torchrun += [f"--rdzv-endpoint=127.0.0.1:{free_port()}", SAVING_SCRIPT, engine, *PIPELINE * (engine == "pipeline")]
    variables = {"ELASWAVE_SECRET": os.urandom(16).hex(), "ELASWAVE_SPARES": "0"}
    with contextlib.ExitStack() as stack:
        command = [*torchrun, "--checkpoint.folder=saved", *settings]
        log = folder / "job.log"
        nodes = [stack.enter_context(running(command, log, variables | {"DISK": str(mount)})) for mount in mounts]
        assert [node.wait(TIMEOUT_S) for node in nodes] == [0, 0], text_of(log)
    return {event["step"]: event["digest"] for event in events_of(folder, "step_committed")[-1]}


def save_in_parts(program: str, engine: str, folder: Path) -> str:
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(mounted(program, folder / "a"))
        second = first if program == "gcsfuse" else stack.enter_context(mounted(program, folder / "b"))
        digests = two_nodes(engine, folder, [first, second], "--checkpoint.every_steps=4")
        assert not (errors := [event["message"] for event in events_of(folder, "error")[-1]]), errors
        saved = [f"saved/step-{step:08d}/elaswave.json" for step in (4, 8)]
        until(lambda: all((second / name).exists() for name in saved), "both checkpoints on the second node")
        resumed = two_nodes(engine, folder, [second, second], "--checkpoint.resume=saved/step-00000004")
    assert resumed == {step: digest for step, digest in digests.items() if step > 4}
    return "2 of 2 checkpoints of two nodes are complete; resumed, bitwise identical"


def second_job(program: str, folder: Path) -> str:
    """In another container, so that only the lease tells it of the owner."""
    with contextlib.ExitStack() as stack:
        first = stack.enter_context(mounted(program, folder / "a"))
        second = first if program == "gcsfuse" else stack.enter_context(mounted(program, folder / "b"))

        def start(mount: Path, *container: str, every_steps: int = 5):
            settings = [f"--checkpoint.folder={mount}/saved", f"--checkpoint.every_steps={every_steps}"]
            run = ["run", "--workers=1", "--spares=0", "--checkpoint.resume=auto", *settings, *SCRIPTS["own-loop"]]
            return stack.enter_context(
                running([*container, sys.executable, "-m", "elaswave", *run], folder / "job.log")
            )

        owner = start(first)
        until(lambda: [*second.glob("saved/step-*")], "a checkpoint")
        assert start(second, "unshare", "--pid", "--fork", "--mount-proc").wait(TIMEOUT_S) == 1
        assert "another job is running" in text_of(folder / "job.log")
        stop(owner)
        (folder / "hurry").touch()
        assert start(first, every_steps=1000).wait(TIMEOUT_S) == 0
        assert "resumes from" in text_of(folder / "job.log")
    references.check("own-loop", folder / "job.log")
    return "refused beside a live owner; the next start resumes, bitwise identical"


SCENARIOS = [
    scenario
    for program in ("gcsfuse", "rclone")
    for scenario in (
        Scenario("mounts", f"{program}-parts", "sharded", partial(save_in_parts, program, "sharded")),
        Scenario("mounts", f"{program}-parts", "pipeline", partial(save_in_parts, program, "pipeline")),
        Scenario("mounts", f"{program}-second-job", "own-loop", partial(second_job, program)),
    )
]
