"""Measures continual learning: what optimizers, elastic and binary weights keep of earlier tasks, and at what cost.

Settings are tuned on other seeds than they are judged on, and differences are taken seed by seed.

The manual also compares the ready configs `classp.toml` and `ewc.toml` with plain optimizers, on 360 held-out samples
of each task. For each schedule, the plain optimizer is the best of five rates of SGD and four of AdamW, without weight
decay, by the sum of both tasks' final accuracies with seeds 1 and 2. By the same rule, EWC's settings are the best of
four, and CLASSP's threshold is the best power of ten from 1e-8 to 1e-3. To count the share of the 8,970 weights that
CLASSP changes in a step, save this as `counted.py`:

    from elaswave.continual.classp import CLASSP

    class Counted(CLASSP):
        def update(self, weight, *others):
            before = weight.clone()
            super().update(weight, *others)
            print(int((weight != before).sum()))

Then run this command, which prints 0.23 for seed 7. `--optimizer.options.threshold=0.0` turns the threshold off.

    python -m elaswave.train --config configs/train/classp.toml --optimizer.name=counted:Counted |
        awk '{n += $1} END {print n / 560 / 8970}'
"""

import argparse
import io
import multiprocessing
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import replace
from functools import partial
from importlib.util import find_spec
from pathlib import Path

import torch
from rich.bar import Bar
from rich.console import Console
from rich.table import Table
from rich.text import Text

from elaswave.cli.arguments import int_at_least
from elaswave.continual import mnist, tasks
from elaswave.continual.tasks import Stream
from elaswave.errors import ConfigError
from elaswave.lab.bench.continual_learning import perceptrons
from elaswave.lab.bench.continual_learning.experiment import Experiment, score_contenders
from elaswave.lab.bench.harness.result import PROGRESS, Metrics, Result, as_table, at_least, at_most
from elaswave.launch.bootstrap import die_with_parent
lazy from elaswave.lab.bench import styles
lazy from elaswave.lab.bench.continual_learning import binary_nets, facts, gem_protocol, language

PAGE_WIDTH = 180  # characters in a line


def render(experiments: Mapping[str, Experiment]) -> str:
    """Return an HTML page with each experiment's accuracies and figures."""
    console = Console(record=True, file=io.StringIO(), width=PAGE_WIDTH)
    for name, experiment in experiments.items():
        console.rule(Text(name.capitalize()))
        console.print(Text(experiment.about), *_accuracy_tables(experiment), as_table(experiment))
    return console.export_html()


