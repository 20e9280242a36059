"""Workers listen where other hosts reach them, also on hosts without a default route whose own name is loopback."""

import subprocess
import sys

import pytest
from support.torchrun_job import TrainJob
from support.warm import TORCHRUN_THERE, Process

from elaswave.faults.hosts import Hosts, address

FAST = "10.74.0.{}"  # a second network, which only the variables tell of


def ip(hosts: Hosts, host: int, line: str) -> None:
    subprocess.run(hosts.command(host, ["ip", *line.split()]), check=True)


@pytest.fixture
def debian(hosts: Hosts, job: TrainJob) -> Hosts:
    for host in (0, 1):
        ip(hosts, host, "route del default")
        ip(hosts, host, f"route add {address(1 - host)} via {address(host)[:-1]}1")
        folder = job.folder / f"host{host}"
        folder.mkdir()
        (folder / "order").write_text("hosts: files\n")
        (folder / "names").write_text(f"127.0.1.1 host{host}\n{address(1 - host)} host{1 - host}\n")
    return hosts


def start(job: TrainJob, hosts: Hosts, host: int, *flags: str, **variables: str) -> Process:
    options = ["--rdzv-backend=elaswave", f"--rdzv-endpoint=host0:{job.port}", "--nnodes=2", "--max-restarts=3", *flags]
    place = [hosts._path(host), str(job.folder / f"host{host}"), f"host{host}"]
    return job.start([TORCHRUN_THERE, *place, *options, *job.command()], variables)


def listeners(hosts: Hosts, host: int, pid: int) -> set[str]:
    table = subprocess.run(hosts.command(host, ["ss", "-Htlnp"]), check=True, capture_output=True, text=True).stdout
    return {line.split()[3].rpartition(":")[0] for line in table.splitlines() if f"pid={pid}," in line}


def addresses_of_workers(job: TrainJob, hosts: Hosts) -> list[set[str]]:
    pids = job.wait_size(2)
    job.wait_running(1, 2)
    return [listeners(hosts, host, job.workers_of(pids, host)[0]) for host in (0, 1)]


@pytest.mark.slow
def test_the_named_interface_carries_the_links(job: TrainJob, debian: Hosts, fault_free: dict[int, str]):
    ip(debian, 0, f"link add fast0 type veth peer name fast0 netns {debian._path(1)}")
    for host in (0, 1):
        ip(debian, host, f"address add {FAST.format(host + 1)}/24 dev fast0")
        ip(debian, host, "link set fast0 up")
    for host in (0, 1):
        start(job, debian, host, NCCL_SOCKET_IFNAME="^lo,eth")
    assert addresses_of_workers(job, debian) == [{FAST.format(1)}, {FAST.format(2)}]
    job.replace_one(2)
    job.finish(fault_free, [0, 0])


@pytest.mark.slow
@pytest.mark.draw(1, always=["--node-rank=0"])
@pytest.mark.parametrize(
    "first_flag", ["--node-rank=0", "--local-addr=host0", "--rdzv-conf=bind=0.0.0.0", "--rdzv-endpoint=0.0.0.0:{port}"]
)
def test_without_a_variable_no_worker_announces_loopback(
    job: TrainJob, debian: Hosts, fault_free: dict[int, str], first_flag: str
):
    start(job, debian, 0, first_flag.format(port=job.port))
    start(job, debian, 1)
    assert addresses_of_workers(job, debian) == [{address(0)}, {address(1)}]
    job.finish(fault_free, [0, 0])


@pytest.mark.slow
def test_a_job_in_which_one_host_insists_on_loopback_ends_at_once(job: TrainJob, debian: Hosts):
    agents = [start(job, debian, 0, "--rdzv-conf=bind=host0"), start(job, debian, 1)]
    for agent in agents:
        assert job.ended(agent) == 1
        assert "listens at 127.0.1.1, which only its own host can reach" in job.output(agent)


@pytest.mark.slow
def test_an_address_that_the_other_host_cannot_reach_is_named(job: TrainJob, debian: Hosts):
    for host in (0, 1):
        ip(debian, host, "link add fast0 type veth peer name end0")
        ip(debian, host, f"address add {FAST.format(host + 1)}/32 dev fast0")
        ip(debian, host, "link set end0 up")
        ip(debian, host, "link set fast0 up")
    agents = [start(job, debian, host, GLOO_SOCKET_IFNAME="fast0") for host in (0, 1)]
    job.wait_output(agents[1], f"others cannot reach it at {FAST.format('')}")


def test_a_host_without_an_address_says_so_at_once(job: TrainJob, debian: Hosts):
    ip(debian, 1, "link set eth0 down")
    agent = start(job, debian, 1)
    assert job.ended(agent) == 1
    assert "no interface of this host is up" in job.output(agent)


def test_an_interface_counts_as_soon_as_it_has_a_carrier(hosts: Hosts):
    code = (
        "import os; from elaswave.base.interfaces import of_this_host\n"
        "for end in ('fast0', 'end0'):\n"
        "    os.system(f'ip link set {end} up')\n"
        "    print(*(interface.name for interface in of_this_host()))"
    )
    ip(hosts, 0, "link add fast0 type veth peer name end0")
    ip(hosts, 0, f"address add {FAST.format(1)}/24 dev fast0")
    assert subprocess.check_output(hosts.command(0, [sys.executable, "-c", code])) == b"eth0\neth0 fast0\n"
