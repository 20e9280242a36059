"""How long a job takes to start: from the command to the end of its first step, beside torchrun with DDP.

With `--model`, one worker fine-tunes a pretrained model from a config, beside a plain script of transformers.
"""

import argparse
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from elaswave.base.bundled import path_or_bundled
from elaswave.cli.arguments import int_at_least
from elaswave.lab.bench.harness.jobs import Processes
from elaswave.lab.bench.harness.result import (
    PROGRESS,
    Result,
    at_most,
    complete_repetitions,
    paired_ratios,
    spread,
    summary,
)
from elaswave.launch.launch_settings import free_port
from elaswave.run.event_files import Follower
from elaswave.run.events import Kind

DDP = "torchrun, DDP"
PLAIN = "plain script"
GOALS = {DDP: 0.7, PLAIN: 1.2}  # by baseline
TIMEOUT_S = 300.0
TORCHRUN = "torch.distributed.run"
COMMON = """\
import sys
import time
from pathlib import Path

import torch
from torch import nn

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 256), nn.ReLU(), nn.Linear(256, 8))
x, y = torch.randn(256, 64), torch.randint(8, (256,))
"""
SCRIPTS = {
    "ddp.py": """\
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
model = DistributedDataParallel(model)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
for step in range(3):
    rows = slice(dist.get_rank(), None, dist.get_world_size())
    nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step == 0 and dist.get_rank() == 0:
        Path(sys.argv[1]).write_text(str(time.time()))
dist.destroy_process_group()
""",
    "loop.py": """\
from torch.utils.data import DataLoader, TensorDataset

import elaswave as ew

optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)
with ew.join() as job:
    job.keep(model, optimizer)
    for step in job.steps(DataLoader(TensorDataset(x, y), batch_size=64), batches_per_step=4, epochs=3):
        for x, y in step:
            nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()
        if step.number == 1 and job.is_main:
            Path(sys.argv[1]).write_text(str(time.time()))
""",
}
"""Training loops that record when their first step is done; each is appended to `COMMON`. The DDP loop must know
nothing of this package."""
TEXT = "configs/train/lighthouse.txt"
FINE_TUNING = {
    "plain.py": """\
import sys
import time
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

name, text, time_file = sys.argv[1:]
tokens = torch.tensor(AutoTokenizer.from_pretrained(name)(Path(text).read_text()).input_ids)
model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).train()
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4)
for step, samples in enumerate(tokens[: 2 * 4 * 64].view(2, 4, 1, 64)):
    for sample in samples:
        (model(sample, labels=sample, use_cache=False).loss / len(samples)).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    optimizer.zero_grad()
    if step == 0:
        Path(time_file).write_text(str(time.time()))
""",
    "job.toml": """\
model = { name = "transformers", sequence_length = 64 }
data = { source = "text" }
training = { steps = 16, train_batch_size = 4, micro_batch_size = 1, device = "cpu" }
optimizer = { lr = 1e-4 }
""",
}
"""The same training twice, with the batches of configs/train/smollm2.toml. Steps this small leave mostly the start."""
TIME_FILE = "first-step"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--workers", type=int_at_least(1), default=4, help="worker processes (default 4)")
    add("--repetitions", type=int_at_least(1), default=5, help="starts of each contender, in turns (default 5)")
    add("--model", metavar="NAME", help="fine-tune this model on one worker, such as openai-community/gpt2")


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the run time in seconds: in each repetition about four for each worker, or 40 with a model."""
    return (40 if arguments.model else 4 * arguments.workers) * arguments.repetitions


def run(arguments: argparse.Namespace) -> Result:
    """Start a small training with each launcher in turn, and return the times until its first step is done."""
    measured: dict[str, dict[str, list[float]]] = {name: {"first_step_s": []} for name in commands(arguments)}
    PROGRESS.partial_result = partial(_result, arguments, measured)
    for repetition in range(arguments.repetitions):
        for name, (module, args) in commands(arguments).items():
            PROGRESS.report(f"repetition {repetition + 1} of {arguments.repetitions}: {name}")
            measured[name]["first_step_s"].append(_first_step_s(module, args))
    return _result(arguments, measured)


def _result(arguments: argparse.Namespace, measured: Mapping[str, Mapping[str, Sequence[float]]]) -> Result:
    """Build the bench's result: each launcher's time to the first step, relative to that of the baseline."""
    completed = complete_repetitions(measured)
    times_s = {name: metrics["first_step_s"] for name, metrics in completed.items()}
    baseline, *others = times_s
    ratios = {f"{name} / {baseline}": spread(paired_ratios(times_s[name], times_s[baseline])) for name in others}
    job = {"model": arguments.model} if arguments.model else {"workers": arguments.workers}
    return Result(
        bench="start",
        ratio_metric="first_step_s",
        config=job | {"repetitions": arguments.repetitions},
        contenders=summary(completed),
        ratios=ratios,
        targets=[at_most(name, ratio, GOALS[baseline]) for name, ratio in ratios.items()],
    )


def commands(arguments: argparse.Namespace) -> Mapping[str, tuple[str, Sequence[str]]]:
    """Return each contender's module and arguments, the baseline first."""
    if arguments.model:
        model = str(Path(arguments.model).absolute()) if Path(arguments.model).is_dir() else arguments.model
        text = str(path_or_bundled(TEXT).absolute())
        settings = [f"--model.path={model}", f"--data.path={text}"]
        return {
            PLAIN: ("plain", [model, text, TIME_FILE]),
            "elaswave launch": ("elaswave.cli.main", ["launch", "job.toml", "--workers=1", *settings]),
        }
    workers = f"--nproc-per-node={arguments.workers}"
    return {
        DDP: (TORCHRUN, ["--standalone", workers, "ddp.py", TIME_FILE]),
        "torchrun, elaswave": (
            TORCHRUN,
            ["--rdzv-backend=elaswave", f"--rdzv-endpoint=127.0.0.1:{free_port()}", workers, "loop.py", TIME_FILE],
        ),
        "elaswave run": ("elaswave.cli.main", ["run", "--workers", str(arguments.workers), "loop.py", TIME_FILE]),
    }


def _first_step_s(module: str, args: Sequence[str]) -> float:
    """Run `python -m module words` in a new folder, and return the seconds until the job has ended its first step."""
    with Processes() as processes:
        for name, text in ({name: COMMON + text for name, text in SCRIPTS.items()} | FINE_TUNING).items():
            (processes.folder / name).write_text(text)
        began = time.time()
        processes.start("job", module, args, {"ELASWAVE_RUNS": str(processes.folder)})
        read_time = _noted_time if TIME_FILE in args else _commit_time
        return processes.wait(partial(read_time, processes.folder), TIMEOUT_S, "the first step") - began


def _noted_time(folder: Path) -> float | None:
    """Return the time at which a script has ended its first step; None until it has."""
    time_file = folder / TIME_FILE
    text = time_file.read_text() if time_file.exists() else ""
    return float(text) if text else None


def _commit_time(folder: Path) -> float | None:
    """Return the time at which the job of a config has committed its first step; None until it has."""
    events = Follower(folder / "latest").poll()
    return next((event["t"] for event in events if event["kind"] == Kind.STEP_COMMITTED), None)
