"""How cost grows with the job: ten times as much of one thing should take ten times the time and memory at most.

Time is that of processors; what is there at any size, such as imports, is taken off both sides. And a resume or
a replacement should take as long late in a run as early: see `long_runs`. For growth by ranks, see `control_costs`
and `worker_costs`.

Ten times the parameters, micro-batches or data take at most 7.4 times the processor time, and twice the memory. With
ten times the steps and failures, a run takes 10 times the processor time, and `top` 12 times (`--parts size steps`).
"""

import argparse
import importlib.util
import json
import resource
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing
from itertools import pairwise, product
from pathlib import Path
from statistics import median
from typing import Any

from elaswave.cli.arguments import int_at_least
from elaswave.faults.kinds import Kill
from elaswave.faults.scenario import scenario_toml
from elaswave.lab.bench.harness.jobs import run_python
from elaswave.lab.bench.harness.local_job import LocalJob, Starter
from elaswave.lab.bench.harness.result import PROGRESS, Result, at_most, spread, summary, values_by_contender
from elaswave.lab.bench.scaling import control_costs, long_runs, worker_costs
from elaswave.lab.bench.scaling.long_run_scripts import FRONT_ENDS
from elaswave.lab.bench.scaling.worker_costs import meter_path, read_meters
from elaswave.reports.history import config_toml

TIMES = 10
WORKERS = 3
STEPS = 24
WARM_STEPS = 4  # the first steps make room for what later ones use again
MANY_STEPS = 300
STEPS_APART = 30  # between two kills of a worker in the jobs whose events are read
TEXT_BYTES = 4 << 20
COMMANDS = {"report": ("report",), "check": ("check", "--live"), "top": ("top", "--once")}
TIMEOUT_S = 600.0
NOTES = {
    "size": "processor time is that of all processes, and memory is on top of what a process has before it begins",
    "steps": "a command's processor time is on top of that of its --help",
    "length": f"resumes and replacements have {long_runs.WORKERS} workers and no standby",
    "control": control_costs.NOTE,
    "workers": worker_costs.NOTE,
}
PARTS = tuple(NOTES)

Settings = Mapping[str, Mapping[str, Any]]  # by section
BASE: Settings = {
    "model": {"layers": 2, "width": 64, "heads": 2, "sequence_length": 64},
    "training": {"steps": STEPS, "train_batch_size": 12, "micro_batch_size": 2},
    "elasticity": {"spares": 0, "collective_timeout_s": 120.0, "hang_s": 60.0},
    "run": {"callbacks": [f"{__name__}:Meter"]},
}
SCALED_SETTINGS: Mapping[str, Settings] = {
    "a step, by parameters": {"model": {"layers": 2 * TIMES}},
    "a step, by micro-batches": {"training": {"train_batch_size": 12 * TIMES}},
    "a recovery, by parameters": {"model": {"layers": 2 * TIMES}},
}
"""By workload, the settings that make it ten times as large."""


class Meter:
    """A callback of the measured jobs: writes down what each worker has used when it commits a step."""

    def __init__(self) -> None:
        self._path = meter_path()
        self._start_mib = _peak_mib()

    def on_step_committed(self, event: Mapping[str, Any]) -> None:
        row = {"step": event["step"], "cpu_s": time.process_time(), "mib": _peak_mib() - self._start_mib}
        with self._path.open("a") as file:
            file.write(json.dumps(row) + "\n")


def _peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def add_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--repetitions", type=int_at_least(1), default=1, help="of every size, in turns (default 1)")
    parser.add_argument(
        "--parts",
        nargs="+",
        choices=PARTS,
        metavar="PART",
        default=["size"],
        help="size (the default): ten times the parameters, micro-batches or data; steps: ten times the steps and "
        "failures; length: resume and replacement, early and late; control: the coordinator's costs by ranks; "
        "workers: a worker's, which needs much memory",
    )
    parser.add_argument(
        "--ranks",
        nargs="+",
        type=int_at_least(control_costs.RANKS_MIN),
        default=control_costs.RANKS,
        metavar="N",
        help="for control: light workers of each job, 8 on a node (default 64 256 1024)",
    )
    parser.add_argument(
        "--workers",
        nargs="+",
        type=int_at_least(worker_costs.SIZES[0]),
        default=worker_costs.SIZES,
        metavar="N",
        help="for workers: real workers of each job (default 8 96)",
    )
    about = f"for length, some of: {', '.join(FRONT_ENDS)} (default: all whose library is installed)"
    parser.add_argument("--front-ends", nargs="+", choices=FRONT_ENDS, metavar="NAME", help=about)
    parser.add_argument(
        "--steps",
        nargs="+",
        type=int_at_least(1),
        default=[100, 10_000],
        metavar="N",
        help="for length: where to resume and replace (default 100 10000)",
    )


