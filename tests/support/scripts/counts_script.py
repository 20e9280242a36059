"""The script of a counted job: a tiny model for each engine.

Arguments: CASE [barriers]
"""

import sys

import torch
from support.counts_course import MOVES, STEPS, Course
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, TensorDataset

import elaswave
from elaswave.core.recovery import rearrange
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.engines.selection import pipeline_of
from elaswave.integrations.deepspeed import elastic
from elaswave.lab.bench.workloads.fixed_time_layers import Blocks, Vectors

WIDTH = 64  # of a pipeline's vectors, and of the inputs
HIDDEN = 8192  # so that a copy of the weights takes more pages than Python's own objects do
LAYERS = 4  # of a pipeline
BATCHES = 12  # three workers and four share them evenly
SETTINGS = (
    # nothing that depends on measured times, or on chance: new workers are checked, but no step is drawn
    *("--elasticity.hang_factor=0", "--elasticity.recheck=1e-12"),
    # `auto` depends on whether the kernel lets workers read each other's memory
    "--elasticity.transport=shm",
    *("--run.progress=false", "--checkpoint.save_last=false"),
)
UNMEASURED = (*SETTINGS, "--planner.measure_steps=0")  # for the engines that look for stragglers


def make_net() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, HIDDEN), nn.Tanh(), nn.Linear(HIDDEN, WIDTH))


def loss_of(net, inputs: torch.Tensor) -> torch.Tensor:
    return (net(inputs) - inputs.roll(1, 1)).square().mean()


def make_inputs() -> torch.Tensor:
    return torch.randn(BATCHES * STEPS, WIDTH, generator=torch.Generator().manual_seed(0))


def train_loop(*, is_sharded: bool) -> None:
    loader = DataLoader(TensorDataset(make_inputs()), shuffle=True)
    with elaswave.join(elaswave.load_config(None, SETTINGS)) as job:
        net = make_net()
        if is_sharded:
            # One module in each unit: FSDP numbers their hooks in the order of a set, and newcomers compare these.
            for module in (net[0], net[2], net):
                fully_shard(module)
        optimizer = torch.optim.AdamW(net.parameters())
        job.keep(net, optimizer)
        for step in job.steps(loader, batches_per_step=BATCHES, steps=STEPS):
            for (inputs,) in step:
                loss = loss_of(net, inputs)
                loss.backward()
                step.log(loss=loss)
            nn.utils.clip_grad_norm_(net.parameters(), 0.1)
            optimizer.step()


def train_pipeline(layout: str = "interleaved", *, moves: bool = False) -> None:
    sizes = [f"--training.train_batch_size={BATCHES}", "--training.micro_batch_size=1", "--parallelism.stages=2"]
    steps = max(MOVES) + 1 if moves else STEPS
    words = [*UNMEASURED, *sizes, f"--training.steps={steps}", f"--parallelism.zero_layout={layout}"]
    words += ["--snapshot.copies=0"] * moves  # or the new holders of a layer would have it already
    config = elaswave.load_config(None, words)
    with elaswave.join(config) as job:
        model = job.pipeline(Blocks(LAYERS, WIDTH, 0.0), Vectors(8, WIDTH))
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            if moves and job.step in MOVES:
                move_layer(job, is_outward=job.step == min(MOVES), blocks=MOVES[job.step] == "blocking")


def move_layer(job, *, is_outward: bool, blocks: bool) -> None:
    """Give the layers such costs that the planner moves one to the second stage, or back."""
    member = job.member
    elasticity = member.config.elasticity.model_copy(update={"background_migration": not blocks})
    member.config = member.config.model_copy(update={"elasticity": elasticity})
    held = pipeline_of(job).parts.held
    held_layers = held.numbers
    held.layers.set_costs([2.5, 2.5, 1.0, 1.0] if is_outward else [1.0] * LAYERS)
    rearrange(member, "other costs of layers")
    assert held.numbers != held_layers, "no layer has moved"


def build_deepspeed(settings: dict):
    import deepspeed

    net = make_net()
    return deepspeed.initialize(model=net, model_parameters=net.parameters(), config=settings)[0]


def train_deepspeed() -> None:
    settings = {
        "train_batch_size": BATCHES,
        "train_micro_batch_size_per_gpu": 1,
        "gradient_clipping": 0.1,
        "optimizer": {"type": "AdamW", "params": {"lr": 1e-3, "torch_adam": True}},
        "zero_optimization": {"stage": 2},
    }
    inputs = make_inputs().view(STEPS, BATCHES, 1, WIDTH)
    with elastic.join(settings, build_deepspeed, steps=STEPS, config=elaswave.load_config(None, UNMEASURED)) as job:
        for attempt in job.attempts():
            with attempt:
                for number in attempt.micro_batches:
                    job.engine.backward(loss_of(job.engine, inputs[attempt.step - 1, number]))
                    job.engine.step()


def main(case: str, *options: str) -> None:
    engine, _, layout = case.partition("-migration-")
    Course(has_failures=not layout, adds_barriers="barriers" in options).install()
    if layout:
        train_pipeline(layout, moves=True)
    elif engine == "pipeline":
        train_pipeline()
    elif engine == "deepspeed":
        train_deepspeed()
    else:
        train_loop(is_sharded=engine == "sharded")


if __name__ == "__main__":
    main(*sys.argv[1:])
