"""A part of `growth`: the messages of real workers in a step, and their connections after a kill, by job size.

They take the path of GPUs: a process group carries gradients and weights, here gloo's, and the built-in transport uses
TCP.
"""

import json
import os
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from elaswave.communicator import torch_group
from elaswave.communicator.inbox import Inbox
from elaswave.communicator.link import HEADER_BYTES, Frame, FrameKind, Link
from elaswave.errors import BenchError
from elaswave.faults.kinds import Kill
from elaswave.faults.scenario import scenario_toml
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.lab.bench.harness.result import Target, at_most, paired_ratios, spread
from elaswave.run.run_folder import RUN_FOLDER_VARIABLE

KINDS = ("loop", "sharded", "HSDP", "pipeline")
IMPORTS = ("torch._dynamo", "elaswave.engines.sharded.engine")
SCRIPT = "elaswave.lab.bench.scaling.worker_costs_script"
GOAL = 3  # times the costs of the smallest job
SIZES = (8, 96)
NOTE = "real workers: sent and received in a step, and links used since the start; the median worker, and the most"
MEASURED_STEPS = range(5, 13)  # one of them has the timings of a pipeline
COSTS = ("report_bytes", "messages", "most_report_bytes", "most_messages")
KILLED_IN = 14
STEPS = 18
STAGES = 4
LAYERS = 8  # of the perceptron
TIMEOUT_S = 900.0
POLL_S_PER_WORKER = 3e-4
METERS = "meters"
SETTINGS = (
    "--elasticity.collectives=gloo",
    "--elasticity.transport=tcp",
    "--elasticity.spares=0",
    "--elasticity.hang_s=120",
    "--run.progress=false",
    f'--run.callbacks=["{__name__}:Meter"]',
)

Row = Mapping[str, Any]


class Meter:
    """A callback of the measured jobs: writes down a worker's counts when it commits a step."""

    def __init__(self) -> None:
        """Patch the built-in transport of this worker, so that every message that it sends or receives is counted."""
        self._path = meter_path()
        self._counts = Counter(messages=0, report_bytes=0)
        self._peers = set[str]()
        # Many workers on few cores poll less often.
        torch_group.POLL_S = POLL_S_PER_WORKER * int(os.environ["WORLD_SIZE"])
        send = Link.send
        on_frame = Inbox.on_frame

        def counted_send(link: Link, header: bytes, payload: memoryview | None = None) -> None:
            self._count(link, header[0], len(header))  # a header's first byte is the frame's kind
            send(link, header, payload)

        def counted_frame(inbox: Inbox, link: Link, frame: Frame, payload: Any) -> None:
            self._count(link, frame.kind, HEADER_BYTES + frame.size)
            on_frame(inbox, link, frame, payload)

        Link.send = counted_send  # pyrefly: ignore [bad-assignment]
        Inbox.on_frame = counted_frame  # pyrefly: ignore [bad-assignment]

    def _count(self, link: Link, kind: int, num_bytes: int) -> None:
        """Note the peer, and count a message unless it only announces the epoch. Bytes count only for reports."""
        self._peers.add(link.peer)
        if kind != FrameKind.EPOCH:  # those depend on how long workers wait for a core
            self._counts.update(messages=1, report_bytes=num_bytes * (kind == FrameKind.NOTE))

    def on_step_committed(self, event: Row) -> None:
        """Append the step's digest, loss and message counts to this worker's file, and reset the counts."""
        of_step = {name: event.get(name) for name in ("step", "digest", "loss", "collectives")}
        with self._path.open("a") as file:
            file.write(json.dumps({**of_step, **self._counts, "links": len(self._peers)}) + "\n")
        self._counts = Counter(messages=0, report_bytes=0)