def _accuracy_tables(experiment: Experiment) -> list[Table | Text]:
    """Render the mean accuracies with their intervals, and each contender's matrix of accuracies.

    The best contender comes first, and higher accuracies are darker.
    """
    order = sorted(experiment.accuracies, key=lambda contender: -experiment.accuracies[contender].mean)
    chart = Table("contender", "from 0 to 1", "accuracy", title="Mean on all tasks at the end, with its 95 % interval")
    for contender in order:
        accuracy = experiment.accuracies[contender]
        bar = Bar(1, accuracy.mean - accuracy.half_width, accuracy.mean + accuracy.half_width, width=PAGE_WIDTH // 2)
        chart.add_row(contender, bar, str(accuracy))
    pieces: list[Table | Text] = [chart] if order else []
    for contender in order:
        matrix = experiment.matrices[contender]
        tasks = [str(number + 1) for number in range(len(matrix))]
        table = Table("after task", *tasks)
        for trained_task, row in enumerate(matrix):
            table.add_row(
                tasks[trained_task],
                *(_accuracy_cell(value, is_untrained=task > trained_task) for task, value in enumerate(row)),
            )
        pieces += [Text(f"{contender}: percent right on each task"), table]
    return pieces


def _accuracy_cell(value: float, *, is_untrained: bool) -> Text:
    """Render an accuracy as a shaded percentage. `is_untrained` marks a task that is not learned yet."""
    grey = round(255 * (1 - value))
    text_color = "white" if value > 0.5 else "black"
    return Text(
        f"{100 * value:.0f}", f"{text_color} on rgb({grey},{grey},{grey}){' dim italic' if is_untrained else ''}"
    )


FIRST_SEED = 100
SEEDS_MIN = 3  # for an interval
TWO_DOMAINS = "two domains"
PERMUTED = "permuted digits"
FACTS = "facts"
GEM = "gem"
GEM_PARTS = ("gem, permuted", "gem, rotated")
GOALS = {TWO_DOMAINS: (0.80, {perceptrons.SGD: 6}), PERMUTED: (0.65, {perceptrons.SGD: 10, perceptrons.ADAM: 8})}
"""Least accuracy of CLASSP, and by how many points it should be ahead of others."""
Make = Callable[[argparse.Namespace], Experiment]


def add_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    needs = f"{FACTS} downloads a model; {GEM} stands for the last two, which need mlxtend"
    names = f"{'; '.join(PARTS)}. {needs} (default: the first two)"
    add("--parts", nargs="+", default=list(PARTS)[:2], metavar="NAME", help=names)
    add("--seeds", type=int_at_least(SEEDS_MIN), default=10, help=f"judged seeds, from {FIRST_SEED} on (default 10)")
    add("--model-seeds", type=int_at_least(1), default=3, help="of language models and generators (default 3)")
    add("--draws", type=int_at_least(0), default=0, help="tune anew: so many settings beside the known (default 0)")
    add("--keep", type=Path, help="write the first generator, for configs/train/generator.toml")
    add("--page", type=Path, help="write all figures and the accuracies task by task as an HTML page")


def duration_s(arguments: argparse.Namespace) -> float:
    """Estimate the bench's run time in seconds, from each part's rough time for ten seeds, or per model seed."""
    part_s = dict.fromkeys(tasks.STREAMS, 15) | dict.fromkeys((GEM, *GEM_PARTS), 780)
    others = [part_s.get(name, 90) for name in arguments.parts if name != FACTS]
    return sum(others) * arguments.seeds / 10 + (FACTS in arguments.parts) * (50 + 150 * arguments.model_seeds)


def run(arguments: argparse.Namespace) -> Result:
    """Run the chosen experiments, in parallel if there are several cores, and write the page if one is asked for."""
    asked = [name for word in arguments.parts for name in (GEM_PARTS if word == GEM else [word])]
    _check_arguments(asked, arguments)
    chosen = [name for name in PARTS if name in asked]
    workers = min(len(chosen), os.cpu_count() or 1)
    done: dict[str, Experiment] = {}
    PROGRESS.partial_result = partial(_result, arguments, done)
    if workers == 1:
        for name in chosen:
            PROGRESS.report(name)
            done[name] = _run_single_threaded(PARTS[name], arguments)
    else:
        _run_in_pool(chosen, workers, arguments, done)
    if arguments.page:
        arguments.page.write_text(render({name: done[name] for name in chosen}))
    return _result(arguments, done)


def _run_in_pool(
    chosen: Sequence[str], workers: int, arguments: argparse.Namespace, done: dict[str, Experiment]
) -> None:
    """Run the chosen parts in a pool of processes, and store each result in `done` when it is ready."""
    PROGRESS.report(f"{len(chosen)} parts, {workers} at once")
    with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn"), _init_pool_process, (os.getpid(),)) as pool:
        # The longest are last, and so begin first.
        tasks = {pool.submit(_run_single_threaded, PARTS[name], arguments): name for name in reversed(chosen)}
        try:
            for task in as_completed(tasks):
                done[tasks[task]] = task.result()
                PROGRESS.report(f"{tasks[task]} is done, {len(done)} of {len(chosen)} parts")
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            for process in multiprocessing.active_children():  # or else leaving this block would wait for them
                process.kill()
            raise


def _result(arguments: argparse.Namespace, done: Mapping[str, Experiment]) -> Result:
    """Merge the finished experiments into one result of the bench."""
    experiments = {name: done[name] for name in PARTS if name in done}
    contenders: dict[str, Metrics] = {}
    for experiment in experiments.values():
        contenders |= experiment.contenders
    return Result(
        bench="continual",
        config={
            "judged_seeds": list(_seeds(arguments)),
            "parts": {name: dict(experiment.config) for name, experiment in experiments.items()},
            "threads": 1,
            "cores": os.cpu_count(),
        },
        contenders=contenders,
        targets=[target for experiment in experiments.values() for target in experiment.targets],
        notes=[
            "accuracy: mean over tasks at the end; state_multiple: numbers kept per weight besides the weight;"
            " separate elastic weights as the paper keeps them (collapsed into one spring they need 2)",
            *(note for experiment in experiments.values() for note in experiment.notes),
        ],
        compact=True,
    )


def _init_pool_process(parent: int) -> None:
    """Set up a process of the pool, so that it ignores Ctrl-C and ends with the process `parent`."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # a terminal sends it to all; the parent ends its children
    die_with_parent(parent)


def _run_single_threaded(make: Make, arguments: argparse.Namespace) -> Experiment:
    """Run one part with a single torch thread."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    try:
        return make(arguments)
    finally:
        torch.set_num_threads(threads)


def stream_experiment(name: str, stream: Stream, seeds: Sequence[int], draws: int) -> Experiment:
    """Train a perceptron with each optimizer on a sequence of tasks, and return their accuracies and targets.

    With `draws`, so many random settings of each optimizer are tried first.
    """
    settings = dict(perceptrons.KNOWN[name])
    if draws:
        settings = {
            contender: perceptrons.tune(stream, contender, settings.get(contender), draws)
            for contender in perceptrons.SEARCH_SPACES
        }
    settings[perceptrons.FORGETFUL] = replace(settings[perceptrons.CLASSP_FREE], forgetful=True)
    runs = {contender: perceptrons.train(stream, setting, seeds) for contender, setting in settings.items()}
    experiment, leads = score_contenders(name, stream.about, settings, runs)
    if name not in GOALS:
        return experiment
    min_accuracy, min_leads = GOALS[name]
    accuracy = experiment.accuracies[perceptrons.CLASSP_FREE].mean
    experiment.targets.append(at_least(f"{name}: accuracy of CLASSP", accuracy, min_accuracy))
    prefix = f"{name}: CLASSP ahead of"
    experiment.targets += [
        at_least(f"{prefix} {other}, points", leads[other], points) for other, points in min_leads.items()
    ]
    if name == PERMUTED:
        separate = perceptrons.EWC_SEPARATE
        state_sizes = [
            experiment.contenders[f"{name}: {method}"]["state_multiple"]
            for method in (perceptrons.CLASSP_FREE, separate)
        ]
        experiment.targets.append(at_least(f"{prefix} separate EWC, points", leads[separate], -2))
        state_ratio = state_sizes[0].median / state_sizes[1].median
        experiment.targets.append(at_most(f"{name}: CLASSP's state over separate EWC's", state_ratio, 1 / 8))
    lead_over_reset = leads[perceptrons.FORGETFUL]
    experiment.targets.append(at_least(f"{name}: what losing CLASSP's sums costs, points", lead_over_reset, 15))
    return experiment


def _seeds(arguments: argparse.Namespace) -> Sequence[int]:
    return range(FIRST_SEED, FIRST_SEED + arguments.seeds)


def _run_experiment(name: str, arguments: argparse.Namespace) -> Experiment:
    """Run the experiment of this name, with the seeds and options of the command line."""
    # Imported here, as they import this module.
    match name:
        case "two teachers":
            return binary_nets.teachers_experiment(FIRST_SEED, binary_nets.Scale())
        case "binary weights":
            return binary_nets.nets_experiment(tasks.STREAMS[PERMUTED], _seeds(arguments))
        case "generator":
            return styles.part(range(1, 1 + arguments.model_seeds), styles.Scale(), arguments.keep)
        case "language":
            return language.part(range(arguments.model_seeds), language.Scale())
        case "facts":
            return facts.part(range(arguments.model_seeds), facts.Scale())
    if name in GEM_PARTS:
        return gem_protocol.part(name, _seeds(arguments), arguments.draws)
    return stream_experiment(name, tasks.STREAMS[name], _seeds(arguments), arguments.draws)


_OTHERS = ("two teachers", "binary weights", "generator", "language", FACTS, *GEM_PARTS)
PARTS: Mapping[str, Make] = {
    name: partial(_run_experiment, name) for name in (*tasks.STREAMS, *_OTHERS)
}  # the longest are last


def _check_arguments(asked: Sequence[str], arguments: argparse.Namespace) -> None:
    """Raise ConfigError before any training if a part is unknown, or if a package or an output folder is missing."""
    for name in asked:
        if name not in PARTS:
            raise ConfigError("--parts", name, f"use some of {'; '.join([*PARTS, GEM])}")
    if set(asked) & set(GEM_PARTS):
        mnist.images_file()
    if FACTS in asked and find_spec("peft") is None:
        raise ConfigError("--parts", FACTS, "needs PEFT and transformers (pip install '.[peft]' in your clone)")
    if set(asked) - {"two teachers", "language", FACTS}:
        tasks.scikit_learn("datasets")
    for name in ("page", "keep"):
        path = getattr(arguments, name)
        if path and not path.parent.is_dir():
            raise ConfigError(f"--{name}", str(path), "its folder does not exist; make it")
