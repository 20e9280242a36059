"""The ready payloads, shortened for tests, and what a job of one process has learned of each of their tasks."""

from pathlib import Path
from typing import Any

import torch

from elaswave.config import Config, from_mapping, load
from elaswave.engines.pipeline.data.dataset import build_dataset, tasks_in
from elaswave.engines.pipeline.models.build import build_model
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.engines.selection import pipeline_of
from elaswave.job import Job, connect_job

FOLDER = Path(__file__).parents[2] / "configs/train"
NAMES = ("classp", "ewc", "binary")
FIRST, STEPS, MEASURED = 7, 14, 3
ENOUGH = (320, 620)
"""Steps until the end of the first task, and in all, after which EWC has learned both."""


def lesson() -> Config:
    """EWC as its file says, but no longer than it takes to learn both tasks."""
    values = _values("ewc", *ENOUGH)
    values["optimizer"]["schedule"] = "constant"  # a falling rate would preserve the first task by itself
    values["data"]["held_out"] = 0  # `learned` judges the trained samples
    return from_mapping(values)


def short(name: str) -> Config:
    """Two tasks of a few steps each, in 8 micro-batches per step."""
    values = _values(name, FIRST, STEPS)
    values["training"]["train_batch_size"] = 8 * values["training"]["micro_batch_size"]
    if name == "ewc":
        values["optimizer"]["options"]["fisher_steps"] = MEASURED
    return from_mapping(values)


def _values(name: str, first: int, steps: int) -> dict[str, Any]:
    """The settings of a file, with other lengths of its tasks."""
    values: dict[str, Any] = load(FOLDER / f"{name}.toml").model_dump(mode="json")
    values["training"]["steps"] = steps
    values["data"]["switches"][0]["step"] = first + 1
    lengths = {"classp": {"first_task_steps": first}, "ewc": {"task_ends": [first]}, "binary": {"anneal_steps": steps}}
    values["optimizer"]["options"] |= lengths[name]
    values["model"]["anneal_steps"] = lengths[name].get("anneal_steps", 0)
    return values


def learned(config: Config) -> list[list[float]]:
    """Shares of each task's samples that are told right after each task, by a job of this process alone.

    It computes a step in one piece, unless the optimizer measures single samples.
    """
    ends = [switch.step - 1 for switch in config.data.switches] + [config.training.steps]
    if not config.optimizer.options.get("per_sample"):
        whole = {"micro_batch_size": config.training.train_batch_size}
        config = config.model_copy(update={"training": config.training.model_copy(update=whole)})
    found = []
    with connect_job(config) as job:
        data = build_dataset(config)
        model = job.pipeline(build_model(config.model, config.training.seed), data)
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
            if attempt.step in ends:
                found.append([_right(job, data, end) for end in ends])
    return found


@torch.no_grad()
def _right(job: Job, data: Any, step: int) -> float:
    """Share of the samples of the task of a step."""
    (task,) = [parts for start, parts in tasks_in(data).items() if start <= step][-1]
    x, classes = data.inputs_and_targets(torch.stack([data.sample(task.start + number) for number in range(task.size)]))
    held = pipeline_of(job).parts.held
    for number in range(held.layers.num_layers):
        module = held.layers.build(number)
        named = dict(module.named_parameters())
        for name, index in held.layers.parameter_table.of_layer(number):
            named[name].copy_(held.weights.parameter(index))
        x = module.eval()(x)
    return float((x.argmax(1) == classes[:, 0]).float().mean())
