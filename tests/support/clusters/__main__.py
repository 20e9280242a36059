"""`make clusters`: the recipes and checkpoints under a real Slurm, S3 server, Kubernetes control plane and mounts.

It runs in namespaces of its own, without a network. When it ends, in whatever way, the kernel ends all its processes
and removes its networks and temporary files.
"""

# ruff: noqa: T201

import argparse
import importlib.metadata
import importlib.util
import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
import uuid
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from support.clusters import kubernetes, mounts, s3, slurm_scenarios
from support.clusters.harness import Scenario, output_of
from support.clusters.slurm_cluster import NAMES

from elaswave.faults import hosts

SCENARIOS = [*slurm_scenarios.SCENARIOS, *s3.SCENARIOS, *mounts.SCENARIOS, *kubernetes.SCENARIOS]
DEBIAN = {
    "slurm": {"slurmctld": "slurmctld", "slurmd": "slurmd", "sbatch": "slurm-client", "munged": "munge"},
    "mounts": {"fusermount3": "fuse3"},
}
CONDA_FORGE = {
    "s3": {"weed": "seaweedfs"},
    "mounts": {"rclone": "rclone", "gcsfuse": "gcsfuse"},
    "kubernetes": {"etcd": "etcd", "kube-apiserver": "kubernetes-server", "kubectl": "kubernetes-client"},
}
"""By group of scenarios: the programs that it needs, and their packages."""
VERSIONS = {
    "slurm": "slurmd -V",
    "s3": "weed version",
    "mounts": "rclone version",
    "kubernetes": "kube-apiserver --version",
}
ISOLATED = "ELASWAVE_CLUSTERS_ISOLATED"
PASSED = "passed"


def choose(words: set[str]) -> list[Scenario]:
    """Words of the same column add up; those of different columns narrow the choice."""
    chosen = SCENARIOS
    for column in range(3):
        if wanted := words & {scenario[column] for scenario in SCENARIOS}:
            chosen = [scenario for scenario in chosen if scenario[column] in wanted]
    return chosen


def missing_packages(programs: dict[str, dict[str, str]], groups: set[str]) -> list[str]:
    needed = [item for group in sorted(groups) for item in programs.get(group, {}).items()]
    return [package for program, package in needed if not shutil.which(program)]


def set_up(folder: Path, groups: set[str]) -> None:
    """Install into the folder what is missing, or exit with the command that installs it."""
    prefix = folder / "programs"
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin:{prefix}/bin"
    if problem := hosts.problem():
        sys.exit(f"error: {problem}")
    if packages := missing_packages(DEBIAN, groups):
        sys.exit(f"error: programs are missing: apt-get install --no-install-recommends {' '.join(packages)}")
    if packages := missing_packages(CONDA_FORGE, groups):
        verb = "install" if prefix.exists() else "create"
        command = ["micromamba", verb, "--yes", "--quiet", f"--prefix={prefix}", "--channel=conda-forge", *packages]
        if not shutil.which("micromamba"):
            sys.exit(f"error: put {', '.join(packages)} on PATH, or micromamba, for this: {' '.join(command)}")
        print(f"==> installing {', '.join(packages)} into {prefix}", flush=True)
        subprocess.run(command, check=True)
    if "s3" in groups and importlib.util.find_spec("s3fs") is None:
        site = folder / f"s3fs-{importlib.metadata.version('fsspec')}"  # the two are released together
        if not site.exists():
            print(f"==> installing s3fs into {site}", flush=True)
            output_of(sys.executable, "-m", "pip", "install", f"--target={site}", site.name.replace("-", "=="))
        os.environ[s3.SITE] = str(site)


def run_isolated() -> int:
    """Run this program again, as the first process of new namespaces; it dies with this one."""
    variables = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    unshare = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--net"]
    command = ["setpriv", "--pdeathsig=KILL", *unshare, *sys.orig_argv]
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    variables |= {ISOLATED: "1", "TMPDIR": "/run", "OMP_NUM_THREADS": "1"}
    return subprocess.call(command, env=variables, stdin=subprocess.DEVNULL, start_new_session=True)


def furnish_namespaces() -> None:
    output_of("ip", "link", "set", "lo", "up")
    for folder in ("/run", "/dev/shm"):
        output_of("mount", "-t", "tmpfs", "tmpfs", folder)
    files = {
        "/etc/hosts": f"127.0.0.1 localhost {os.uname().nodename}\n{NAMES}",
        "/etc/nsswitch.conf": "passwd: files\ngroup: files\nhosts: files\n",
        "/proc/sys/kernel/random/boot_id": f"{uuid.uuid4()}\n",
    }
    for path, text in files.items():
        replacement = Path("/run", Path(path).name)
        replacement.write_text(text)
        output_of("mount", "--bind", replacement, path)


def run(scenario: Scenario, parent: Path) -> list[str]:
    """The row of the table. The files of the scenario stay."""
    folder = parent / f"{scenario.name}.{scenario.variant}"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    started_s = time.monotonic()
    try:
        verdict, seen = PASSED, scenario.run(folder)
    except Exception as error:
        (folder / "failure.txt").write_text(traceback.format_exc())
        verdict, seen = "FAILED", f"{' '.join(str(error).split())[:300] or type(error).__name__}; see {folder}"
    row = [*scenario[:3], verdict, f"{time.monotonic() - started_s:.0f}", seen]
    print(f"{' '.join(row[:3])}: {verdict if verdict == PASSED else f'{verdict}: {seen}'}", flush=True)
    return row


def main() -> int:
    known = list(dict.fromkeys(scenario[column] for column in range(3) for scenario in SCENARIOS))
    parser = argparse.ArgumentParser(prog="make clusters", description=__doc__)
    parser.add_argument("--folder", type=Path, required=True, help="for installed programs, and the files of the jobs")
    parser.add_argument("--jobs", type=int, default=5, help="scenarios at once; they mostly wait")
    parser.add_argument("only", nargs="*", help=f"by default all: {' '.join(known)}")
    arguments = parser.parse_args()
    words = set(" ".join(arguments.only).replace(",", " ").split()) - {"*"}
    if words.difference(known) or not (scenarios := choose(words)):
        parser.error(f"no scenario has {' '.join(sorted(words))}; choose from: {' '.join(known)}")
    folder = arguments.folder.absolute()
    groups = {scenario.group for scenario in scenarios}
    if ISOLATED not in os.environ:
        set_up(folder, groups)
        return run_isolated()
    furnish_namespaces()
    for group in sorted(groups):
        print(f"==> {group}: {output_of(*VERSIONS[group].split()).splitlines()[0]}", flush=True)
    with ThreadPoolExecutor(arguments.jobs) as pool:
        rows = list(pool.map(lambda scenario: run(scenario, folder / "runs"), scenarios))
    print("\n| system | scenario | with | result | seconds | seen |\n" + "|---" * 6 + "|")
    print("\n".join(f"| {' | '.join(row)} |" for row in rows))
    passed = sum(row[3] == PASSED for row in rows)
    print(f"\n{passed} of {len(rows)} scenarios have passed")
    return int(passed < len(rows))


if __name__ == "__main__":
    sys.exit(main())
