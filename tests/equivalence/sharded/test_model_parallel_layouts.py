"""Tensor, context and expert parallelism in any combination: as under torchrun, with the same bits whatever fails."""

import math
import os
import random
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from safetensors.torch import load_file
from support import pretended
from support.model_parallel import SCRIPT, STEP, bits, num_processes, start
from support.torchrun_job import TrainJob

from elaswave.cli.main import main
from elaswave.faults.checker import check, violations

slow = pytest.mark.slow
WORKERS_MAX = 8
SEEDS = [*map(int, os.environ.get("LAYOUT_SEEDS", "16 39").split())]


class Layout(NamedTuple):
    tp: int = 1
    cp: int = 1
    ep: int = 1
    replicas: int = 1
    shards: int = 1
    batches: int = 3
    recomputes: bool = False
    kills: str = ""
    nodes: int = 1

    @property
    def group_size(self) -> int:
        return math.lcm(self.tp * self.cp, self.ep)

    @property
    def workers(self) -> int:
        return self.replicas * self.shards * self.group_size

    @property
    def environment(self) -> dict[str, str]:
        degrees = {"TP": self.tp, "CP": self.cp, "EP": self.ep, "REPLICAS": self.replicas, "BATCHES": self.batches}
        return {name: str(value) for name, value in degrees.items()} | {"RECOMPUTES": "1" * self.recomputes}


def draw_layout(seed: int) -> Layout:
    chance = random.Random(seed)
    while True:
        tp, cp, ep = chance.choice([1, 2]), chance.choice([1, 2, 4]), chance.choice([1, 2, 4, 8])
        layout = Layout(tp, cp, ep, chance.choice([1, 2]), chance.randint(1, 4), chance.randint(1, 5))
        if layout.group_size > 1 and layout.workers <= WORKERS_MAX:
            place = chance.choice(["counted", "backward", "optimizer"])
            kill = f"{chance.randint(1, 5)}:{place}:{chance.randrange(layout.workers)}"
            recomputes = chance.random() < 0.5
            nodes = chance.choice([count for count in (1, 2, 3) if layout.workers % count == 0])
            return layout._replace(recomputes=recomputes, kills=kill, nodes=nodes)


def weights_of(job: TrainJob) -> dict[str, torch.Tensor]:
    return torch.load(job.folder / "weights.pt")


def numbers_of(shown: str) -> torch.Tensor:
    """Loss and norm of each step; a step that is repeated may be printed twice."""
    by_step = {int(step): [float(loss), float(norm)] for step, loss, norm in STEP.findall(shown)}
    return torch.tensor([by_step[step] for step in sorted(by_step)])


@pytest.mark.slow
@pytest.mark.draw(1, always=["1-1-2-1-1-3-True-3:backward:1-1"])
@pytest.mark.parametrize(
    "layout",
    [
        Layout(ep=2, recomputes=True, kills="3:backward:1"),
        Layout(ep=2, shards=3, batches=5, kills="2:counted:0"),
        Layout(cp=2, ep=4, kills="4:optimizer:2"),
        Layout(tp=2, cp=2, ep=2, kills="2:backward:3"),
        Layout(tp=2, ep=2, replicas=2, kills="3:backward:2", nodes=2),
        *map(draw_layout, SEEDS),
    ],
    ids=lambda layout: "-".join(map(str, layout)),
)
def test_a_layout_trains_as_under_torchrun_and_with_the_bits_of_one_healthy_group(
    layout: Layout, job: TrainJob, tmp_path: Path
):
    variables = {"KILLS": layout.kills, **layout.environment}
    agents = [start(job, layout.workers // layout.nodes, nodes=layout.nodes, **variables) for _ in range(layout.nodes)]
    faulty = bits(job, *agents)
    numbers = numbers_of("".join(map(job.output, agents)))
    assert num_processes(job) == layout.workers + 1, job.story()
    assert violations(check(job.run_folder)) == []
    with closing(TrainJob(tmp_path / "stock")) as stock:
        plain = stock.stock_torchrun(layout.workers, [SCRIPT, str(stock.folder)], layout.environment | {"STOCK": "1"})
        assert stock.ended(plain) == 0, stock.story()
        torch.testing.assert_close(numbers, numbers_of(stock.output(plain)), rtol=1e-5, atol=0)
        torch.testing.assert_close(weights_of(job), weights_of(stock), rtol=0, atol=1e-5)
    with closing(TrainJob(tmp_path / "healthy")) as healthy:
        assert bits(healthy, start(healthy, layout.group_size, **layout._replace(replicas=1).environment)) == faulty


def test_a_loss_that_injects_its_gradient_is_refused_before_the_first_step(job: TrainJob):
    agent = start(job, 2, INJECTS=1, **Layout(ep=2).environment)
    assert job.ended(agent) != 0, job.story()
    assert "injects its own gradient" in job.output(agent), job.story()
    assert not STEP.findall(job.output(agent))


@pytest.mark.parametrize("injects", [True, pytest.param(False, marks=slow)])
def test_kernels_that_do_not_repeat_their_bits_hide_no_injected_gradient(injects: bool, job: TrainJob):
    variables = Layout(ep=2).environment | pretended.environment() | ({"INJECTS": "1"} if injects else {})
    agent = start(job, 2, "--training.numerics=fast", **variables)
    assert (job.ended(agent) != 0) == injects, job.story()
    assert ("injects its own gradient" in job.output(agent)) == injects, job.story()
    assert bool(STEP.findall(job.output(agent))) != injects


@slow
@pytest.mark.draw(1)
@pytest.mark.parametrize("node_size", ["", "2"])
def test_on_devices_the_bits_depend_neither_on_the_transport_nor_on_the_groups(
    node_size: str, job: TrainJob, tmp_path: Path
):
    """On two nodes, the receiver rounds the gradients of experts, and the sender all others."""
    on_devices = Layout(ep=2, recomputes=True).environment | pretended.environment()
    with closing(TrainJob(tmp_path / "links")) as by_links:
        expected = bits(by_links, start(by_links, 2, "--elasticity.collectives=links", **on_devices))
    agent = start(job, 4, restarts=0, KILLS="4:counted:1", GLOO_FOR_NCCL="apart", NODE_SIZE=node_size, **on_devices)
    assert bits(job, agent) == expected
    assert "injects its own gradient" not in job.output(agent)
    assert all(commit.collectives for commit in job.history().commits), "groups wait for NCCL, also after a kill"


@slow
def test_a_checkpoint_with_sharded_experts_resumes_with_expert_parallelism(job: TrainJob, tmp_path: Path):
    saving = "--checkpoint.every_steps=3", "--checkpoint.keep=9"
    bits(job, start(job, 1, *saving, f"--checkpoint.folder={tmp_path / 'sharded'}"))
    with closing(TrainJob(tmp_path / "resumed")) as resumed:
        resuming = f"--checkpoint.resume={tmp_path}/sharded/step-00000003"
        agent = start(resumed, 2, resuming, *saving, f"--checkpoint.folder={tmp_path / 'divided'}", EP=2)
        bits(resumed, agent)
        assert resumed.output(agent).count("another expert parallelism, or none") == 1
        torch.testing.assert_close(weights_of(resumed), weights_of(job), rtol=0, atol=1e-5)
        assert main(["export", f"{tmp_path}/divided/step-00000005", str(tmp_path / "model.safetensors")]) == 0
        torch.testing.assert_close(load_file(tmp_path / "model.safetensors"), weights_of(resumed), rtol=0, atol=0)
