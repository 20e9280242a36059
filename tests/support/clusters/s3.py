"""Checkpoints on SeaweedFS's S3 server, on loopback, through s3fs."""

import contextlib
import json
import os
import re
import signal
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from support.clusters.harness import (
    ROOT,
    SCRIPTS,
    TIMEOUT_S,
    Scenario,
    committed_steps,
    events_of,
    output_of,
    references,
    running,
    text_of,
    until,
)

from elaswave.launch.launch_settings import free_port

SITE = "ELASWAVE_CLUSTERS_SITE"  # the folder with s3fs, unless that is installed
FOLDER = "s3://bucket/job"
MANY = 1200  # more than S3 lists in one answer
PORTS = ("master.port", "volume.port", "filer.port", "s3.port")
WEED = 'exec 3< "$(command -v weed)" && cd / && mount -t tmpfs tmpfs /tmp && exec /proc/self/fd/3 "$@"'
"""It leaves sockets in /tmp, whatever TMPDIR says."""
CLIENT = "import fsspec; store = fsspec.filesystem('s3'); "


class Store:
    """A server with the bucket, and jobs that use it."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self._ports = {name: free_port() for port in PORTS for name in (port, f"{port}.grpc")}
        key = {"accessKey": "test", "secretKey": os.urandom(12).hex()}
        self._data = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        identity = {"name": "test", "credentials": [key], "actions": ["Admin", "Read", "List", "Write"]}
        self.key_of_prefix = {"AWS_ACCESS_KEY_ID": "team", "AWS_SECRET_ACCESS_KEY": os.urandom(12).hex()}
        of_prefix = {
            "name": "team",
            "credentials": [dict(zip(key, self.key_of_prefix.values(), strict=True))],
            "actions": [f"{action}:bucket/job/*" for action in ("Read", "List", "Write")],
        }
        (self._data / "s3.json").write_text(json.dumps({"identities": [identity, of_prefix]}))
        self.variables = {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{self._ports['s3.port']}",
            "AWS_ACCESS_KEY_ID": key["accessKey"],
            "AWS_SECRET_ACCESS_KEY": key["secretKey"],
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_MAX_ATTEMPTS": "1",  # s3fs has retries of its own
            "PYTHONPATH": os.pathsep.join(filter(None, map(os.environ.get, ("PYTHONPATH", SITE)))),
        }
        self.start()
        self.python("store.mkdir('bucket')")

    def start(self) -> None:
        ports = [f"-{name}={port}" for name, port in self._ports.items()]
        options = ["-ip=127.0.0.1", f"-dir={self._data}", "-master.volumeSizeLimitMB=1000", "-volume.max=30"]
        s3 = ["-s3", f"-s3.config={self._data}/s3.json", "-s3.port.iceberg=0"]
        command = ["unshare", "--mount", "sh", "-c", WEED, "weed", "server", *options, *s3, *ports]
        self._server = self._stack.enter_context(running(command, self.folder / "weed.log"))
        until(self._is_listening, "the S3 server")

    def _is_listening(self) -> bool:
        assert self._server.poll() is None, "the S3 server has exited"
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", self._ports["s3.port"]))

    def stop(self) -> None:
        self._server.terminate()
        self._server.wait(TIMEOUT_S)

    def python(self, code: str) -> str:
        return output_of(sys.executable, "-c", CLIENT + code, env=os.environ | self.variables)

    def checkpoints(self) -> list[int]:
        """The steps of all that has a checkpoint's name; each must be complete."""
        listing = self.python(f"print(store.find('{FOLDER}'))")
        steps = sorted(set(map(int, re.findall(r"step-(\d+)/", listing))))
        assert steps == sorted(map(int, re.findall(r"step-(\d+)/elaswave.json", listing))), listing
        return steps

    def job(self, *arguments: str, **variables: str):
        """`elaswave` with these arguments, which append to `job.log`."""
        verb, *rest = arguments
        settings = [f"--checkpoint.folder={FOLDER}", "--checkpoint.resume=auto", "--checkpoint.every_steps=5"]
        words = [*rest[:1], *settings, *rest[1:]]
        command = [sys.executable, "-m", "elaswave", verb, *words]
        return self._stack.enter_context(running(command, self.folder / "job.log", self.variables | variables))

    def loop(self, *options: str, workers: int = 2, **variables: str):
        return self.job("run", f"--workers={workers}", "--spares=0", *options, *SCRIPTS["own-loop"], **variables)

    def events(self, kind: str) -> list[dict]:
        return [event for run in events_of(self.folder, kind) for event in run]

    def wait_checkpoints(self, job, count: int) -> None:
        before = len(self.events("checkpoint"))
        until(lambda: job.poll() is not None or len(self.events("checkpoint")) >= before + count, "checkpoints")
        assert job.poll() is None, f"the job has exited with {job.returncode}"

    def finish(self, *options: str, **variables: str) -> None:
        """Resume the own loop with one worker: it neither loses nor repeats a step."""
        (self.folder / "hurry").touch()
        assert self.loop("--checkpoint.every_steps=1000", *options, workers=1, **variables).wait(TIMEOUT_S) == 0
        references.check("own-loop", self.folder / "job.log")
        steps = [step for run in committed_steps(self.folder) for step in run]
        assert steps == list(range(1, len(steps) + 1)), "steps were lost or repeated"


