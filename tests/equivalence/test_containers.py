"""The recipes for Kubernetes and Docker, in what these systems do to containers."""

import os
import signal

import pytest
from support import recipes
from support.pods import Names
from support.torchrun_job import TrainJob
from support.training import digests

from elaswave.faults.hosts import Hosts

LONG_LEASE = "--elasticity.suspicion_s=3"  # a pod that starts must not make the other pods of a busy machine seem lost


def becomes_of(status: int) -> str:
    """What the JobSet's Job makes of a pod whose container has ended.

    A pod that was deleted, as by `kubectl drain`, counts as complete, too, if its container ends with 0
    (getNewFinishedPods in pkg/controller/job/job_controller.go).
    """
    if status == 0:
        return "complete"
    rules = recipes.batch_job("jobset")["spec"]["podFailurePolicy"]["rules"]
    is_ignored = any(status in rule["onExitCodes"]["values"] for rule in rules if "onExitCodes" in rule)
    return "another pod" if is_ignored else "a failure, and another pod"


@pytest.mark.slow
def test_pods_come_back_under_their_names(job: TrainJob, hosts: Hosts, fault_free: dict[int, str]):
    """One is evicted and started on another machine, one is killed for its memory."""
    jobset = recipes.read("launch/kubernetes/jobset.yaml")
    (workers,) = jobset["spec"]["replicatedJobs"]
    (container,) = workers["template"]["spec"]["template"]["spec"]["containers"]
    names = Names(job.folder / "dns", hosts, jobset["spec"]["network"]["subdomain"])
    *options, _script = container["args"]
    command = [*options, "--nnodes=3:4096", *job.command(LONG_LEASE)]  # three pods of eight, and a config
    variables = recipes.pod_variables(container, {})

    def start(pod: int, host: int):
        name = f"{jobset['metadata']['name']}-{workers['name']}-0-{pod}"
        return job.start(names.torchrun(name, host, command), variables)

    pods = [start(pod, host) for pod, host in enumerate(range(3))]
    job.wait_size(3)
    job.wait_running(1, 3)

    since = job.poll()
    pods[0].send_signal(signal.SIGTERM)  # the first seed
    assert becomes_of(job.ended(pods[0])) == "another pod", job.story()
    job.wait_size(2, since)
    since = job.poll()
    start(0, 3)
    members = job.wait_size(3, since)
    view = job.wait_members(list(members.values()), since)
    job.wait_running(view["epoch"], 3, since)  # the newcomer holds state once it has committed a step

    os.kill(pods[1].pid, signal.SIGKILL)
    assert becomes_of(job.ended(pods[1])) == "a failure, and another pod"
    since = job.poll()
    start(1, 1)
    job.wait_size(3, since)
    told = [event["message"] for event in job.events if event["kind"] == "error"]
    assert any("all workers are on one machine now" in message for message in told)
    job.finish(fault_free, [143, -signal.SIGKILL, 0, 0, 0])


@pytest.mark.slow
def test_a_compose_job_goes_on_after_stop_and_up(job: TrainJob, hosts: Hosts, fault_free: dict[int, str]):
    """One of its hosts is enough; the names of the others have no address."""
    host = recipes.compose("host1", NODES="1:64", TRAIN=" ".join(job.command()))
    names = Names(job.folder / "dns", hosts)
    command = names.torchrun("host1", 0, host.arguments)

    container = job.start(command, host.variables)
    job.wait_size(2)
    job.wait_running(1, 2)
    container.send_signal(signal.SIGTERM)
    assert job.ended(container) == 128 + signal.SIGTERM, job.story()

    job.hurry()
    assert job.ended(job.start(command, host.variables)) == 0, job.story()
    found = digests(job.history())
    assert min(found) > 1
    assert found.items() <= fault_free.items()
    assert max(found) == max(fault_free)
