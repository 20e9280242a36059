"""Figures that others have published, compared with what the simulator says of the same set-up, and why they differ.

Beside those figures, this is what the makers of other systems claim, from GPU clusters. ElasWave restarts the failed
process, and repeats at most one step.

- torchft [1] restarts the failed replica group, and loses that group's samples. It offers LocalSGD and DiLoCo.
- NVIDIA's Resiliency Extension [2] restarts all ranks, and loses the work since the checkpoint. It checks the
  hardware's health, and claims under 1 % overhead for straggler detection.
- HyperPod's checkpointless training [3] restarts the failed processes, loses no work, and recovers in minutes.
- TorchPass [4] restarts the failed rank on a spare GPU, and loses no work, which it guarantees for 90 % of failures.
  It recovers in seconds with a few edits, and has a mode without code changes [5]. A run on 64 H200 took 405 min, with
  restarts 818, and with torchft 930, though torchft lost almost no time to failures.
- lm-resiliency [6] restarts all processes, and loses the work since the last copy in memory. It claims under 1 %
  overhead on 8 A100, and located 344 of 344 injected corruptions.
- Meta's FT-HSDP [7] restarts the failed replica while the others continue, in 3 min on about 100,000 GPUs.
- ReCoVer [8] restarts nothing and loses no work; its gradients are statistically equivalent. It recovers within the
  step, on up to 512 GPUs.
- DLRover [9] restarts the training processes and faulty nodes, and loses the work since the checkpoint.
- ML Flashpoint [10] leaves restarts to the launcher, and loses the work since the checkpoint in memory.

The sources are:

1. github.com/meta-pytorch/torchft, README (2026-04-03).
2. github.com/NVIDIA/nvidia-resiliency-ext, README and usage guides (2026-08-07).
3. github.com/aws/sagemaker-hyperpod-checkpointless-training, README (2026-04-07).
4. Clockwork's announcement on Hacker News, item 47338038, opening paragraphs: Llama 4 Scout (109B), 3,000 steps.
5. signaldesk.news/you-only-compute-once-how-clockwork-wants-to-put-an-end-to-ai-training-r, summary and first section.
6. github.com/LMResiliency/lm-resiliency, README and docs (2026-08-19).
7. Salpekar et al., "Training LLMs with Fault Tolerant HSDP on 100,000 GPUs", arXiv 2602.00277, abstract.
8. "ReCoVer: Resilient LLM Pre-Training System via Fault-Tolerant Collective and Versatile Workload", arXiv 2605.11215,
   abstract.
9. github.com/intelligent-machine-learning/dlrover, README.
10. github.com/google/ml-flashpoint, README.
"""

import argparse
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache

import numpy as np

from elaswave.config import Schedule
from elaswave.control.detector import Timeouts
from elaswave.engines.pipeline.planner.scheduler import POLICIES
from elaswave.lab.bench.harness.result import PROGRESS, Result, spread
from elaswave.lab.simulator.cluster import BEYOND_LIMIT, HOUR_S, Cluster, failures
from elaswave.lab.simulator.goodput import COSTS, Account, PolicyCosts, SimulatedJob, simulate_policies
from elaswave.lab.simulator.pipeline import PAPER, Grid, compare, throughput
from elaswave.lab.simulator.workload import SimulatedWork

# Nothing is tuned to fit. What a source does not say is assumed here in the open, and `why` says what can make the two
# differ. Bamboo, Varuna and Unicron are left out: they publish ratios without a set-up that could be simulated.

LOST = (7,)  # a node of the paper's grid; every other one gives the same
LLAMA_DAYS = 54
LLAMA_DEVICES = 16384
LLAMA_INTERRUPTIONS = 419
LLAMA_MTBF_H = LLAMA_DEVICES * LLAMA_DAYS * 24 / LLAMA_INTERRUPTIONS  # hours between failures of one device
TENSOR_PARALLEL = 8
STEP_S = 10.0


@dataclass(frozen=True, slots=True, kw_only=True)
class Published:
    """A published figure, with its source and a function that simulates it.

    `setup` says what is published of how the figure came about, and what is assumed besides.
    """

    name: str
    figure: float
    source: str
    setup: str
    simulate: Callable[[], float]
    why: str


