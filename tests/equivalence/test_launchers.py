"""Commands that other systems write for torchrun work with our backend."""

import os
import shlex
import signal
import sys
from pathlib import Path

import pytest
from support.agents import TORCHRUN
from support.torchrun_job import ROOT, TrainJob
from support.warm import TORCHRUN_THERE

from elaswave.faults.hosts import Hosts, address

ACCELERATE = str(Path(sys.executable).with_name("accelerate"))
SCRIPT = [str(ROOT / "tests/support/scripts/around_training_script.py"), "accelerate", "12"]
KILL = {"DURING": "step == 5 and os.environ['RANK'] == '1' and die_once(); step == 8 and wait_for_two()"}
QUESTIONNAIRE = """
compute_environment: LOCAL_MACHINE
debug: false
distributed_type: MULTI_GPU
downcast_bf16: 'no'
gpu_ids: all
machine_rank: {rank}
main_process_ip: {host}
main_process_port: {port}
main_training_function: main
mixed_precision: 'no'
num_machines: 2
num_processes: 2
rdzv_backend: static
same_network: {same_network}
use_cpu: false
"""
"""What `accelerate config` writes for two machines."""
WRAPPING_TORCHRUN = """
from torch.distributed.elastic.multiprocessing.subprocess_handler import subprocess_handler
from torch.distributed.run import main

subprocess_handler._maybe_wrap_command_args_with_numa_binding = lambda words, **_: ("env", "WRAPPED=yes", *words)
main()
"""
"""Puts a program before each worker, as `--numa-binding` puts numactl on a host with GPUs."""


def test_nodes_meet_at_the_master_and_have_the_ranks_that_they_name(
    job: TrainJob, hosts: Hosts, fault_free: dict[int, str]
):
    """The last node comes first, and shares the master's host."""
    flags = ["--nnodes", "3", "--master_addr", address(0), "--master_port", str(job.port), "--max_restarts", "3"]
    flags += ["--rdzv_backend", "elaswave"]
    agents = {}
    for node_rank, host in ((2, 0), (0, 0), (1, 1)):
        words = [TORCHRUN_THERE, hosts._path(host), "", "", *flags, "--node_rank", str(node_rank), *job.command()]
        since = job.poll()
        agents[node_rank] = job.start(words)
        job.wait_output(agents[node_rank], "the nodes meet at")
        if node_rank == 0:
            job.wait("node", since, pid=agents[2].pid)
    assert {rank: job.agent_of(pid) for rank, pid in job.wait_size(3).items()} == agents
    job.replace_one(3)
    job.finish(fault_free, [0, 0, 0])


def test_processes_of_torchrun_without_our_backend_are_refused_with_the_right_command(job: TrainJob):
    words = ["--nproc-per-node=2", *job.command()]
    agent = job.start([*TORCHRUN, *words])
    assert job.ended(agent) == 1
    lines = {line for line in job.output(agent).splitlines() if "elaswave: " in line}
    assert len(lines) == 1, job.story()
    assert lines.pop().endswith(f"torchrun --rdzv-backend=elaswave {shlex.join(words)}")
    assert "step 1" not in job.output(agent)


@pytest.mark.slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("same_network", ["true", "false"])
def test_accelerate_launch_on_two_machines_survives_a_kill(job: TrainJob, hosts: Hosts, same_network: str):
    code = KILL | {"AFTER": "print('rank', os.environ['RANK'], 'has', model.weight.tolist())"}
    for rank in (0, 1):
        config = job.folder / f"machine{rank}.yaml"
        config.write_text(QUESTIONNAIRE.format(rank=rank, host=address(0), port=job.port, same_network=same_network))
        flags = ["--config_file", str(config), "--rdzv_backend", "elaswave", "--max_restarts", "3"]
        job.start(hosts.command(rank, [ACCELERATE, "launch", *flags, *SCRIPT]), code)
    weights = set()
    for rank, agent in enumerate(job.agents):
        assert job.ended(agent) == 0, job.story()
        assert "begins again as under torchrun" not in job.output(agent)
        weights.add(job.output(agent).split(f"rank {rank} has ")[1].splitlines()[0])
    assert (job.folder / "died").exists()
    assert len(weights) == 1


@pytest.mark.slow
def test_a_signal_that_torchrun_is_to_handle_lets_the_job_stop_in_order(job: TrainJob):
    agent = job.torchrun(2, options=["--signals-to-handle=SIGTERM,SIGUSR2"])
    job.wait_running(1, 2)
    os.kill(agent.pid, signal.SIGUSR2)
    assert job.ended(agent) == 128 + signal.SIGUSR2
    assert "SIGUSR2: leaving after the current step" in job.output(agent)


@pytest.mark.slow
def test_a_script_that_torchrun_is_to_run_by_its_path_survives_a_kill(job: TrainJob):
    agent = job.torchrun(2, options=["--run-path"], command=SCRIPT, environment=KILL)
    assert job.ended(agent) == 0, job.story()
    assert (job.folder / "died").exists()
    assert "starts as an elastic job" in job.output(agent)


@pytest.mark.slow
def test_an_unedited_script_is_elastic_behind_the_program_that_binds_it_to_cores(job: TrainJob):
    (job.folder / "wrapping.py").write_text(WRAPPING_TORCHRUN)
    code = KILL | {"FIRST": "assert os.environ['WRAPPED'] == 'yes'"}
    agent = job.torchrun(2, launcher=str(job.folder / "wrapping.py"), command=SCRIPT, environment=code)
    assert job.ended(agent) == 0, job.story()
    assert (job.folder / "died").exists()
    assert "starts as an elastic job" in job.output(agent)
