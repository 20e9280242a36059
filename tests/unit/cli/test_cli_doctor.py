"""`elaswave doctor`: every fact that is bad is named with its remedy, and this machine can run a job."""

import errno
import json
import os
import shutil
import socket
import subprocess
import sys
from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest
from support.file_systems import FILE_SYSTEMS

from elaswave.base.limits import CGROUP_ROOT
from elaswave.cli.doctor import Level, judge
from elaswave.cli.machine import NOBODY_LISTENS, Machine, inspect_machine
from elaswave.cli.main import main
from elaswave.state.checkpoint.storage import Abilities

GOOD = Machine(
    python="3.15.1",
    torch="2.16.0",
    torch_problem=None,
    missing_torch_names=(),
    has_gloo=True,
    has_nccl=True,
    accelerators=(),
    loads=(),
    libraries_problem="",
    handlers=("c10d", "elaswave"),
    has_pidfd=True,
    has_memfd=True,
    can_read_peer_memory=True,
    loopback_problem="",
    host_name_problem="",
    families=("IPv4", "IPv6"),
    endpoint_problems=(("pod-0:29400", ""), ("pod-1:29400", "")),
    secret_problem="",
    port=29500,
    port_problem="",
    huge_pages="madvise",
    clock_source="tsc",
    is_clock_synchronized=True,
    open_files=65536,
    process_limit=None,
    memory_bytes=64 << 30,
    shared_bytes=1 << 30,
    locked_bytes=None,
    cores=2,
    cpu_quota=2.0,
    temporary_problem="",
    folder="/runs",
    free_bytes=1 << 40,
    abilities=Abilities(renames=True, links=True, overwrites=True, deletes=True),
    checkpoint_folder="/bucket",
    checkpoint_abilities=Abilities(overwrites=True, deletes=True),
)


def test_a_good_machine_has_nothing_to_mend():
    findings = judge(GOOD)
    assert {one.level for one in findings} == {Level.OK}
    assert not any(one.remedy for one in findings)
    assert len({one.what for one in findings}) == len(findings)


@pytest.mark.parametrize(
    ("what", "level", "bad"),
    [
        ("torch", Level.WARNING, {"torch": "2.17.0+cu130"}),
        ("torch", Level.FAILURE, {"torch": None}),
        ("torch", Level.FAILURE, {"torch": None, "torch_problem": "libstdc++.so.6: cannot open shared object file"}),
        ("torch", Level.FAILURE, {"torch_problem": "install a newer torch"}),
        ("torchrun plug-in", Level.FAILURE, {"handlers": ("c10d",)}),
        ("torchrun's agent", Level.WARNING, {"missing_torch_names": ("TailLog is gone",)}),
        ("C libraries", Level.FAILURE, {"libraries_problem": "not compiled"}),
        ("accelerator", Level.FAILURE, {"gpu_problem": "the driver is too old"}),
        ("accelerator", Level.WARNING, {"accelerators": (("cuda, A", 1 << 34), ("cuda, B", 1 << 34))}),
        ("accelerator", Level.WARNING, {"accelerators": (("cuda, A", 80 << 30),), "loads": ((30 << 30, 97),)}),
        ("NCCL", Level.FAILURE, {"accelerators": (("cuda, A", 1 << 34),) * 2, "has_nccl": False}),
        ("pidfd", Level.WARNING, {"has_pidfd": False}),
        ("shared memory", Level.FAILURE, {"has_memfd": False}),
        ("workers' memory", Level.WARNING, {"can_read_peer_memory": False}),
        ("huge pages", Level.WARNING, {"huge_pages": "never"}),
        ("huge pages", Level.WARNING, {"huge_pages": None}),
        ("clock", Level.WARNING, {"clock_source": "hpet"}),
        ("wall clock", Level.WARNING, {"is_clock_synchronized": False}),
        ("loopback", Level.FAILURE, {"loopback_problem": "Network is unreachable"}),
        ("host name", Level.WARNING, {"host_name_problem": "Name or service not known"}),
        ("network", Level.WARNING, {"families": ()}),
        ("node a:1", Level.FAILURE, {"endpoint_problems": (("a:1", "its name has no address"),)}),
        ("node a:1", Level.WARNING, {"endpoint_problems": (("a:1", NOBODY_LISTENS),)}),
        ("node a:1", Level.WARNING, {"endpoint_problems": (("a:1", "its name has no address"), ("b:1", ""))}),
        ("secret", Level.FAILURE, {"secret_problem": "others may read it"}),
        ("port 29500", Level.FAILURE, {"port_problem": "Address already in use"}),
        ("storage of runs", Level.WARNING, {"abilities": Abilities(deletes=True)}),
        ("checkpoint.folder", Level.WARNING, {"checkpoint_abilities": Abilities(overwrites=True)}),
        ("checkpoint.folder", Level.FAILURE, {"checkpoint_abilities": Abilities(problem="Read-only file system")}),
        ("open files", Level.WARNING, {"open_files": 512}),
        ("open files", Level.FAILURE, {"open_files": 64}),
        ("processes", Level.WARNING, {"process_limit": 500}),
        ("processes", Level.FAILURE, {"process_limit": 50}),
        ("memory", Level.WARNING, {"memory_bytes": 1 << 30}),
        ("memory", Level.FAILURE, {"memory_bytes": 256 << 20}),
        ("/dev/shm", Level.WARNING, {"shared_bytes": 64 << 20}),
        ("/dev/shm", Level.WARNING, {"shared_bytes": None}),
        ("locked memory", Level.WARNING, {"accelerators": (("cuda, A", 1 << 34),), "locked_bytes": 8 << 20}),
        ("cores", Level.WARNING, {"cpu_quota": 0.5}),
        ("temporary files", Level.FAILURE, {"temporary_problem": "No usable temporary directory found"}),
        ("run folder", Level.FAILURE, {"free_bytes": None}),
        ("run folder", Level.WARNING, {"free_bytes": 1 << 20}),
    ],
)
def test_whatever_is_bad_is_named_with_its_remedy(what: str, level: Level, bad: dict[str, object]):
    found = [one for one in judge(replace(GOOD, **bad)) if one.level is not Level.OK]
    assert {(one.what, one.level) for one in found} == {(what, level)}
    assert found[0].remedy