def whole_cuts_over(rival: str) -> float:
    """Return the throughput of the paper's ElasWave divided by a rival's, on the paper's grid after a failure.

    As far as is known, the paper's ElasWave runs 1F1B with whole cuts: the same stage boundaries for every micro-batch.
    """
    config = PAPER.config(Schedule.ONE_F_ONE_B, fluid=False)
    profile = PAPER.profile()
    plan = POLICIES["elaswave"].make_plan(config, PAPER.view(), PAPER.view(LOST, epoch=2), profile)
    outcomes = compare(PAPER, LOST, Schedule.ONE_F_ONE_B, policies={rival: POLICIES[rival]})
    return throughput(plan, config, profile) / outcomes[rival].throughput


def recycle_over_oobleck() -> float:
    """Return ReCycle's largest simulated throughput relative to Oobleck's, over four grids with failed ranks."""
    grids = (
        (PAPER, LOST),
        (Grid(replicas=4, stages=4, layers=24, micro_batches=64), (5,)),
        (Grid(replicas=8, stages=4, layers=24, micro_batches=128), (5, 14)),
        (Grid(replicas=8, stages=4, layers=26, micro_batches=128), (5, 14)),
    )
    rates = [compare(grid, lost, Schedule.ONE_F_ONE_B) for grid, lost in grids]
    return max(by_policy["recycle"].throughput / by_policy["oobleck"].throughput for by_policy in rates)


def _simulate(grid: Grid, cluster: Cluster, hours: float, costs: Mapping[str, PolicyCosts]) -> dict[str, Account]:
    """Simulate a job under 1F1B for so many hours, with the same failures for each policy of `costs`."""
    work = SimulatedWork(
        profile=grid.profile(), stages=grid.stages, micro_batches=grid.micro_batches, schedule=Schedule.ONE_F_ONE_B
    )
    drawn_failures = failures(cluster, hours, np.random.default_rng(0))
    return simulate_policies(cluster, SimulatedJob(work=work, step_s=STEP_S), drawn_failures, hours, Timeouts(), costs)


def committed_share(mtbf_s: float, hours: float = 4.0) -> float:
    """Simulate torchft with 30 replicas of 10 devices, and return the share of its steps that no failure spoils.

    `mtbf_s` is the mean time between failures in the whole job.
    """
    grid = Grid(replicas=30, stages=10, layers=10, micro_batches=30 * 8)
    cluster = Cluster(ranks=300, per_node=10, mtbf_h=300 * mtbf_s / HOUR_S, hang_share=0.0, repair_h=30 / HOUR_S)
    costs = {"torchft": replace(COSTS["torchft"], change_s=0.0, join_s=0.0)}
    account = _simulate(grid, cluster, hours, costs)["torchft"]
    steps = (hours * HOUR_S - account.stopped_s) / STEP_S
    return max(0.0, 1 - account.losses / steps)


