"""A real Slurm on this machine: a controller and three nodes, each with its own network, processes and boot id."""

import contextlib
import os
import re
import stat
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

from support.clusters.harness import ROOT, output_of, running, text_of, until

from elaswave.base.processes import kill_session
from elaswave.faults.hosts import Hosts, address

HOSTS = ("head", "n1", "n2", "n3")
NAMES = "".join(f"{address(index)} {name}\n" for index, name in enumerate(HOSTS))  # for /etc/hosts
GPUS = 2  # per node; Slurm only needs device files for them
CPUS = 2
GRACE_S = 45
ACTIVE_STATES = ("PENDING", "RUNNING", "SIGNALING", "RESIZING", "COMPLETING")

CONFIG = f"""
ClusterName=test
SlurmctldHost=head
SlurmUser=root
AuthInfo=socket=FOLDER/munge
StateSaveLocation=FOLDER
SlurmdSpoolDir=FOLDER/%n
SlurmctldPidFile=FOLDER/slurmctld.pid
SlurmdPidFile=FOLDER/%n.pid
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=100
GresTypes=gpu
MpiDefault=none
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0,sched_interval=3
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=n[1-3] CPUs={CPUS} RealMemory=4000 Gres=gpu:{GPUS}
PartitionName=low Nodes=n[1-3] Default=YES PriorityTier=1
PartitionName=grace Nodes=n[1-3] PriorityTier=1 GraceTime={GRACE_S}
PartitionName=high Nodes=n[1-3] PriorityTier=2 PreemptMode=OFF
"""
BOOT = 'hostname "$0" && mount --bind "$1" /proc/sys/kernel/random/boot_id && shift && { "$@" & wait; }'


class Cluster:
    """Jobs are submitted from `folder`, which also gets the logs of Slurm's daemons."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self._stack = stack
        self._hosts = stack.enter_context(Hosts(len(HOSTS)))
        self._state = state = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        self._variables = {"SLURM_CONF": str(state / "slurm.conf")}
        (state / "slurm.conf").write_text(CONFIG.replace("FOLDER", str(state)))
        (state / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # named, so that slurmd looks for none
        (state / "gres.conf").write_text(f"Name=gpu File={state}/gpu[0-{GPUS - 1}]\n")
        for index in range(GPUS):
            os.mknod(state / f"gpu{index}", stat.S_IFCHR | 0o600, os.stat("/dev/null").st_rdev)
        (state / "key").write_bytes(os.urandom(128))
        (state / "key").chmod(0o600)
        state.chmod(0o755)
        files = [f"--{name}-file={state / name}" for name in ("key", "pid", "seed")]
        self._boot("head", "munged", "--foreground", "--force", f"--socket={state}/munge", *files)
        until((state / "munge").exists, "munged")
        self._boot("head", "slurmctld", "-D")
        self._nodes = {node: self._boot(node, "slurmd", "-D", "-N", node) for node in HOSTS[1:]}
        until(lambda: self.ask("sinfo", "-h", "-p", "low", "-o", "%D %T") == "3 idle", "three idle nodes")

    def _boot(self, host: str, *daemon: str) -> int:
        boot_id = self._state / f"{host}.boot"
        boot_id.write_text(f"{uuid.uuid4()}\n")
        machine = ["unshare", "--pid", "--fork", "--kill-child", "--mount-proc", "--uts", "sh", "-c", BOOT]
        command = self._hosts.command(HOSTS.index(host), [*machine, host, str(boot_id), *daemon])
        return self._stack.enter_context(running(command, self.folder / f"slurm-{host}.log", self._variables)).pid

    def ask(self, *command: str, **variables: str) -> str:
        environment = os.environ | self._variables | variables
        return output_of(*self._hosts.command(0, command), env=environment, cwd=self.folder)

    def power_off(self, node: str) -> None:
        """Its network goes first, so that nobody sees a connection close."""
        index = HOSTS.index(node)
        self._hosts.router.cut([[index], [other for other in range(len(HOSTS)) if other != index]])
        kill_session(self._nodes[node])

    def mark_down(self, node: str) -> None:
        """As Slurm does when a node hasn't answered for five minutes."""
        self.ask("scontrol", "update", f"NodeName={node}", "State=DOWN", "Reason=failed")

    def submit(self, options: list[str], program: list[str], **variables: str) -> Job:
        recipe = str(ROOT / "launch/slurm.sbatch")
        return Job(self, self.ask("sbatch", "--parsable", *options, recipe, *program, **variables))

    def preempt_all(self) -> None:
        self.ask("sbatch", "--partition=high", "--nodes=3", "--exclusive", "--output=/dev/null", "--wrap=true")


@contextlib.contextmanager
def cluster_in(folder: Path) -> Iterator[Cluster]:
    with contextlib.ExitStack() as stack:
        yield Cluster(folder, stack)


class Job:
    """A job of the recipe, as its user sees it: by Slurm's commands and by its log."""

    def __init__(self, cluster: Cluster, number: str) -> None:
        self.cluster = cluster
        self.number = number
        self.log = cluster.folder / f"elaswave-{number}.log"

    def fields(self) -> dict[str, str]:
        return dict(re.findall(r"(\w+)=(\S*)", self.cluster.ask("scontrol", "show", "job", self.number)))

    def update(self, *changes: str) -> None:
        self.cluster.ask("scontrol", "update", f"JobId={self.number}", *changes)

    def steps(self) -> list[int]:
        return [int(step) for step in re.findall(r"^step (\d+) (?:done|with)", text_of(self.log), re.MULTILINE)]

    def wait(self, condition, what: str):
        def is_met():
            fields = self.fields()
            value = condition()
            assert value or fields["JobState"] in ACTIVE_STATES, (
                f"the job is {fields['JobState']} ({fields['ExitCode']}) before {what}"
            )
            return value

        return until(is_met, what)

    def wait_steps(self, count: int) -> None:
        """Until the log has so many more."""
        before = len(self.steps())
        self.wait(lambda: len(self.steps()) >= before + count, f"{count} more steps in the log")

    def wait_requeued(self) -> None:
        def is_requeued() -> bool:
            fields = self.fields()
            return fields["Restarts"] == "1" and fields["JobState"] != "COMPLETING"

        self.wait(is_requeued, "it is requeued")

    def release(self) -> None:
        """Slurm holds most requeued jobs back for two minutes."""
        with contextlib.suppress(AssertionError):  # this one has started
            self.update("StartTime=now")

    def wait_ended(self, state: str, restarts: int) -> dict[str, str]:
        until(lambda: self.fields()["JobState"] not in ACTIVE_STATES, "the end of the job")
        fields = self.fields()
        seen = fields["JobState"], int(fields["Restarts"])
        assert seen == (state, restarts), f"the job is {seen[0]} after {seen[1]} restarts, not {state} after {restarts}"
        return fields