def test_this_machine_can_run_a_job(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    assert main(["doctor", "--runs", str(tmp_path / "not" / "yet"), "--burn-in", "1"]) == 0
    shown = capsys.readouterr().out
    assert "jobs can run here" in shown
    assert f"{len(os.sched_getaffinity(0))} x cpu: bitwise identical in" in shown
    assert list(tmp_path.iterdir()) == []


def test_a_machine_that_lacks_much_is_told_all_of_it(tmp_path: Path):
    """A real one: namespaces without a network, a small /dev/shm, read-only disks, few files, and a strict seccomp."""
    if os.geteuid() or shutil.which("unshare") is None:
        pytest.skip("only root may make one")
    arguments = ["--json", "--runs", f"{tmp_path}/runs", "--endpoint", "nowhere-2:29400,10.0.0.9:29400"]
    done = subprocess.run(
        ["unshare", "--mount", "--net", "--uts", sys.executable, "-m", "support.poor_machine", *arguments],
        cwd=Path(__file__).parents[2],
        env={**os.environ, "HOME": "/tmp/nobody", "ELASWAVE_SECRET": "", "PYTHONPATH": str(Path(__file__).parents[3])},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.returncode == 1, done.stderr
    told = json.loads(done.stdout)
    assert told["ok"] is False
    found = {one["what"]: one["found"] for one in told["findings"] if one["level"] != "ok"}
    failures = {one["what"] for one in told["findings"] if one["level"] == "failure"}
    assert failures == {
        *("torch", "shared memory", "loopback", "secret", "temporary files", "open files", "run folder"),
        *("node nowhere-2:29400", "node 10.0.0.9:29400"),
    }
    assert found.keys() >= {"pidfd", "workers' memory", "host name", "network", "/dev/shm"}
    assert found["node 10.0.0.9:29400"] == "this host has no route to its address"
    assert all(one["remedy"] for one in told["findings"] if one["level"] != "ok")


LIMITS = {
    "memory": {"memory.limit_in_bytes": "314572800", "memory.max": "314572800"},
    "cpu": {"cpu.cfs_quota_us": "50000", "cpu.max": "50000 100000"},
    "pids": {"pids.max": "70"},
}
LOOK = "from elaswave.base import limits as a; print(a.memory_limit(), a.cpu_quota(), a.process_limit())"


def test_limits_of_a_container_are_found(tmp_path: Path):
    made = []
    try:
        for controller, files in LIMITS.items():
            top = next((one for one in (CGROUP_ROOT / controller, CGROUP_ROOT) if one.is_dir()), None)
            group = Path(f"{top}/elaswave-test-{os.getpid()}-{controller}")
            try:
                group.mkdir()
                made.append(group)
                for name, limit in files.items():
                    if (group / name).exists():
                        (group / name).write_text(limit)
            except OSError as error:
                pytest.skip(f"control groups cannot be made here: {error}")
        enter = "".join(f"echo $$ > {group}/cgroup.procs && " for group in made)
        done = subprocess.run(["sh", "-c", f'{enter} exec "$@"', "sh", sys.executable, "-c", LOOK], capture_output=True)
        assert done.stdout.split() == [b"314572800", b"0.5", b"70"], done.stderr
    finally:
        for group in made:
            group.rmdir()


def test_a_port_in_use_is_found_and_a_folder_that_is_a_file(tmp_path: Path, capsys: pytest.CaptureFixture[str]):
    (tmp_path / "file").touch()
    with socket.create_server(("", 0)) as taken:
        port = taken.getsockname()[1]
        assert main(["doctor", "--runs", str(tmp_path / "file/runs"), "--json", "--port", str(port)]) == 1
    told = json.loads(capsys.readouterr().out)
    assert told["ok"] is False
    assert [one["what"] for one in told["findings"] if one["level"] == "failure"] == [f"port {port}", "run folder"]


def test_a_disk_without_locks_is_named(tmp_path, monkeypatch):
    def finding():
        return next(each for each in judge(inspect_machine(tmp_path / "runs", None)) if each.what == "file locks")

    assert finding().level is Level.OK
    monkeypatch.setattr("fcntl.flock", Mock(side_effect=OSError(errno.ENOLCK, "No locks available")))
    assert finding().found.endswith("runs/: No locks available")
    assert not any(tmp_path.iterdir())


def test_the_folder_of_checkpoints_is_tried_and_not_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("ELASWAVE_SETTINGS", f"--checkpoint.folder={tmp_path}/bucket/saved")
    (tmp_path / "bucket").mkdir()
    with FILE_SYSTEMS["gcsfuse"].mounted(tmp_path / "bucket"):
        findings = {finding.what: finding.found for finding in judge(inspect_machine(tmp_path / "runs", None))}
    assert findings["storage of runs"].endswith("can rename folders, link, overwrite, delete")
    assert findings["checkpoint.folder"].endswith("can't rename folders or link, so checkpoints are written in place")
    assert [path.name for path in tmp_path.rglob("*")] == ["bucket"]