def effective_times(devices: int, days: float, **costs: PolicyCosts) -> dict[str, float]:
    """Simulate a job whose devices fail as often as Llama 3's, and return each policy's effective training time."""
    workers = devices // TENSOR_PARALLEL
    hours = 24 * days
    grid = Grid(replicas=workers // 16, stages=16, layers=128, micro_batches=workers // 16 * 32)
    cluster = Cluster(ranks=workers, per_node=1, mtbf_h=LLAMA_MTBF_H / TENSOR_PARALLEL, hang_share=0.0, repair_h=1.0)
    accounts = _simulate(grid, cluster, hours, costs)
    return {policy: _effective_time(account, hours) for policy, account in accounts.items()}


def _effective_time(account: Account, hours: float) -> float:
    """Return the share of time spent on work that is kept."""
    running_share = max(0.0, 1 - account.stopped_s / (hours * HOUR_S))
    computed_s = account.done_s + account.again_s
    return running_share * account.done_s / computed_s if computed_s else 0.0


@cache  # two figures share one simulation, most of whose time goes into the views of so many workers
def _effective_times_of_100_000() -> dict[str, float]:
    restart = replace(COSTS["restart"], change_s=600.0)
    return effective_times(98304, 4, restart=restart, torchft=replace(COSTS["torchft"], change_s=180.0, join_s=0.0))


ELASWAVE = "https://arxiv.org/abs/2510.00606"
LLAMA = "https://arxiv.org/abs/2407.21783"
RECYCLE = "https://arxiv.org/abs/2405.14009"
FT_HSDP = "https://arxiv.org/abs/2602.00277"
TORCHFT = "https://pytorch.org/blog/fault-tolerant-llama-training-with-2000-synthetic-failures-every-15-seconds-and-no-checkpoints-on-crusoe-l40s/"

FIGURES = (
    Published(
        name="ElasWave / ReCycle, throughput",
        figure=1.35,
        source=ELASWAVE,
        setup="up to, on 96 devices; the grid is not in the abstract. Assumed: 2 replicas of 6 stages of whole nodes, "
        "36 equal layers, 32 micro-batches, one node lost, whole cuts under 1F1B",
        simulate=lambda: whole_cuts_over("recycle"),
        why="messages and updates take no time here; theirs shifts sizes of micro-batches, where we route whole ones",
    ),
    Published(
        name="ElasWave / TorchFT, throughput",
        figure=1.60,
        source=ELASWAVE,
        setup="as above",
        simulate=lambda: whole_cuts_over("torchft"),
        why="as above; with 2 replicas TorchFT is left with half of the job in any model",
    ),
    Published(
        name="ReCycle / Oobleck, throughput",
        figure=1.46,
        source=RECYCLE,
        setup="up to, over failures of an unknown rate. Assumed: the most over four grids with one or two ranks lost",
        simulate=recycle_over_oobleck,
        why="Oobleck pays nothing here for fetching layers and rebuilding groups at each failure, which is charged in "
        "`elaswave simulate`; and its templates are exact cuts, cheap to fit to equal layers",
    ),
    Published(
        name="Llama 3, interruptions",
        figure=LLAMA_INTERRUPTIONS,
        source=LLAMA,
        setup="unexpected ones in 54 days on 16,384 devices; ours at the default rate of 50,000 h a device",
        simulate=lambda: len(failures(Cluster(ranks=LLAMA_DEVICES), 24 * LLAMA_DAYS, np.random.default_rng(0))),
        why="failures are a Poisson process here, so any one run differs by some 20",
    ),
    Published(
        name="Llama 3, effective training time",
        figure=0.90,
        source=LLAMA,
        setup="more than, with the interruptions above. Assumed: 300 s to restart, a checkpoint every 1800 s",
        simulate=lambda: effective_times(LLAMA_DEVICES, LLAMA_DAYS, restart=COSTS["restart"])["restart"],
        why="a lower bound is published, and neither the interval of checkpoints nor the time to restart; planned "
        "interruptions, slow devices and the writing of checkpoints are not simulated",
    ),
    Published(
        name="100,000 devices, synchronous, effective training time",
        figure=0.44,
        source=FT_HSDP,
        setup="10 min of stall a failure. Assumed: 98,304 devices that fail as often as Llama 3's, a checkpoint every "
        "1800 s",
        simulate=lambda: _effective_times_of_100_000()["restart"],
        why="the rate of failures and the checkpoints are not in the abstract; every minute of half an interval counts "
        "as much as one of stall",
    ),
    Published(
        name="100,000 devices, replicas that fail alone, effective training time",
        figure=0.80,
        source=FT_HSDP,
        setup="3 min of stall a failure, no checkpoint; otherwise as above",
        simulate=lambda: _effective_times_of_100_000()["torchft"],
        why="a failure every half hour with 3 min of stall leaves 90 % by arithmetic: either devices of theirs fail "
        "about twice as often as Llama 3's, or more than the stall is in their figure",
    ),
    Published(
        name="torchft, steps committed at one failure a minute",
        figure=0.823,
        source=TORCHFT,
        setup="30 replicas of 10 devices. Assumed: steps of 10 s, 30 s until a replica is back",
        simulate=lambda: committed_share(60.0),
        why="the length of a step is assumed; a replica that comes back spoils no step here",
    ),
    Published(
        name="torchft, steps committed at a failure every 15 s",
        figure=0.302,
        source=TORCHFT,
        setup="as above",
        simulate=lambda: committed_share(15.0),
        why="as above; several failures in a step spoil it once, but are counted one by one here",
    ),
)


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add no options, as everything that is simulated is published or stated in the result."""


def duration_s(arguments: argparse.Namespace) -> float:
    """Return roughly how many seconds this bench takes."""
    return 40


def run(arguments: argparse.Namespace) -> Result:
    """Simulate the setup of each published figure, and return the simulated values with their ratios to it."""
    result = Result(bench="published", config={}, ratio_metric="agreement")
    PROGRESS.partial_result = lambda: result
    for published in FIGURES:
        PROGRESS.report(published.name)
        simulated = published.simulate()
        result.config[published.name] = {"source": published.source, "setup": published.setup}
        result.contenders[published.name] = {"published": spread(published.figure), "simulated": spread(simulated)}
        result.ratios[f"simulated / published, {published.name}"] = spread(simulated / published.figure)
        result.notes.append(f"{published.name}: {published.setup}. They differ: {published.why}")
    result.notes.append(f"Jobs of {LLAMA_DEVICES:,} devices and more are {BEYOND_LIMIT}")
    return result
