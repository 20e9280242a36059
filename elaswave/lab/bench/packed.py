"""A pipeline's step on packed documents, on one core: beside stock transformers, and a plain loop with our kernels.

All three train the same Llama on the same samples, in turns, so their losses agree. The memory is the peak of a further
step, above what the process keeps between steps. For that of long samples and many words:

    elaswave bench packed --tokens 8192 --vocabulary 32000 --repetitions 1 --steps 1
"""

import argparse
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import asdict, fields
from functools import partial
from tempfile import TemporaryDirectory

from elaswave.base.allocation import release_freed_memory
from elaswave.cli.arguments import int_at_least
from elaswave.errors import ConfigError
from elaswave.lab.bench.harness import process_memory
from elaswave.lab.bench.harness.result import Measured, Result, at_most, paired_ratios, spread, summary
from elaswave.lab.bench.harness.round_robin import Contender, time_round_robin
lazy from elaswave.lab.bench.workloads import packed_llama

OURS = "elaswave"
STOCK = "transformers"
TUNED = "plain loop, same kernels"
GOALS = {STOCK: 0.35, TUNED: 1.05}
GOALS_FROM_TOKENS = 4096
MEMORY_GOALS_MIB = {(8192, 32_000, 64): 450e6 / 2**20}  # by tokens, vocabulary and width


def add_arguments(parser: argparse.ArgumentParser) -> None:
    for name, default, about in (
        ("tokens", 4096, "of a step's only sample"),
        ("document", 256, "mean tokens of a document"),
        ("width", 64, "of the model's four blocks"),
        ("vocabulary", 2048, "words"),
        ("steps", 2, "timed at once"),
        ("repetitions", 7, "turns of each contender"),
    ):
        parser.add_argument(f"--{name}", type=int_at_least(1), default=default, help=f"{about} (default {default})")
    parser.add_argument("--compile", action="store_true", help="compile the pipeline and the plain loop")


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the run time in seconds; stock transformers takes most of it."""
    step_s = 3 * (arguments.tokens / 4096) ** 2 * arguments.width / 64
    return 20 + 120 * arguments.compile + step_s * (arguments.steps + 2) * arguments.repetitions


def run(arguments: argparse.Namespace) -> Result:
    """Time the three trainings in turns, and return our step as a multiple of the others'."""
    if arguments.width % packed_llama.HEAD_SIZE:
        raise ConfigError("--width", arguments.width, f"give a multiple of {packed_llama.HEAD_SIZE}")
    kind = packed_llama.PackedLlama
    llama = kind(**{field.name: getattr(arguments, field.name) for field in fields(kind)})
    trainings = {OURS: packed_llama.in_pipeline, STOCK: packed_llama.in_transformers, TUNED: packed_llama.in_tuned_loop}
    contenders = {
        name: Contender(service=_folder_for_runs, start=partial(_Trainer, partial(train, llama)))
        for name, train in trainings.items()
    }
    counts = {"steps": arguments.steps, "repetitions": arguments.repetitions}
    make_result = partial(_result, llama, counts)
    return make_result(time_round_robin(contenders, workers=1, **counts, make_result=make_result))


@contextmanager
def _folder_for_runs() -> Generator[Mapping[str, str]]:
    with TemporaryDirectory() as folder:
        yield {"ELASWAVE_RUNS": folder}


class _Trainer:
    """Steps a training, which yields once when it is set up, and then each step's loss."""

    def __init__(self, train: Callable[[], Iterator[float]], _worker: int) -> None:
        self._losses = train()
        self._loss = next(self._losses)

    def steps(self, count: int) -> None:
        for _ in range(count):
            self._loss = next(self._losses)

    def figures(self) -> Mapping[str, float]:
        """Take a step that isn't timed, and return its loss and the memory that it has added."""
        release_freed_memory()
        process_memory.forget_peak()
        before = process_memory.now_bytes()
        self.steps(1)
        return {"loss": self._loss, "added_mib": (process_memory.peak_bytes() - before) / 2**20}


def _result(llama: packed_llama.PackedLlama, counts: Mapping[str, int], measured: Measured) -> Result:
    config = {**asdict(llama), **counts}
    result = Result(bench="packed", ratio_metric="step_ms", config=config, contenders=summary(measured))
    for name, goal in GOALS.items():
        if {OURS, name} <= measured.keys():
            ratio = spread(paired_ratios(measured[OURS]["step_ms"], measured[name]["step_ms"]))
            result.ratios[f"{OURS} / {name}"] = ratio
            result.targets += [at_most(f"{OURS} / {name}", ratio, goal)] if llama.tokens >= GOALS_FROM_TOKENS else []
    if OURS in measured and (goal := MEMORY_GOALS_MIB.get((llama.tokens, llama.vocabulary, llama.width))):
        result.targets.append(at_most(f"{OURS}: added_mib", max(measured[OURS]["added_mib"]), round(goal)))
    return result
