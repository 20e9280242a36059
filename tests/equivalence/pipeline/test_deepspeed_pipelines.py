"""The layers and the config of a `PipelineModule` give the losses here that DeepSpeed's own pipeline has."""

import json
from pathlib import Path

import pytest
from support.frameworks.deepspeed_pipelines import CASES, RANKS, SEED, STEPS, initial_values
from support.lazy import Lazy, needs
from support.training import Starter, warm_starter

import elaswave as ew
from elaswave.engines.deepspeed.settings import overrides_of
from elaswave.engines.pipeline.optimizer.makers import optimizer_maker
from elaswave.engines.pipeline.optimizer.schedules import schedule_of
from elaswave.integrations.deepspeed.pipeline import Pipeline

pipe, pytestmark = Lazy("deepspeed.pipe"), needs("deepspeed", "deepspeed")
warm = warm_starter("support.frameworks.deepspeed_warm")


def train_here(name: str, folder: Path) -> dict:
    """Train a case in this process, with the settings that `elaswave launch --deepspeed` gives to DeepSpeed's ranks."""
    case = CASES[name]
    (folder / "ds_config.json").write_text(json.dumps(case.settings))
    overrides = overrides_of(str(folder / "ds_config.json"), RANKS, given=[f"--parallelism.stages={case.stages}"])
    more = [f"--training.steps={STEPS}", f"--training.seed={SEED}", "--run.progress=false"]
    config = ew.load_config(None, [*overrides, *more])
    losses = []
    with ew.join(config) as job:
        model = job.pipeline(Pipeline(case.layers(pipe), case.loss_fn), case.data)
        model.load_state_dict({key: initial_values(key, value.shape) for key, value in model.state_dict().items()})
        optimizer = job.shard(optimizer_maker(config.optimizer), model, schedule=schedule_of(config))
        for attempt in job.attempts():
            with attempt:
                model.forward_backward(attempt.micro_batches)
                optimizer.step()
                losses.append(attempt.loss)
    return {"batch_size": config.training.train_batch_size, "losses": pytest.approx(losses, rel=2e-6)}


def test_each_case_has_the_batch_and_the_losses_of_deepspeed(warm: Starter, tmp_path: Path) -> None:
    log = tmp_path / "log"
    assert warm.start(("-m", "support.frameworks.deepspeed_pipelines", str(tmp_path)), {}, log).wait(200) == 0, (
        log.read_text()
    )
    expected = json.loads((tmp_path / "results.json").read_text())
    assert {name: train_here(name, tmp_path) for name in CASES} == expected