def prepare_arguments(arguments: argparse.Namespace) -> None:
    """Add the default `front_ends`, and empty the cases of each part that isn't chosen."""
    installed = [name for name, front_end in FRONT_ENDS.items() if importlib.util.find_spec(front_end.library)]
    arguments.front_ends = (arguments.front_ends or installed) if "length" in arguments.parts else ()
    arguments.ranks = arguments.ranks if "control" in arguments.parts else ()
    arguments.workers = arguments.workers if "workers" in arguments.parts else ()


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds; the constants are rough times of its jobs and steps."""
    length_s = 30 + 0.025 * max(arguments.steps) + 25 * len(arguments.steps) * arguments.repetitions
    repetition_s = 30 * ("size" in arguments.parts) + 95 * ("steps" in arguments.parts)
    repetition_s += sum(map(control_costs.duration_s, arguments.ranks))
    repetition_s += sum(map(worker_costs.duration_s, arguments.workers))
    return repetition_s * arguments.repetitions + length_s * len(arguments.front_ends)


def run(arguments: argparse.Namespace) -> Result:
    """Measure the chosen parts in each repetition, and return how their costs grow with size, length and ranks."""
    runs: list[dict[str, Mapping[str, float]]] = []
    figures: dict[str, Mapping[str, float]] = {}  # of the present repetition
    PROGRESS.partial_result = lambda: _result(arguments, runs or [figures])
    with tempfile.TemporaryDirectory(prefix="elaswave-growth-") as parent, ExitStack() as stack:
        starter = stack.enter_context(closing(Starter())) if {"size", "steps"} & {*arguments.parts} else None
        for front_end in arguments.front_ends:
            long_runs.prepare(front_end, arguments.steps, Path(parent) / front_end)
        for repetition in range(arguments.repetitions):
            PROGRESS.report(f"repetition {repetition + 1} of {arguments.repetitions}")
            for part, measure in (("size", _measure_sizes), ("steps", _measure_steps)):
                if starter is not None and part in arguments.parts:
                    figures.update(measure(starter, Path(parent) / str(repetition)))
            for front_end, step in product(arguments.front_ends, arguments.steps):
                PROGRESS.report(name := long_runs.contender_name(front_end, step))
                figures[name] = long_runs.measure(step, Path(parent) / front_end)
            for ranks in arguments.ranks:
                PROGRESS.report(f"{ranks} light workers")
                figures.update(control_costs.measure(ranks))
            if arguments.workers:
                figures.update(_measure_workers(arguments.workers, Path(parent) / str(repetition)))
            runs.append(figures)
            figures = {}
    return _result(arguments, runs)


def _result(arguments: argparse.Namespace, runs: Sequence[Mapping[str, Mapping[str, float]]]) -> Result:
    """Build the result from each repetition's figures, with targets for large over small, and late over early."""
    measured = values_by_contender(runs)
    ratios = {
        f"{name}, {metric}": spread(
            large_value / max(usual_value, 1e-9)
            for large_value, usual_value in zip(larger[metric], values, strict=True)
        )
        for name, metrics in measured.items()
        if (larger := measured.get(f"{TIMES} times {name}"))
        for metric, values in metrics.items()
    }
    length_ratios = long_runs.ratios_of(measured, arguments.front_ends, arguments.steps)
    return Result(
        bench="growth",
        config={"times": TIMES, "workers": WORKERS, "repetitions": arguments.repetitions, "steps": arguments.steps},
        contenders=summary(measured),
        ratios=ratios | length_ratios,
        targets=[
            *(at_most(name, ratio, TIMES) for name, ratio in ratios.items()),
            *(at_most(name, ratio, long_runs.GOAL) for name, ratio in length_ratios.items()),
            *control_costs.targets(measured, arguments.ranks),
            *worker_costs.targets(measured, arguments.workers),
        ],
        words={
            **{name: f"{name}: {TIMES} times the size / the usual size" for name in ratios},
            "resume_s": "from a resume to the first new step (s)",  # elsewhere a phase of a recovery
        },
        notes=[NOTES[part] for part in arguments.parts],
        compact=not {"size", "steps", "length"}.intersection(arguments.parts),
    )


def _measure_workers(sizes: Sequence[int], folder: Path) -> Iterator[tuple[str, Mapping[str, float]]]:
    """Run a job of real workers for each kind and size, and yield its name with its messages and bytes per step."""
    with closing(Starter(*worker_costs.IMPORTS)) as starter:
        for kind, size in product(worker_costs.KINDS, sizes):
            PROGRESS.report(name := worker_costs.contender_name(kind, size))
            yield name, worker_costs.measure(starter, folder / f"{kind}-{size}", kind, size)


def _sizes() -> tuple[tuple[str, int], ...]:
    """Return the prefix of its rows' names and the factor, for the usual size and for the large one."""
    return ("", 1), (f"{TIMES} times ", TIMES)


