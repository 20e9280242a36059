"""`launch/slurm.sbatch` in what Slurm does to a job. Each scenario has a cluster of its own."""

import json
import math
import re
from functools import partial
from pathlib import Path

from support.clusters.harness import ROOT, SCRIPTS, Scenario, committed_steps, events_of, references, text_of
from support.clusters.slurm_cluster import CPUS, GPUS, Cluster, Job, cluster_in

OWN_LOOP = "own-loop"
DDP = "unedited-ddp"
SAVE_S = 5  # long enough to show whether Slurm lets the job save


def start(cluster: Cluster, kind: str, *options: str, **variables: str) -> Job:
    variables = {"WORKERS_PER_NODE": "1", "MIN_NODES": "1" if kind == DDP else "", "SAVE_S": str(SAVE_S)} | variables
    job = cluster.submit(["--nodes=2", *options], SCRIPTS[kind], **variables)
    if kind == DDP:
        job.wait(lambda: text_of(job.log).count("with 2 processes") > 6, "a snapshot of two processes")
    else:
        job.wait_steps(6)
    return job


def hurry(cluster: Cluster) -> None:
    (cluster.folder / "hurry").touch()


def check_result(job: Job, kind: str) -> str:
    """No step is lost, or for the unedited script none before its last snapshot."""
    folder = job.cluster.folder
    references.check(kind, job.log)
    assert not (left := list(folder.glob(".*elaswave-*"))), f"it has left {left}"
    if kind == DDP:
        assert job.steps().count(1) == 1, "it has started over"
        return "resumed from its own snapshot, same loss"
    steps = [step for run in committed_steps(folder) for step in run]
    assert steps == list(range(1, len(steps) + 1)), "steps were lost or repeated"
    return "no step repeated, bitwise identical"


def resume_to_end(job: Job, kind: str) -> str:
    job.wait_requeued()
    hurry(job.cluster)
    job.release()
    job.wait_ended("COMPLETED", restarts=1)
    return f"requeued, {check_result(job, kind)}"


def dead_node(cluster: Cluster, kind: str) -> str:
    """The unedited script needs both nodes here, so it must get a new allocation."""
    needs_all = {"MIN_NODES": "", "ELASWAVE_SETTINGS": "--elasticity.wait_for_workers_s=30"} if kind == DDP else {}
    job = start(cluster, kind, **needs_all)
    cluster.power_off("n2")
    cluster.mark_down("n2")
    if needs_all:
        return resume_to_end(job, kind)
    job.wait_steps(4)
    hurry(cluster)
    job.wait_ended("COMPLETED", restarts=0)
    return check_result(job, kind)


def start_without_first_node(cluster: Cluster, kind: str) -> Job:
    """Slurm notices that at once; but for the own loop only when the job has ended."""
    job = start(cluster, kind)
    assert job.fields()["BatchHost"] == "n1"
    cluster.power_off("n1")
    if kind != OWN_LOOP:
        cluster.mark_down("n1")
    job.wait_steps(4)
    return job


def wait_released(job: Job) -> None:
    job.wait(lambda: job.cluster.ask("sinfo", "-h", "-p", "low", "-n", "n2", "-o", "%T") == "idle", "its node is free")
    job.cluster.mark_down("n1")


def dead_first_node(cluster: Cluster, kind: str) -> str:
    job = start_without_first_node(cluster, kind)
    hurry(cluster)
    wait_released(job)
    job.wait_requeued()
    job.release()
    fields = job.wait_ended("COMPLETED", restarts=1)
    assert fields["NumNodes"] == "1" or kind != OWN_LOOP  # without accounting, Slurm can't change a job twice
    assert len(committed_steps(cluster.folder)) == 1, "the batch script has done more than to report the exit status"
    return f"log continues, nodes released, {check_result(job, kind)}"


def first_node_then_notice(cluster: Cluster, kind: str) -> str:
    job = start_without_first_node(cluster, kind)
    cluster.ask("scancel", "--signal=TERM", job.number)
    wait_released(job)
    return resume_to_end(job, kind)


def run_out_of_time(job: Job) -> None:
    """Limits are in minutes; the notice comes 60 to 90 s before."""
    hours, minutes, seconds = map(int, job.fields()["RunTime"].split(":"))
    job.update(f"TimeLimit={math.ceil(60 * hours + minutes + (seconds + 70) / 60)}")
    job.wait_requeued()
    job.update("TimeLimit=30")


def time_limit(cluster: Cluster, kind: str) -> str:
    """The own loop takes longer to save than `leave_timeout_s`."""
    job = start(cluster, kind, "--time=30", SAVE_S="25")
    run_out_of_time(job)
    return resume_to_end(job, kind)


def preempted_with_grace(cluster: Cluster, kind: str) -> str:
    job = start(cluster, kind, "--partition=grace")
    cluster.preempt_all()
    return resume_to_end(job, kind)


def preempted(cluster: Cluster, kind: str) -> str:
    job = start(cluster, kind)
    cluster.preempt_all()
    return resume_to_end(job, kind)


