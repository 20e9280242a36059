"""Runs `model_parallel_script`, and reads what it prints."""

import re
from pathlib import Path

from support.torchrun_job import ROOT, TrainJob
from support.warm import Process

SCRIPT = str(ROOT / "tests/support/scripts/model_parallel_script.py")
BITS = re.compile(r"^bits (\w+)$", re.MULTILINE)
STEP = re.compile(r"^step (\d+) loss (\S+) norm (\S+)$", re.MULTILINE)


def start(
    job: TrainJob, workers: int, *settings: str, restarts: int = 100, nodes: int = 1, **environment: object
) -> Process:
    variables = {"ELASWAVE_SPARES": "0"} | {name: str(value) for name, value in environment.items()}
    command = [SCRIPT, str(job.folder), *settings]
    return job.torchrun(workers, str(nodes), command=command, environment=variables, restarts=restarts)


def bits(job: TrainJob, *agents: Process) -> str:
    """Of the final weights."""
    assert {*map(job.ended, agents)} == {0}, job.story()
    (digest,) = BITS.findall("".join(map(job.output, agents)))
    return digest


def num_processes(job: TrainJob) -> int:
    job.poll()
    return len({event["pid"] for event in job.events if event["kind"] == "joined"})


def resume_option(job: TrainJob, agent: Process, step: int) -> str:
    """As the job has told it."""
    (checkpoint,) = set(re.findall(rf"--checkpoint.resume=(\S+step-{step:08})", job.output(agent)))
    return f"--checkpoint.resume={Path(job.folder, checkpoint)}"
