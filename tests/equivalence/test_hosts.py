"""A job on several hosts of one machine under stock torchrun, and what cuts of their network do to it."""

import subprocess
import sys

import pytest
from support.torchrun_job import TrainJob
from support.warm import TORCHRUN_THERE

from elaswave.faults.hosts import Hosts, address
from elaswave.faults.scenario import Fault

SAY_HOST = "import os; print(os.stat('/proc/self/ns/net').st_ino)"


def start(job: TrainJob, hosts: Hosts, *overrides: str) -> dict[int, int]:
    """An agent with one worker on every host; returns the pids of the workers, by host."""
    seeds = ",".join(f"{address(host)}:{job.port}" for host in range(3))
    options = [f"--rdzv-endpoint={seeds}", f"--rdzv-id={job.run_id}", "--nnodes=3:8", "--nproc-per-node=1"]
    options += ["--rdzv-backend=elaswave", "--max-restarts=100", "--monitor-interval=0.05"]
    for host in range(3):
        job.start([TORCHRUN_THERE, hosts._path(host), "", "", *options, *job.command(*overrides)])
    pids = job.wait_size(3)
    job.wait_running(1, 3)
    return {host: job.workers_of(pids, host)[0] for host in range(3)}


def leader(job: TrainJob) -> int:
    """The host whose agent leads."""
    return [agent.pid for agent in job.agents].index(job.wait("view")["pid"])


def test_the_smaller_part_stops_and_the_larger_goes_on(job: TrainJob, hosts: Hosts, fault_free: dict[int, str]):
    """The host that leads is cut off, and comes back when the cut is healed."""
    pids = start(job, hosts)
    alone = leader(job)
    others = sorted({0, 1, 2} - {alone})
    since = job.poll()
    hosts.router.keep(job.folder)
    heal = Fault(what="cut", sides=[[alone], others]).from_outside(job.folder, [])
    view = job.wait_members([pids[host] for host in others], since)
    job.wait_running(view["epoch"], 2, since)
    job.wait_dead(pids[alone])

    since = job.poll()
    heal()
    again = job.wait_size(3, since)
    assert {pids[host] for host in others} < set(again.values())
    view = job.wait_members(list(again.values()), since)
    job.wait_running(view["epoch"], 3, since)
    job.finish(fault_free, [0, 0, 0])


@pytest.mark.slow
def test_of_three_single_hosts_that_resume_by_themselves_one_goes_on(
    job: TrainJob, hosts: Hosts, fault_free: dict[int, str]
):
    """All live, and race for the witness."""
    pids = start(job, hosts, "--checkpoint.every_steps=4", "--checkpoint.resume=auto")
    since = job.poll()
    hosts.router.cut([[0], [1], [2]])
    [winner] = job.wait_size(1, since).values()
    job.wait_running(job.wait_members([winner], since)["epoch"], 1, since)
    for pid in set(pids.values()) - {winner}:
        job.wait_dead(pid)
    assert len({event["node_id"] for event in job.events[since:] if event["kind"] == "view"}) == 1

    hosts.router.heal([[0], [1], [2]])
    assert winner in job.wait_size(3, since).values()
    job.finish(fault_free, [0, 0, 0])


@pytest.mark.slow
def test_one_of_two_hosts_goes_that_do_not_hear_each_other(job: TrainJob, hosts: Hosts, fault_free: dict[int, str]):
    """Both hear the one that leads, so that nothing but their workers notices."""
    start(job, hosts)
    mute, deaf = sorted({0, 1, 2} - {leader(job)})
    since = job.poll()
    hosts.router.cut([[mute], [deaf]], one_way=True)
    job.wait_size(2, since)
    told = [event["reason"] for event in job.events[since:] if event["kind"] == "view"]
    assert "connections to rank" in told[0]
    assert "others cannot reach it" in told[-1]
    hosts.router.heal([[mute], [deaf]], one_way=True)
    job.finish(fault_free, [0, 0, 0])


def test_hosts_end_with_the_process_that_made_them(hosts: Hosts):
    code = (
        "import os, signal\nfrom elaswave.faults.hosts import Hosts\n"
        "hosts = Hosts(2)\nprint(os.stat(f'/proc/self/fd/{hosts._namespaces[0]}').st_ino, flush=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False)
    there = subprocess.run(["lsns", "-t", "net", "-n", "-o", "NS"], capture_output=True, text=True, check=False).stdout
    own = subprocess.run(hosts.command(0, [sys.executable, "-c", SAY_HOST]), capture_output=True, text=True, check=True)
    assert done.stdout.strip() not in there.split()
    assert done.stdout.strip() != own.stdout.strip()