def train(starter: Starter, folder: Path, kind: str, workers: int, batches: int, layers: int) -> list[list[Row]]:
    """Run a job, and return the rows of each worker's meter. With several workers, one is killed and replaced."""
    faults = scenario_toml([Kill(ranks=(1,), step=KILLED_IN, phase="forward")]) if workers > 1 else ""
    pipeline = [
        *(f"--model.layers={STAGES}", "--model.width=32", "--model.sequence_length=8"),
        *(f"--training.steps={STEPS}", f"--training.train_batch_size={batches}", "--training.micro_batch_size=1"),
        f"--parallelism.stages={min(STAGES, workers)}",
    ]
    script = [] if kind == "pipeline" else ["-m", SCRIPT, kind, str(batches), str(STEPS), str(layers), *SETTINGS]
    overrides = [*pipeline, *SETTINGS]
    with LocalJob(
        starter, folder, overrides=overrides, script=script, workers=workers, faults=faults, suspicion_s=30
    ) as job:
        job.wait(TIMEOUT_S)
    return read_meters(folder)


def meter_path() -> Path:
    """Return the file in the run folder to which this worker's meter appends its rows."""
    folder = Path(os.environ[RUN_FOLDER_VARIABLE]) / METERS
    folder.mkdir(exist_ok=True)
    return folder / f"{os.getpid()}.jsonl"


def read_meters(folder: Path) -> list[list[Row]]:
    """Return the rows that each worker's meter has written. Raises BenchError if there are none."""
    paths = sorted((folder / METERS).glob("*.jsonl"))
    if not paths:
        raise BenchError(f"{folder.name}: no worker has told what it used")
    return [[*map(json.loads, path.read_text().splitlines())] for path in paths]


def results_of(workers: Sequence[Sequence[Row]]) -> set[tuple[int, str, float]]:
    """Return all distinct (step, digest, loss) in the workers' rows, to compare two jobs bitwise."""
    return {(row["step"], row["digest"], row["loss"]) for rows in workers for row in rows}


def measure(starter: Starter, folder: Path, kind: str, num_workers: int, layers: int = LAYERS) -> dict[str, float]:
    """Measure the messages and bytes of a worker's step, and its connections, with one batch for each worker.

    Raises BenchError if the job's results differ bitwise from those of one process.
    """
    workers = train(starter, folder / "all", kind, num_workers, num_workers, layers)
    if results_of(workers) != results_of(train(starter, folder / "alone", kind, 1, num_workers, layers)):
        raise BenchError(f"{kind}: {num_workers} workers don't have the losses and weights of one process")
    measured = [[row for row in rows if row["step"] in MEASURED_STEPS and row["collectives"]] for rows in workers]
    if not any(measured):
        raise BenchError(f"{kind}: the process group of {num_workers} workers has not formed in time")
    by_metric = {
        metric: [sum(row[metric] for row in rows) / len(rows) for rows in measured if rows]
        for metric in ("report_bytes", "messages")
    }
    by_metric["links"] = [rows[-1]["links"] for rows in workers]
    medians = {metric: median(values) for metric, values in by_metric.items()}
    return medians | {f"most_{metric}": max(values) for metric, values in by_metric.items()}


def contender_name(kind: str, num_workers: int) -> str:
    return f"real workers: {kind} on {num_workers}"


def duration_s(num_workers: int) -> float:
    """Estimate roughly how many seconds all kinds of jobs take; sharing one machine makes that quadratic in workers."""
    return len(KINDS) * (10 + num_workers**2 / 50)


def targets(measured: Mapping[str, Mapping[str, Sequence[float]]], sizes: Sequence[int]) -> list[Target]:
    """Return the targets that bound the costs in the largest job relative to those in the smallest."""
    cost_targets = list[Target]()
    for kind, cost in product(KINDS, COSTS) if len(sizes) > 1 else ():
        small, large = (measured.get(contender_name(kind, size)) for size in (min(sizes), max(sizes)))
        if small and large:
            name = f"{kind}, {cost} on {max(sizes)} / on {min(sizes)}"
            cost_targets.append(at_most(name, spread(paired_ratios(large[cost], small[cost])), GOAL))
    return cost_targets