def cancelled(cluster: Cluster, kind: str) -> str:
    job = start(cluster, kind)
    cluster.ask("scancel", job.number)
    job.wait_ended("CANCELLED", restarts=0)
    assert not list(cluster.folder.glob(".*elaswave-*")), "it has left its secret"
    if kind == DDP:
        return "not requeued"
    ((checkpoint,),) = events_of(cluster.folder, "checkpoint")
    assert checkpoint["step"] == committed_steps(cluster.folder)[0][-1]
    return "last step saved, not requeued"


def joined(cluster: Cluster, kind: str) -> str:
    """The first allocation gets its notice, and the one that has joined finishes the training."""
    first = start(cluster, kind)
    second = cluster.submit(["--nodes=1"], SCRIPTS[kind], JOIN=first.number, WORKERS_PER_NODE="1")

    def has_three_workers() -> bool:
        if kind == DDP:
            return "with 3 processes" in text_of(first.log) + text_of(second.log)
        (commits,) = events_of(cluster.folder, "step_committed")
        return len({event["worker_id"] for event in commits}) == 3

    second.wait(has_three_workers, "a step of three workers")
    cluster.ask("scancel", "--signal=TERM", first.number)
    first.wait_ended("COMPLETED", restarts=0)
    second.wait_steps(2)
    hurry(cluster)
    second.wait_ended("COMPLETED", restarts=0)
    with first.log.open("a") as both_logs:
        both_logs.write(text_of(second.log))
    return f"2, 3, then 1 node; {check_result(first, kind)}"


def save_too_slow(cluster: Cluster, kind: str) -> str:
    """The job says so at its first checkpoint, and is requeued in time although the save of its stop doesn't end."""
    settings = {"SAVE_S": "12", "NOTICE_S": "10", "ELASWAVE_CHECKPOINT_EVERY_STEPS": "5"}
    job = start(cluster, kind, "--time=30", ELASWAVE_SETTINGS="--elasticity.leave_timeout_s=600", **settings)
    assert text_of(job.log).count("a stop may not be saved in time") == 1
    (cluster.folder / "stall").touch()
    run_out_of_time(job)
    assert "the time limit leaves no more time to save" in text_of(job.log)
    hurry(cluster)
    job.release()
    job.wait_ended("COMPLETED", restarts=1)
    references.check(kind, job.log)
    return "warned in advance, requeued before the limit, bitwise identical"


def config_job(cluster: Cluster, _variant: str) -> str:
    program = [str(ROOT / "configs/train/gpt_tiny.toml"), "--checkpoint.every_steps=1000", "--training.steps=100000"]
    job = cluster.submit(["--nodes=2"], program, WORKERS_PER_NODE="1")
    job.wait(lambda: any(committed_steps(cluster.folder)), "a step")
    cluster.ask("scancel", "--signal=USR1", job.number)
    job.wait_requeued()
    job.release()
    job.wait(lambda: any(committed_steps(cluster.folder)[1:]), "a step of the requeued job")
    cluster.ask("scancel", job.number)
    job.wait_ended("CANCELLED", restarts=1)
    before, after = committed_steps(cluster.folder)
    assert after[0] == before[-1] + 1
    return "SIGUSR1: requeued, no step repeated"


RESOURCES_SCRIPT = """
import json, os, sys
names = "LOCAL_WORLD_SIZE", "CUDA_VISIBLE_DEVICES"
sys.stdout.write(f"has {json.dumps([len(os.sched_getaffinity(0)), *map(os.environ.get, names)])}\\n")
raise ValueError("a typo")
"""


def whole_nodes(cluster: Cluster, _variant: str) -> str:
    """A job that asks for nothing but nodes; its script then fails."""
    (cluster.folder / "train.py").write_text(RESOURCES_SCRIPT)
    job = cluster.submit(["--nodes=1"], ["train.py"])
    fields = job.wait_ended("FAILED", restarts=0)
    seen = set(re.findall(r"^has (.*)", text_of(job.log), re.MULTILINE))
    assert seen == {json.dumps([CPUS, str(GPUS), ",".join(map(str, range(GPUS)))])}, seen
    assert "ValueError: a typo" in text_of(job.log)
    assert fields["ExitCode"] == "1:0"
    assert fields["NumCPUs"] == str(CPUS)
    return "all processors, a worker per GPU; a script's error ends it FAILED"


def _on_own_cluster(scenario, variant: str, folder: Path) -> str:
    with cluster_in(folder) as cluster:
        return scenario(cluster, variant)


_VARIANTS = {
    dead_node: SCRIPTS,
    dead_first_node: SCRIPTS,
    first_node_then_notice: SCRIPTS,
    preempted_with_grace: SCRIPTS,
    preempted: SCRIPTS,
    time_limit: SCRIPTS,
    cancelled: SCRIPTS,
    joined: SCRIPTS,
    save_too_slow: [OWN_LOOP],
    config_job: ["config"],
    whole_nodes: ["script"],
}
SCENARIOS = [
    Scenario("slurm", scenario.__name__.replace("_", "-"), variant, partial(_on_own_cluster, scenario, variant))
    for scenario, variants in _VARIANTS.items()
    for variant in variants
]