def _measure_sizes(starter: Starter, folder: Path) -> Iterator[tuple[str, Mapping[str, float]]]:
    """Run each workload at its usual and its tenfold size, and yield the name and resource use of each."""
    for name, changes in SCALED_SETTINGS.items():
        has_failure = "recovery" in name
        for prefix, factor in _sizes():
            run_folder = folder / f"{prefix}{name}".replace(" ", "-")
            _train(starter, run_folder, changes if factor > 1 else {}, [STEPS // 2] if has_failure else [])
            yield prefix + name, _recovery_cost(run_folder) if has_failure else _step_cost(run_folder)
    for prefix, factor in _sizes():
        text = folder / f"{factor}.txt"
        run_folder = folder / f"data-{factor}"
        line = "".join(f"{number * number} is the square of {number}\n" for number in range(2000))
        text.write_text((line * (factor * TEXT_BYTES // len(line) + 1))[: factor * TEXT_BYTES])
        _train(starter, run_folder, {"data": {"source": "text", "path": str(text)}, "training": {"steps": 2}}, [])
        first = [rows[0] for rows in read_meters(run_folder)]
        yield f"{prefix}the first step, by data", {key: sum(row[key] for row in first) for key in ("cpu_s", "mib")}
        text.unlink()


def _measure_steps(starter: Starter, folder: Path) -> Iterator[tuple[str, Mapping[str, float]]]:
    """Yield the processor time of a run with failures and of the commands that read it, at two lengths."""
    start_s = {command: _command_cpu_s([command, "--help"]) for command in COMMANDS}
    for prefix, factor in _sizes():  # only the number of events matters
        steps = factor * MANY_STEPS
        run_folder = folder / f"steps-{factor}"
        small = {
            "model": {"layers": 1, "width": 16, "heads": 2, "sequence_length": 8},
            "training": {"train_batch_size": 3, "micro_batch_size": 1, "steps": steps},
        }
        _train(starter, run_folder, small, range(STEPS_APART // 2, steps, STEPS_APART))
        oldest = max(read_meters(run_folder), key=len)
        yield f"{prefix}a run, by steps and losses", {"cpu_s": oldest[-1]["cpu_s"] - oldest[0]["cpu_s"]}
        for command, args in COMMANDS.items():
            used_s = max(0.0, _command_cpu_s([*args, str(run_folder)]) - start_s[command])
            yield f"{prefix}elaswave {command}, by steps and losses", {"cpu_s": used_s}


def _train(starter: Starter, folder: Path, changes: Settings, kill_steps: Sequence[int]) -> None:
    """Run a job with `changes` to the base settings, and kill a worker in each of the `kill_steps`."""
    values = {section: {**BASE.get(section, {}), **changes.get(section, {})} for section in {*BASE, *changes}}
    faults = scenario_toml([Kill(ranks=(1,), step=step, phase="backward") for step in kill_steps])
    PROGRESS.report(folder.name.replace("-", " "))
    with LocalJob(starter, folder, config=config_toml(values), workers=WORKERS, faults=faults, suspicion_s=5.0) as job:
        job.wait(TIMEOUT_S)


def _cpu_s_by_step(rows: Sequence[Mapping[str, float]]) -> dict[int, float]:
    """Return one worker's CPU seconds by step, from its running totals at each commit; the first step is missing."""
    return {int(after["step"]): after["cpu_s"] - before["cpu_s"] for before, after in pairwise(rows)}


def _step_cost(folder: Path) -> dict[str, float]:
    """Return the median CPU seconds of a step after the warm-up, and the peak MiB, both summed over workers."""
    workers = read_meters(folder)
    steps = [_cpu_s_by_step(rows) for rows in workers]
    cpu_s = [sum(used.get(step, 0.0) for used in steps) for step in range(WARM_STEPS + 1, STEPS)]
    return {"cpu_s": median(cpu_s), "mib": sum(rows[-1]["mib"] for rows in workers)}


def _recovery_cost(folder: Path) -> dict[str, float]:
    """Return the CPU seconds that the survivors use for the interrupted step beyond those of a healthy step."""
    survivors = [
        _cpu_s_by_step(rows) for rows in read_meters(folder) if rows[0]["step"] == 1 and rows[-1]["step"] == STEPS
    ]
    kill_step = STEPS // 2  # the step in which a worker was killed
    healthy = [median(s for step, s in cpu_s.items() if WARM_STEPS < step < kill_step) for cpu_s in survivors]
    return {"cpu_s": sum(cpu_s[kill_step] for cpu_s in survivors) - sum(healthy)}


def _command_cpu_s(args: Sequence[str]) -> float:
    """Run an `elaswave` command, and return the CPU seconds that it used."""
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    run_python(f"elaswave {' '.join(args)}", ["-m", "elaswave.cli.main", *args], TIMEOUT_S)
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    return after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