@contextlib.contextmanager
def store_in(folder: Path) -> Iterator[Store]:
    with contextlib.ExitStack() as stack:
        yield Store(folder, stack)


def stop(job) -> None:
    job.terminate()
    assert job.wait(TIMEOUT_S) == 128 + signal.SIGTERM


def killed_writer(store: Store) -> str:
    """One dies between two parts of a multipart upload, and the next between its tensors and its manifest."""
    settings = {"BALLAST_MB": "105", "KILL_IN_UPLOAD": "1"}
    job = store.loop(workers=3, **settings)
    store.wait_checkpoints(job, 2)
    stop(job)
    assert len(list(store.folder.glob("killed-*"))) == 2
    assert not (errors := [event["message"] for event in store.events("error")]), errors
    assert store.events("checkpoint")[0]["step"] == 5, "the interrupted checkpoint is missing"
    assert len(store.checkpoints()) == 2
    store.finish(**settings)
    return "2 writers killed, the same checkpoint completed; resumed, bitwise identical"


def server_away(store: Store) -> str:
    """During the training, and when the job is to resume."""
    job = store.loop()
    store.wait_checkpoints(job, 1)
    store.stop()
    until(lambda: any("was not written" in event["message"] for event in store.events("error")), "a failed checkpoint")
    store.start()
    store.wait_checkpoints(job, 1)
    stop(job)
    saved = store.checkpoints()
    store.stop()
    assert store.loop(workers=1).wait(TIMEOUT_S) == 1, "it must not start over"
    assert f"'{FOLDER}': no checkpoint could be saved" in text_of(store.folder / "job.log")
    store.start()
    assert store.checkpoints() == saved
    store.finish()
    return "training continues, later checkpoints are written; no start from step 1; bitwise identical"


def many_checkpoints(store: Store) -> str:
    """Those of an earlier run, of which only the manifests are there."""
    job = store.loop(workers=1)
    store.wait_checkpoints(job, 1)
    stop(job)
    last = store.checkpoints()[-1]
    store.python(
        f"import json; manifest = json.loads(store.cat('{FOLDER}/step-{last:08d}/elaswave.json')); "
        "text = json.dumps(manifest | {'run': '20200101-000000-earlier'}).encode(); "
        f"store.pipe({{f'{FOLDER}/step-{{1000 + n:08d}}/elaswave.json': text for n in range({MANY})}}, batch_size=16)"
    )
    started_s = time.monotonic()
    code = f"from elaswave.state.checkpoint import folders; print(folders.resolve('{FOLDER}').name)"
    assert store.python(code) == f"step-{last:08d}"
    took_s = time.monotonic() - started_s
    store.finish(f"--checkpoint.keep={MANY}")
    assert len(store.checkpoints()) == MANY
    return f"newest of {MANY + 1} found in {took_s:.0f} s; resumed, oldest pruned, bitwise identical"


def sharded_resume(store: Store) -> str:
    """Each worker uploads its shard, and must see those of the others."""
    config = str(ROOT / "configs/train/gpt_tiny.toml")

    def last_digest(workers: int, *options: str) -> str:
        job = store.job("launch", config, f"--workers={workers}", "--spares=0", "--training.steps=7", *options)
        assert job.wait(TIMEOUT_S) == 0
        return max(events_of(store.folder, "step_committed")[-1], key=lambda event: event["step"])["digest"]

    uninterrupted = last_digest(3, "--checkpoint.every_steps=2")
    assert (saved := store.checkpoints()) == [6, 7], f"it has kept steps {saved}"
    assert last_digest(2, f"--checkpoint.resume={FOLDER}/step-00000006") == uninterrupted
    assert committed_steps(store.folder)[-1] == [7]
    return "written by 3 workers, resumed by 2, bitwise identical"


def second_job(store: Store) -> str:
    """Beside a live owner; then after that one has stopped."""
    job = store.loop(workers=1)
    store.wait_checkpoints(job, 1)
    assert store.loop(workers=1).wait(TIMEOUT_S) == 1
    assert "another job is running" in text_of(store.folder / "job.log")
    stop(job)
    store.finish()
    return "refused before its first step; the next start resumes, bitwise identical"


def one_prefix(store: Store) -> str:
    """The job's key has no rights to the bucket, or to anything beside its folder."""
    assert store.loop("--checkpoint.folder=s3://bucket/other", workers=1, **store.key_of_prefix).wait(TIMEOUT_S) == 1
    assert "no checkpoint could be saved" in text_of(store.folder / "job.log")
    job = store.loop(**store.key_of_prefix)
    store.wait_checkpoints(job, 3)
    stop(job)
    assert len(store.checkpoints()) == 2
    store.finish(**store.key_of_prefix)
    return "another prefix is refused before step 1; written, pruned and resumed, bitwise identical"


def _on_own_server(scenario, folder: Path) -> str:
    with store_in(folder) as store:
        return scenario(store)


_VARIANTS = {
    killed_writer: "own-loop",
    server_away: "own-loop",
    many_checkpoints: "own-loop",
    sharded_resume: "config",
    second_job: "own-loop",
    one_prefix: "own-loop",
}
SCENARIOS = [
    Scenario("s3", scenario.__name__.replace("_", "-"), variant, partial(_on_own_server, scenario))
    for scenario, variant in _VARIANTS.items()
]
